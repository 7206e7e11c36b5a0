"""An old run trains to its end with the manual's batch script, and nobody helps it.

EVERSTEP_SEED chooses the troubles. For a shorter run, EVERSTEP_TROUBLES lists some, such as
`lose_node,preempt`.
"""

import os
import random
import re
from importlib.util import find_spec

import pytest

from tests.add_ons import how_to_install
from tests.e2e.marathon.course import SEED, Course, draw_schedule
from tests.e2e.marathon.hung_saver import ASYNCHRONOUS
from tests.e2e.marathon.job import Job, node_variables
from tests.e2e.marathon.old_run import OldRun
from tests.e2e.marathon.on_slurm import (
    CLUSTER_NODES,
    BatchJob,
    break_link,
    script_of_the_manual,
)
from tests.e2e.marathon.slurm_schedule import TROUBLES, schedule
from tests.e2e.marathon.stock import prepare
from tests.e2e.slurm.conftest import slurm
from tests.harm.oracle import SECRETS, no_harm
from tests.mounts.storage import SharedStorage
from tests.support.launcher import EVERSTEP

__all__ = ["slurm"]

MIN_ALLOCATIONS = 6


@pytest.fixture
def has_gpus():
    return True


@pytest.fixture
def node_count():
    return CLUSTER_NODES


@pytest.fixture
def storage(tmp_path, tmp_path_factory):
    local = tmp_path_factory.mktemp("local") / "mounts"
    with SharedStorage(tmp_path, local, CLUSTER_NODES, has_network=True) as mounts:
        yield mounts


@pytest.mark.chaos
def test_an_old_run_ends_like_torchrun_after_many_allocations(slurm, tmp_path):
    assert find_spec("nvidia_resiliency_ext"), how_to_install("nvrx")
    rng = random.Random(SEED)
    chosen = [TROUBLES[name] for name in re.findall(r"\w+", os.getenv("EVERSTEP_TROUBLES", ""))]
    troubles = draw_schedule(rng, chosen, []) if chosen else schedule(rng)
    print(f"The marathon with seed {SEED} runs in {tmp_path}.")
    job = Job(tmp_path)
    prepare(job)
    run = OldRun(tmp_path / "runs/gpt", "pretrain-recorded")
    slurm.environment |= node_variables() | SECRETS
    slurm.environment |= slurm.storage.variables(slurm.environment)
    slurm.environment["PATH"] = f"{EVERSTEP.parent}:{os.environ['PATH']}"
    slurm.environment["ARGS"] = " ".join([*job.flags, ASYNCHRONOUS])
    with no_harm(job.folder, run.folder, *job.flags):
        batch_job = BatchJob(slurm, script_of_the_manual(job.script), tmp_path)
        course = Course(job, batch_job)

        assert course.run(troubles) == "COMPLETED 0:0", batch_job.logs()

    run.check(job)
    named = [node for each in run.entries("pair_test") for node in each["bad_nodes"]]
    assert len(named) == [each.trouble for each in troubles].count(break_link)
    assert not course.lost_despite_notice
    assert chosen or len(batch_job.allocations) >= MIN_ALLOCATIONS
