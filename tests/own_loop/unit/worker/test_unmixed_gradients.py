"""Whose gradients a step that is given up holds: what is launched when, and what a worker keeps."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from builders import job_clock, job_shape
from machines import adopt
from stage import Stage

from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.ntp.uneven.comm.communicator import GroupAborted, GroupSettings
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.sync import grad_sync
from everstep.ntp.uneven.sync.grad_sync import GradientSync
from everstep.trainer.own_loop.planning.session import StepPoint
from everstep.trainer.own_loop.worker.runtime import StepAborted, Worker


class Log:
    """What happens, in order, on the stream that is current."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self.current = "backward"

    def __call__(self, line: str) -> None:
        self.lines.append(f"{self.current}: {line}")

    def take(self) -> list[str]:
        """What happened since the last time."""
        lines, self.lines = self.lines, []
        return lines


class FakeStream:
    """What of torch's streams is used."""

    def __init__(self, log: Log, name: str) -> None:
        self.name = name
        self._log = log

    def wait_stream(self, other: FakeStream) -> None:
        self._log.lines.append(f"{self.name} waits for {other.name}")


class FakeBucket:
    """A bucket of two steps; `breaks` at the first."""

    def __init__(self, log: Log, name: str, breaks: bool) -> None:
        self._log, self._name, self._breaks = log, name, breaks
        self.bucket = SimpleNamespace(specs=[SimpleNamespace(name=name)], begin=self._begin)

    def _begin(self, passes: int, ready: Callable[[], None]) -> None:
        self.ready = ready

    def steps(self, answers: list[Any]) -> Iterator[None]:
        self._log(f"{self._name} gives")
        if self._breaks:
            raise GroupAborted("a peer is gone")
        yield
        self._log(f"{self._name} takes")


class Rig:
    """A sync of two buckets, x and y, on an accelerator of its own kind or on none."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, *, accelerator: bool, breaks: bool = False
    ) -> None:
        self.log = log = Log()
        self.held = False
        backward, beside = FakeStream(log, "backward"), FakeStream(log, "beside")

        @contextmanager
        def on(stream: FakeStream) -> Iterator[None]:
            log.current = stream.name
            yield
            log.current = "backward"

        cuda = SimpleNamespace(current_stream=lambda: backward, stream=on, Stream=lambda _: beside)
        monkeypatch.setattr(grad_sync.torch, "cuda", cuda)
        self._syncs: dict[str, Any] = {e: FakeBucket(log, e, breaks) for e in "xy"}
        device = torch.device("cuda" if accelerator else "cpu")
        self.sync = GradientSync(list(self._syncs.values()), accelerator, device)
        self.sync.begin(1, lambda: self.held)

    def ready(self, name: str) -> None:
        """Report a bucket as complete, as DDP does."""
        self._syncs[name].ready()


def test_a_bucket_is_launched_once_it_and_all_before_it_are_complete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch, accelerator=False)
    rig.ready("y")
    assert rig.log.take() == []
    rig.ready("x")
    assert rig.log.take() == ["backward: x gives", "backward: y gives"]


def test_a_bucket_that_was_held_is_launched_before_those_after_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch, accelerator=False)
    rig.held = True
    rig.ready("x")
    rig.held = False
    rig.ready("y")
    assert rig.log.take() == ["backward: x gives", "backward: y gives"]


def test_without_a_step_there_are_no_gradients_to_keep(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, accelerator=False)
    assert rig.sync.unmixed
    rig.sync.abandon()
    assert not rig.sync.unmixed


def test_over_gloo_gradients_are_unmixed_until_finish_takes_what_others_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch, accelerator=False)
    rig.ready("x")
    rig.ready("y")
    assert rig.log.take() == ["backward: x gives", "backward: y gives"]
    assert rig.sync.unmixed
    between: list[bool] = []
    rig.sync.finish(lambda: between.append(rig.sync.unmixed))
    assert rig.log.take() == ["backward: x takes", "backward: y takes"]
    assert between == [False] and not rig.sync.unmixed


def test_over_gloo_a_launch_that_breaks_mixes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = Rig(monkeypatch, accelerator=False, breaks=True)
    rig.ready("x")
    rig.ready("y")
    assert rig.log.take() == ["backward: x gives"], "nothing follows a broken bucket"
    assert rig.sync.unmixed
    with pytest.raises(GroupAborted):
        rig.sync.finish()
    assert not rig.sync.unmixed


def test_on_an_accelerator_a_launched_bucket_takes_all_steps_beside_backward(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch, accelerator=True)
    assert rig.sync.unmixed
    rig.ready("x")
    # What backward has computed so far comes first, and y is not complete.
    assert rig.log.take() == ["beside waits for backward", "beside: x gives", "beside: x takes"]
    assert not rig.sync.unmixed
    rig.sync.finish(lambda: rig.log("between"))
    assert rig.log.take() == [
        "beside waits for backward",
        "beside: y gives",
        "beside: y takes",
        "backward: between",
        "backward waits for beside",
    ]


def test_on_an_accelerator_a_launch_that_breaks_may_have_mixed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch, accelerator=True, breaks=True)
    rig.ready("x")
    assert not rig.sync.unmixed


def test_on_an_accelerator_what_is_under_way_ends_before_a_step_is_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch, accelerator=True)
    rig.ready("x")
    rig.log.take()
    rig.sync.abandon()
    assert rig.log.take() == ["backward waits for beside"]


@pytest.mark.parametrize("accelerator", [False, True])
def test_a_held_step_launches_nothing_and_stays_unmixed(
    monkeypatch: pytest.MonkeyPatch, accelerator: bool
) -> None:
    rig = Rig(monkeypatch, accelerator=accelerator)
    rig.held = True
    rig.ready("x")
    rig.ready("y")
    assert rig.log.take() == [] and rig.sync.unmixed


def test_on_an_accelerator_a_step_that_is_held_too_late_is_mixed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = Rig(monkeypatch, accelerator=True)
    rig.ready("x")
    rig.held = True
    rig.log.take()
    rig.ready("y")
    assert rig.log.take() == [] and not rig.sync.unmixed


class Wire:
    """A link that nobody listens to."""

    def send(self, message: Any) -> None:
        """Say nothing."""


def computing() -> Worker:
    """A worker in its first step."""
    stage = Stage(job_shape())
    stage.start()
    wire, member = Wire(), stage.member(1, 0)
    heartbeats = HeartbeatSender(member, wire, 1.0)  # type: ignore[arg-type]
    groups = ProcessGroups(GroupSettings("gloo", "127.0.0.1", 1.0, 1.0))
    cpu = torch.device("cpu")
    worker = Worker(member, wire, heartbeats, groups, cpu, 10, job_clock())  # type: ignore[arg-type]
    adopt(worker.machine, stage.plan)
    worker.begin_step()
    return worker


@pytest.mark.parametrize(("unmixed", "kept"), [(True, 1), (False, 0)])
def test_a_worker_keeps_the_gradients_of_a_step_that_is_given_up_only_if_they_are_unmixed(
    unmixed: bool, kept: int
) -> None:
    worker = computing()
    worker._receive(Quiesce(2, True, (), "a device failed"))
    with pytest.raises(StepAborted, match="a device failed"):
        worker.reach_boundary(unmixed=unmixed)
    assert worker.machine.generation == 1 and worker.machine.session.kept == kept
    assert worker.machine.session.point is StepPoint.COMPUTING


@pytest.mark.parametrize("unmixed", [True, False])
@pytest.mark.parametrize("quiesce", [None, Quiesce(2, False, (), ""), Quiesce(1, True, (), "")])
def test_a_step_that_goes_on_keeps_nothing_apart(quiesce: Quiesce | None, unmixed: bool) -> None:
    worker = computing()
    if quiesce is not None:
        worker._receive(quiesce)
    worker.reach_boundary(unmixed=unmixed)
    assert worker.machine.session.kept == 0
    worker.hold_gradients()
