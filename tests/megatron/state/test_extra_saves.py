"""The checkpoints that only everstep asks for displace none of the script's."""

import re

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations
from tests.megatron.support.bridge_jobs import run_recipe
from tests.megatron.support.jobs import kill
from tests.megatron.support.saves import save_after_every_step


@pytest.mark.chaos
def test_most_recent_k_counts_only_the_recipes_checkpoints(tmp_path):
    job = run_recipe(
        tmp_path,
        "checkpoint.most_recent_k=2",
        gpus=1,
        faults=[kill(4, "backward", heal_at_step=0)],
        patches=[save_after_every_step],
    )
    assert {each["step"] + 1 for each in job.entries("checkpoint")} > {3, 4, 6}, job.run.output
    assert iterations(tmp_path / "saved") == [3, 6]
    assert not re.search("everstep: WARNING: .* failed", job.run.output)
