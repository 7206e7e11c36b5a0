"""The wall clock jumps while a job starts, trains and recovers, and the job only notes that."""

import os
import struct
import time
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.torchrun.jobs import Job, until
from tests.megatron.support.jobs import TINY, check_in_place, kill, run_job

DAY = 86_400.0
"""More than any deadline of the job."""


def use_settable_clock():
    """A patch: the wall clock of all processes is ahead by the seconds in the file `clock`."""
    from everstep.elastic.store.job_clock import HostClocks

    Path("clock").write_bytes(struct.pack("d", 0.0))
    os.environ["EVERSTEP_TEST_CLOCK"] = "clock"
    # The import replaces the function in `time`, but HostClocks already has the true one.
    from tests.support.wall_clock.sitecustomize import set_time

    HostClocks.__init__.__defaults__ = (time.monotonic, set_time)


def set_clock(ahead):
    """Put the wall clock `ahead` of the true time, and wait until the controller has noticed."""
    job = Job(Path.cwd())
    before = len(job.entries("wall_clock_set"))
    with Path("clock").open("r+b") as file:
        file.write(struct.pack("d", ahead))
    assert abs(time.time() - time.time_ns() / 1e9 - ahead) < 60  # noqa: TID251
    until(lambda: len(job.entries("wall_clock_set")) > before)


def jump(offsets):
    """A patch: rank 0 sets the clock at the moments that are the keys of `offsets`."""
    from everstep.trainer.rank.steps import StepCoordinator

    model_built, step_begins = StepCoordinator.model_built, StepCoordinator.step_begins

    def reach(steps, moment):
        if steps._assignment.rank == 0 and moment in offsets:
            set_clock(offsets[moment])

    def building(steps, state):
        reach(steps, "start" if steps._assignment.plan.generation == 1 else "recovery")
        model_built(steps, state)

    def beginning(steps, number):
        step_begins(steps, number)
        if steps._assignment.plan.generation == 1:
            reach(steps, f"step {number}")

    StepCoordinator.model_built, StepCoordinator.step_begins = building, beginning


@pytest.mark.parametrize(
    "day",
    [
        pytest.param(DAY, id="forwards first"),
        pytest.param(-DAY, id="backwards first", marks=pytest.mark.chaos),
    ],
)
def test_jumps_of_the_wall_clock_change_no_decision_and_no_duration(stock, tmp_path, day):
    offsets = {"start": day, "step 1": -day, "step 2": 2 * day, "recovery": 3 * day}
    patches = [use_settable_clock, partial(jump, offsets)]
    began = time.monotonic()
    job = run_job(tmp_path, *TINY, gpus=3, spares=1, faults=[kill(5, "backward")], patches=patches)
    elapsed = time.monotonic() - began

    check_in_place(job, stock(*TINY, ranks=2), kept=[1])
    noted = [entry["ahead_seconds"] for entry in job.entries("wall_clock_set")]
    assert noted == pytest.approx([*offsets.values()], abs=60)
    _, recovery = job.entries("plan")
    assert (recovery["action"], recovery["lost_steps"]) == ("SWAP_SPARE", 0)
    assert not job.entries("hang")

    (failure,) = job.run.summary["failures"]
    assert 0 < failure["detect_seconds"] < failure["recover_seconds"] < elapsed
    times = [entry["at"] for entry in job.run.journal]
    assert max(times) - min(times) < elapsed
    assert all(0 < line["seconds"] < elapsed for line in job.run.steps)
