"""Jobs that lose a rank after their spare has warmed up."""

import pytest

from tests.e2e.torchrun.jobs import until
from tests.megatron.support.jobs import kill

WITH_SCRIPT = ["megatron.warm_up=script"]


def wait_before_step_4(has_happened):
    """A patch: the ranks wait until `has_happened` is true of the journal's text."""
    from everstep.trainer.rank.steps import StepCoordinator

    begin = StepCoordinator.step_begins

    def beginning(steps, number):
        if number == 4:
            journal = steps._assignment.logs.with_name("journal.jsonl")
            until(lambda: has_happened(journal.read_text()))
        begin(steps, number)

    StepCoordinator.step_begins = beginning


def wait_for_warm_up():
    wait_before_step_4(lambda journal: "spare_warmed" in journal)


def losing(ranks, **target):
    """The options of a job that loses a rank after its spare's warm-up."""
    faults = [kill(4, "backward", **target)]
    return {
        "gpus": ranks + 1,
        "spares": 1,
        "faults": faults,
        "patches": [wait_for_warm_up],
        "settings": WITH_SCRIPT,
    }


def check_no_trace(job):
    assert not [*job.folder.glob("leaked*")]
    logs = (log.read_text() for log in (job.run.directory / "logs").glob("*.log"))
    assert not any("leaked\n" in text for text in (job.run.output, *logs))


def check_warm_spare_joined(job):
    assert [each["why_not"] for each in job.entries("spare_warmed")] == [None]
    assert not job.entries("in_place_failed")
    assert job.entries("ranks_kept")[-1]["warm_spares"] == 1
    check_no_trace(job)


def chaos(name, *values):
    return pytest.param(*values, id=name, marks=pytest.mark.chaos)


def treat_job_as_long():
    from everstep.elastic.controller.recovery import warm_ups

    warm_ups.WORTH_WAITING = 0


def treat_start_as_slow():
    """A patch: the forecast has the times of a large job."""
    from everstep.elastic.controller.recovery.in_place import InPlace
    from everstep.elastic.controller.recovery.warm_ups import WarmUps
    from everstep.elastic.planning.waiting import Timings

    InPlace.start_seconds = 180.0
    WarmUps.timings = Timings(start=180.0, pause=20.0)
    WarmUps.rest_seconds = 10_000.0
