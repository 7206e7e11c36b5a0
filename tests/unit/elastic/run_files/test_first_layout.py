"""Up to which iteration the status expects torchrun's losses."""

import json

import pytest

from everstep.trainer.views.status import StatusReader, json_of
from everstep.trainer.views.status_rows import status_rows
from tests.unit.elastic.run_files.scripted_run import Run

WHOLE = {"degrees": [[2], [2]]}
DROPPED = {"degrees": [[2]], "throughput": 0.5}
EP = "--expert-model-parallel-size"


class Job(Run):
    def __init__(self, **plan):
        super().__init__(**WHOLE | plan)
        self.journal[0]["loop"] = "megatron"

    def train(self, first, last, **plan):
        """Train the iterations after `first`, up to `last`, under another plan."""
        lost = len(self.lines) - first
        del self.lines[first:]
        self.plan(resume_step=first, **plan)
        self.entry("taken_back", generation=self.generation, step=first, steps=lost)
        return self.steps(last - first, 1.0)

    def relaunch(self, before=(), after=(), **fields):
        changed = {"script.arguments": [before, after]} if before != after else {}
        self.entry("finish", outcome="saved")
        return self.entry("restart", loop="megatron", changed=changed, **fields)


@pytest.fixture
def job():
    return Job().steps(10, 1.0)


@pytest.fixture
def kept(tmp_path):
    def read(job):
        found = json.loads(json_of(StatusReader(job.write(tmp_path)).read()))["first_layout"]
        return found and (found["until_iteration"], found["is_kept"])

    return read


def test_a_spare_and_a_requeue_keep_the_layout(job, kept):
    job.train(8, 20, action="SWAP_SPARE", **WHOLE).relaunch(["--lr", "1"], [EP, "1"])
    assert kept(job.train(20, 30, **WHOLE)) == (30, True)


@pytest.mark.parametrize(
    "other",
    [
        DROPPED,
        {"degrees": [[2]] * 3, "action": "RESIZE"},
        {"degrees": [[2], [1]], "throughput": 0.75},
        WHOLE | {"deferred_samples": 2},
    ],
)
def test_a_return_to_the_first_layout_does_not_undo_a_change(job, kept, other):
    assert kept(job.train(8, 20, **other).train(20, 30, **WHOLE)) == (8, False)


@pytest.mark.parametrize(
    ("back_to", "plan", "expected"),
    [(10, WHOLE, (30, True)), (11, WHOLE, (10, False)), (5, DROPPED, (5, False))],
)
def test_going_back_to_before_the_change_undoes_it(job, kept, back_to, plan, expected):
    assert kept(job.train(10, 20, **DROPPED).train(back_to, 30, **plan)) == expected


def test_a_layout_that_has_committed_nothing_has_changed_nothing(job, kept):
    assert kept(job.train(10, 10, **DROPPED)) == (10, True)


@pytest.mark.parametrize(("plan", "flags"), [({"degrees": [[4]]}, []), (WHOLE, [f"{EP}=2"])])
@pytest.mark.parametrize(("resumed", "expected"), [(10, (10, False)), (0, (30, True))])
def test_a_launch_with_other_sizes_changes_it_unless_it_starts_over(
    job, kept, plan, flags, resumed, expected
):
    assert kept(job.relaunch([], flags).train(resumed, 30, **plan)) == expected


def test_a_run_that_lacks_gpus_from_its_first_iteration_on_promises_nothing(job, kept):
    assert kept(Job(**DROPPED).steps(10, 1.0).train(10, 20, **WHOLE)) == (None, False)
    assert kept(job.train(0, 20, **DROPPED)) == (None, False)


def test_nothing_is_said_of_a_command_without_hooks(job, kept):
    assert kept(job.relaunch(obstacles={"hooks": "it has its own loop"})) is None


def test_the_plain_status_names_the_iteration_once_the_layout_has_changed(job, tmp_path):
    def row(**options):
        status = StatusReader(job.write(tmp_path)).read()
        return dict(status_rows(status, job.at, **options)).get("first layout")

    assert row() is None and "iteration 10, so expect torchrun's" in row(verbose=True)
    job.train(8, 20, **DROPPED)
    assert row().startswith("kept up to iteration 8, after which")
