"""The timing of a worker's step report, and its compute time, which excludes waits for others."""

from __future__ import annotations

import pytest
import torch
from builders import job_clock
from machines import adopt
from stage import running

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.own_loop.worker import runtime
from everstep.trainer.own_loop.worker.runtime import Worker
from tests.own_loop.unit.worker.worker_mocks import VOTE, Nothing, Wire


def commit_a_step(
    replica: int, slot: int, sharded_digest: int | None = None
) -> tuple[Wire, Member]:
    """What the worker in a place says of its first step, and who it is."""
    stage = running()
    wire, member = Wire(), stage.member(replica, slot)
    heartbeats = HeartbeatSender(member, wire, 1.0)  # type: ignore[arg-type]
    cpu = torch.device("cpu")
    groups = ProcessGroups(GroupSettings("gloo", "127.0.0.1", 1.0, 1.0))
    worker = Worker(member, wire, heartbeats, groups, cpu, 10, job_clock())  # type: ignore[arg-type]
    worker.attach(Nothing(sharded_digest), at=lambda phase: None)  # type: ignore[arg-type]
    adopt(worker.machine, stage.plan)
    worker.begin_step()
    worker.begin_computing()
    worker.reach_boundary(unmixed=False)
    worker.hold_gradients()
    worker.commit(VOTE, pause=False)
    return wire, member


def test_the_report_says_how_long_the_step_took_up_to_the_boundary(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = iter([10.0, 12.5])
    monkeypatch.setattr(runtime.time, "perf_counter", lambda: next(clock))
    wire, member = commit_a_step(1, 0)
    (report,) = wire.kept
    assert isinstance(report, StepDone)
    assert (report.member, report.replica, report.step) == (member, 1, 0)
    assert report.compute_seconds == 2.5


@pytest.mark.parametrize(
    ("replica", "slot", "sharded_digest", "at_once"),
    [(0, 0, None, True), (1, 1, None, True), (1, 0, None, False), (1, 0, 7, True)],
)
def test_only_a_report_that_somebody_waits_for_is_sent_at_once(
    replica: int, slot: int, sharded_digest: int | None, at_once: bool
) -> None:
    wire, _ = commit_a_step(replica, slot, sharded_digest)
    assert (len(wire.sent), len(wire.kept)) == ((1, 0) if at_once else (0, 1))
