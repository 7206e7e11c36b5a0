"""Hang diagnosis recognizes waits by file paths, so these tests use the paths of real modules."""

from importlib.util import find_spec

import pytest

from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot
from everstep.trainer.features.hangs import stack_snapshot

SCRIPT = "/home/user/pretrain_gpt.py:80 forward_step"


@pytest.fixture
def locator(monkeypatch):
    monkeypatch.setattr(stack_snapshot, "around", lambda *_: None)
    monkeypatch.setattr(stack_snapshot.status, "collectives_begun", dict)
    monkeypatch.setattr(stack_snapshot.status, "first_unfinished", dict)
    return stack_snapshot.Locator(gpu=lambda: 0, heartbeat_seconds=1.0)


@pytest.fixture
def stuck_in(locator, monkeypatch):
    """Takes the snapshot of a rank with an idle GPU, whose innermost frame is in a module."""

    def take(module, function="wait"):
        frames = [f"{find_spec(f'everstep.{module}').origin}:1 {function}", SCRIPT]
        monkeypatch.setattr(stack_snapshot, "training_frames", lambda: frames)
        rank = StackSnapshot(DeviceId(0, 0), rank=0)
        return locator.stack_snapshot(rank, 3, is_rare=False, is_reading=False, has_lasted=True)

    return take


@pytest.mark.parametrize(
    "module",
    [
        "trainer.votes.votes",
        "trainer.base.interruption",
        "trainer.features.reduced_tp.guest_rendezvous",
        "trainer.features.checkpoints.checkpointing.joint_writes",
        "trainer.features.checkpoints.save_files.save_folder",
        "trainer.features.numerics.sums.flips",
        "trainer.features.snapshots.shards.broadcasts",
        "trainer.features.steps.step_reports",
        "ntp.padded.guest_link",
        "elastic.snapshots.client",
    ],
)
def test_a_rank_in_one_of_eversteps_waits_is_not_suspected(stuck_in, module):
    assert stuck_in(module).is_waiting


@pytest.mark.parametrize(
    "module",
    [
        "hooks.wrapping",
        "features.in_place.communicators.c10d",
        "features.warm_up.run",
        "features.steps.loop",
        "features.numerics.replay.tape",
    ],
)
def test_a_rank_in_a_wrapped_function_is_suspected_at_the_scripts_line(stuck_in, module):
    found = stuck_in(f"trainer.{module}")
    assert not found.is_waiting
    assert found.stack == ("user/pretrain_gpt.py:80 forward_step",)


def test_waiting_for_the_copy_of_a_snapshot_counts_as_work(stuck_in, locator):
    stuck_in("trainer.votes.votes")
    assert not locator.host_worked_at
    stuck_in("trainer.features.snapshots.snapshots", "before_update")
    assert locator.host_worked_at
