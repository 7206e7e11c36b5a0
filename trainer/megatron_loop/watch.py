"""Tells the agent what a rank is doing."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from everstep.elastic.faults.schema import FaultPhase
from everstep.elastic.worker.heartbeat import HeartbeatSender
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.hangs import Whereabouts
from everstep.health.heartbeat import Activity
from everstep.trainer.megatron_loop.adapter.fault_points import FaultPoints
from everstep.trainer.megatron_loop.seat import Seat
from everstep.trainer.megatron_loop.strikes import Strikes


class Watch:
    """The heartbeats of a rank. Making it starts them."""

    def __init__(self, seat: Seat, link: AgentLink) -> None:
        self._seat, self._strikes = seat, Strikes(seat, link)
        self.step = seat.plan.resume_step
        self._activity = Activity.REBUILD
        spec = seat.spec
        self._heartbeats = HeartbeatSender(spec.member, link, spec.health.heartbeat_seconds)
        self.show(Activity.REBUILD)
        self._heartbeats.start(lambda: Whereabouts(spec.member.device), spec.clock)

    def receive(self, message: Received) -> None:
        """Take a message of the agent, in the link's thread."""
        self._strikes.receive(message)

    def install(self) -> None:
        """Wrap Megatron's functions, after everstep's other wrappers."""
        FaultPoints(self._strikes, self.step)

    def show(self, activity: Activity, step: int | None = None) -> None:
        """The training thread begins an activity."""
        self._activity, self.step = activity, self.step if step is None else step
        generation = self._seat.plan.generation
        self._heartbeats.log.begin(
            activity, self.step, time.monotonic(), generation=generation, cold=True
        )
        if activity is Activity.RESHARD:
            self._strikes.strike(FaultPhase.RESHARD, self.step)

    @contextmanager
    def during(self, activity: Activity) -> Iterator[None]:
        """Show an activity for the block."""
        before = self._activity
        self.show(activity)
        yield
        self.show(before)

    def own_seconds(self) -> Callable[[], float]:
        """At the end of a step: a function for another thread that returns how long this GPU
        worked in it, without waits for others; 0 if that is not known."""
        return float
