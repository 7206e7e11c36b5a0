"""An interleaved pipeline that has lost GPUs runs microbatches in no multiple of its stages."""

import json
import re
from functools import partial
from itertools import groupby
from operator import itemgetter

import pytest

from tests.megatron.support.flags import SHARDED, VIRTUAL
from tests.megatron.support.guests import FLAGS, check_like_stock, degrees, run_with_guests
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import SCRIPT

pytestmark = pytest.mark.chaos

JOB = f"{FLAGS} {VIRTUAL} {SHARDED} --train-iters 3 --eval-interval 3"
OPTIONS = {"script": SCRIPT, "transformer_engine": True}
DROPPING = {**OPTIONS, "settings": ["megatron.damaged_replicas=drop"]}


def record_schedules(folder):
    """A patch: ranks write down the microbatch groups of each schedule that they run."""
    from everstep.trainer.features.fewer_replicas import groups

    forward_order = groups.forward_order

    def recording(*args):
        order = forward_order(*args)
        sizes = [len([*passes]) for chunk, passes in groupby(order, itemgetter(1)) if chunk == 0]
        with (folder / "schedules").open("a") as file:
            file.write(f"{sizes}\n")
        return order

    groups.forward_order = recording


def last_schedules(job):
    lines = (job.folder / "schedules").read_text().splitlines()
    return {tuple(json.loads(line)) for line in lines}


def test_two_stages_run_three_microbatches_and_save_the_scripts_group(stock, tmp_path):
    flags = JOB, "--global-batch-size 6"
    job = run_job(
        tmp_path,
        *flags,
        "--save saved --save-interval 3",
        gpus=6,
        faults=[kill(1, "backward", 2)],
        patches=[partial(record_schedules, tmp_path)],
        **DROPPING,
    )
    check_like_stock(job, stock(*flags, ranks=6, **OPTIONS), stages=2)
    assert last_schedules(job) == {(3,)}
    saved = (tmp_path / "saved/iter_0000003/run_config.yaml").read_text()
    assert set(re.findall(r"microbatch_group_size_per_vp_stage: (\w+)", saved)) == {"2"}


def test_a_guest_and_the_full_replica_each_have_their_own_group(stock, tmp_path):
    flags = JOB, "--tensor-model-parallel-size 2 --sequence-parallel --global-batch-size 16"
    patches, faults = [partial(record_schedules, tmp_path)], [kill(1, "backward", 1)]
    job = run_with_guests(tmp_path, *flags, gpus=8, faults=faults, patches=patches)
    assert degrees(job) == [[2, 2], [2, 1]], job.run.output
    check_like_stock(job, stock(*flags, ranks=8, **OPTIONS), stages=2)
    # The full replica evaluates alone.
    assert last_schedules(job) == {(3, 3, 3, 2), (3, 2), (2,) * 8}


@pytest.mark.parametrize(
    "messages", ["--overlap-p2p-communication-warmup-flush", "--no-overlap-p2p-communication"]
)
def test_uneven_groups_follow_a_batch_ramp(stock, tmp_path, messages):
    flags = f"""{JOB.replace("--global-batch-size 8", "")} --pipeline-model-parallel-size 3
    --num-layers 6 --step-batch-size-schedule 0:9,288:27 --samples 99 --eval-global-batch-size 18
    {messages}"""
    patches, faults = [partial(record_schedules, tmp_path)], [kill(1, "backward", 2)]
    job = run_job(tmp_path, flags, gpus=9, faults=faults, patches=patches, **DROPPING)
    check_like_stock(job, stock(flags, ranks=9, **OPTIONS), stages=3)
    # The smaller batch gets a dummy microbatch, rather than a larger group than planned.
    assert last_schedules(job) == {(3, 3), (4, 4, 3, 3), (3, 3, 3)}
