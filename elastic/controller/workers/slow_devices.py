"""The job's stragglers, and their bans. This module is pure.

`health.stragglers` finds stragglers in the reports of all ranks, and
`elastic.planning.straggler_mitigation` decides what is worth doing about them.

A slow GPU cannot be compared with the others while it is idle. So its ban simply ends after ten
times `straggler_seconds`, and is twice as long each time the GPU turns out to be slow again.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping
from heapq import nlargest
from operator import itemgetter

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.workers.bans import timed
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.planning.straggler_mitigation import kinds_of_work
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import DeviceSpeedsEntry, StragglerEntry
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId
from everstep.health.stragglers import WINDOW, Stragglers

RANKED = 8
RANKING_SECONDS = 600.0
MAX_DEVICES = 16_384
"""The job size in GPUs from which only some steps are checked for stragglers. A check takes 5
microseconds for each GPU."""


class SlowDevices:
    """The slow GPUs of a job.

    `changes` is a counter that increases whenever a GPU's slowdown factor changes.
    `throttle_reasons` has the reasons for GPU throttling that each node has reported.
    """

    def __init__(self, shape: JobShape, seconds: float | None) -> None:
        self.changes = 0
        self.throttle_reasons: dict[int, tuple[tuple[DeviceId, str], ...]] = {}
        self._shape = shape
        self._seconds = seconds
        self._every = 1 + shape.workers // MAX_DEVICES
        self._found = Stragglers()
        self._since: dict[DeviceId, float] = {}
        self._generation = 0
        self._works: Mapping[DeviceId, Hashable] = {}
        self._steps: dict[int, dict[DeviceId, float]] = {}
        self._ranking_at = 0.0
        self._observed_at = 0.0

    @property
    def slowness(self) -> Mapping[DeviceId, float]:
        """The slowdown factor of each slow GPU."""
        return self._found.slow

    def add(self, report: StepDone, plan: Plan, now: float) -> list[Effect]:
        """Add a rank's report of a step. `plan` is the latest plan."""
        is_warm = report.generation == plan.generation and report.step > plan.resume_step
        if not is_warm or report.step % self._every:
            return []
        entries: list[Effect] = []
        if self._generation != plan.generation:
            self._generation = plan.generation
            self._steps = {}
            self._works = kinds_of_work(self._shape, plan)
            self._found.begin_layout()
            for device in sorted(self.slowness.keys() - self._works.keys()):
                entries.append(self.forget(device, report.step, "is not part of the job any more"))
        seconds = self._steps.setdefault(report.step, {})
        seconds[report.member.device] = report.own_seconds
        if len(seconds) < len(self._works):
            return entries
        self._steps = {step: times for step, times in self._steps.items() if step > report.step}
        # A rank may have no timing in a step, and the others are judged without it.
        if not any(seconds.values()):
            return entries
        self._observed_at = report.at
        changed = self._found.observe({d: own for d, own in seconds.items() if own}, self._works)
        entries += [self._change(device, report.step) for device in changed]
        if changed or (now >= self._ranking_at and report.step > plan.resume_step + WINDOW):
            self._ranking_at = now + RANKING_SECONDS
            ranked = nlargest(RANKED, self._found.ranking().items(), key=itemgetter(1))
            slowest = {str(device): round(factor, 2) for device, factor in ranked}
            entries.append(DeviceSpeedsEntry(step=report.step, slowest=slowest))
        return entries

    def record_throttling(self, node: int, reasons: tuple[tuple[DeviceId, str], ...]) -> None:
        """Record why a node's GPUs are throttled."""
        self.throttle_reasons[node] = reasons

    def overdue(self) -> frozenset[DeviceId]:
        """Return the GPUs that have been slow for so long that the job may stop using them."""
        if self._seconds is None:
            return frozenset()
        # Step times come only with commits, and a GPU may have recovered since the latest.
        slow_since = self._observed_at - self._seconds
        return frozenset(d for d in self.slowness if self._since[d] <= slow_since)

    def leave_out(self, devices: Collection[DeviceId], earlier: Iterable[Ban], now: float) -> Ban:
        """Return the ban of these slow GPUs, whose speed is unknown from now on."""
        for device in devices:
            self._found.forget(device)
            del self._since[device]
        names = tuple(map(str, sorted(devices)))
        ban = Ban(subject=Subject.GPUS, source=Source.STRAGGLER, reason="slow steps", devices=names)
        return timed(ban, earlier, 10 * (self._seconds or 0.0), now, growth=2)

    def forget(self, device: DeviceId, step: int, why: str) -> JournalEntry:
        """Treat a GPU as healthy again. It may have been repaired while it was idle."""
        self._found.forget(device)
        return self._change(device, step, why)

    def _change(
        self, device: DeviceId, step: int, says: str = "is as fast as its peers again"
    ) -> JournalEntry:
        self.changes += 1
        since = self._since.pop(device, self._observed_at)
        if (slowness := self._found.slow.get(device, 1.0)) > 1.0:
            self._since[device] = since
            why = dict(self.throttle_reasons.get(device.node, ())).get(device)
            says = f"takes {slowness:.2f} times as long as its peers" + (f": {why}" if why else "")
        return StragglerEntry(
            device=str(device), step=step, slowness=round(slowness, 2), reason=f"{device} {says}"
        )
