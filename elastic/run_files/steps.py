"""Assembly of the ranks' step reports into one line for each committed step, without I/O.

Every rank reports every step that it commits, but only some reports are sent immediately, and the
last reports of a dying rank may never arrive. A step's metrics are equal on all ranks, so any one
report provides them. The first and the last rank report immediately, because no single failure
takes both. The line is ready to write (due) once both have reported.

A metric that the trainer computes is a field of `StepMetrics`, and is written unchanged. A value
that is derived from the reports of all ranks is a field of `StepLine`. A line also has the rates
`tokens_per_second_per_gpu`, `tflops_per_gpu` and `mfu` (`elastic.run_files.speed`), while
`weights_digest`, `data_seconds` and `slowest` are always null or 0.

Until its line is due, a report exists only in the leader's memory and in the store. Each report
therefore carries its store revision, and a new leader starts reading before the oldest pending one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import asdict

from everstep.elastic.protocol.messages import StepDone, StepMetrics
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.speed import speed_of

OPTIONAL = (
    "samples",
    "first_sample",
    "flops",
    "gpus",
    "peak_flops",
    "peak_memory_bytes",
    "spike_since",
    "gpu_type",
    "rerun_backoff",
)
"""The fields that a line of steps.jsonl has only if they are known."""


DiscardedSteps = tuple[tuple[int, int], ...]
"""The recovery generations that rolled back to a checkpoint, each with the first repeated step."""


def is_void(generation: int, step: int, discarded: DiscardedSteps) -> bool:
    """Return whether a later rollback discarded the `step` committed under plan `generation`."""
    return any(generation < later and step >= first for later, first in discarded)


class WrittenStep(msgspec.Struct, frozen=True):
    """The fields of a line of steps.jsonl that say whether a rollback has discarded it."""

    step: int
    generation: int


class StepLine(msgspec.Struct, frozen=True):
    """A line of steps.jsonl, which describes one committed step."""

    step: int
    """The step's number from 0, which is Megatron's iteration minus 1."""
    generation: int
    """The number of the step's plan, which increases whenever the job is reconfigured."""
    step_metrics: StepMetrics
    seconds: float
    """The time since the previous step was committed, including any recovery. It is measured on one
    rank that reported both commits, if there is one."""
    samples_per_second: float | None
    """The global batch size divided by `seconds`, or None if no time passed."""
    degrees: tuple[tuple[int, ...], ...]
    """The TP degree by replica and pipeline stage."""
    at: float
    """The latest commit time among the ranks that reported, on the job's clock."""
    valid_seconds: float = 0.0
    """The longest validation time among the ranks that reported immediately."""
    save_seconds: float = 0.0
    """The time for which a save blocked training before this step."""
    peak_memory_bytes: int | None = None
    """The highest memory use that any rank has reported so far under the step's plan."""

    def entry(self) -> dict[str, Any]:
        """Return the fields in the order in which they are written, with the metrics inlined."""
        entry: dict[str, Any] = {}
        for name, value in asdict(self).items():
            entry |= asdict(value) if isinstance(value, StepMetrics) else {name: value}
        rates = speed_of([entry])._asdict()
        entry.pop("stage", None)
        # Programs that read the file expect these keys.
        entry |= {"weights_digest": None, "data_seconds": 0.0, "slowest": None}
        rare = {name: entry.pop(name) for name in OPTIONAL}
        rare |= {
            name: rates[name] for name in ("tokens_per_second_per_gpu", "tflops_per_gpu", "mfu")
        }
        rare["save_seconds"] = entry.pop("save_seconds") or None
        rare["metrics"] = dict(entry.pop("metrics")) or None
        return entry | {name: value for name, value in rare.items() if value is not None}


@dataclass(frozen=True, slots=True)
class CommittedStep:
    """A finished step's line, and the key-value store's revision at the step's first report."""

    line: StepLine
    since: int


class StepAssembler:
    """A collector of the ranks' step reports, which returns each step's line in order when ready.

    Reports are dropped if their step's line was already returned, if the step is not later than
    `after`, or if a rollback has discarded the step.
    """

    def __init__(
        self, plans: Mapping[int, Plan], after: int = -1, discarded: DiscardedSteps = ()
    ) -> None:
        self.discarded = discarded
        self._plans = plans
        self._after = after
        self._reports: dict[int, dict[Member, StepDone]] = {}
        # The controller may forget a plan while a step of its generation waits.
        self._step_plans: dict[int, dict[int, Plan]] = {}
        self._since: dict[int, int] = {}
        # When each rank that reported the last step committed it.
        self._committed_at: dict[Member, float] = {}
        # The latest generation and its highest peak memory, including late reports.
        self._fullest = (0, 0)

    @property
    def waits_since(self) -> int | None:
        """The store revision of the oldest step report whose line is not ready yet, or None."""
        return min(self._since.values(), default=None)

    def add_report(self, report: StepDone, revision: int = 0) -> list[CommittedStep]:
        """Add a rank's step report with its store `revision`. Return the steps now ready to log."""
        self._fullest = max(self._fullest, (report.generation, report.peak_memory_bytes or 0))
        if report.step <= self._after or (plan := self._plan_of(report)) is None:
            return []
        if report.is_of_guest(plan) or is_void(report.generation, report.step, self.discarded):
            return []
        self._reports.setdefault(report.step, {})[report.member] = report
        plans = self._step_plans.setdefault(report.step, {})
        plans[report.generation] = plan
        self._since.setdefault(report.step, revision)
        return self._assemble(report.step) if self._is_due(report.step) else []

    def discard_steps(self, generation: int, step: int) -> tuple[list[CommittedStep], int]:
        """Discard `step` and all later steps, which are repeated under plan `generation`.

        Returns the earlier steps whose lines were not ready yet, and the number of discarded steps.
        """
        self.discarded = (*self.discarded, (generation, step))
        undone = range(step, max([self._after, *self._reports]) + 1)
        # An iteration that Megatron has skipped was never trained.
        before = self._plans.get(max((n for n in self._plans if n < generation), default=0))
        void = len(undone)
        if before is not None:
            void -= sum(map(before.skips, undone))
        # Steps after the last pending one may still be reported by the ranks that load them.
        kept = [pending for pending in self._reports if pending < step]
        earlier = self._assemble(max(kept)) if kept else []
        for pending in list(self._reports):
            del self._reports[pending], self._step_plans[pending], self._since[pending]
        self._after = min(self._after, step - 1)
        return earlier, void

    def flush(self) -> list[CommittedStep]:
        """Return all remaining steps, when the job has ended."""
        return self._assemble(max(self._reports)) if self._reports else []

    def _plan_of(self, report: StepDone) -> Plan | None:
        """Return the plan under which a reported step ran.

        A step that was restored from a snapshot may name an unknown plan, such as one from an
        earlier launch of the job. The oldest plan that loads the snapshot is then returned instead.
        """
        if report.generation in self._plans:
            return self._plans[report.generation]
        later = (
            self._plans[generation]
            for generation in sorted(self._plans)
            if generation > report.generation
        )
        return next((plan for plan in later if report.step < plan.resume_step), None)

    def _is_due(self, step: int) -> bool:
        reports = self._reports[step]
        plans = self._step_plans[step]
        newest = next(reversed(reports.values()))
        if newest.awaited:
            at_once = (report for report in reports.values() if report.awaited)
            if sum(report.generation == newest.generation for report in at_once) > 1:
                return True
        # Compare the count first, because checking every member is expensive.
        if len(reports) < len(plans[newest.generation].whole_placement):
            return False
        generation = max(map(attrgetter("generation"), reports.values()))
        return all(member in reports for _, member in plans[generation].whole_placement)

    def _assemble(self, up_to: int) -> list[CommittedStep]:
        due = sorted(step for step in self._reports if step <= up_to)
        self._after = max(self._after, up_to)
        return [self._assembled(step, list(self._reports.pop(step).values())) for step in due]

    def _assembled(self, step: int, reports: Sequence[StepDone]) -> CommittedStep:
        generation = max(report.generation for report in reports)
        plan = self._step_plans.pop(step)[generation]
        # A rank that died may have reported an attempt that was dropped and redone.
        valid = [report for report in reports if report.generation == generation]
        first = valid[0]
        seconds = self._seconds(valid)
        samples = first.step_metrics.samples or sum(plan.batch_split)
        peaks = [report.peak_memory_bytes or 0 for report in valid]
        peaks += [self._fullest[1]] if self._fullest[0] == generation else []
        line = StepLine(
            step=step,
            generation=generation,
            step_metrics=first.step_metrics,
            seconds=seconds,
            samples_per_second=samples / seconds if seconds > 0 else None,
            degrees=plan.degrees(),
            at=max(report.at for report in reports),
            valid_seconds=max(report.valid_seconds for report in valid),
            save_seconds=max(report.save_seconds for report in valid),
            peak_memory_bytes=max(peaks) or None,
        )
        return CommittedStep(line, self._since.pop(step))

    def _seconds(self, reports: Sequence[StepDone]) -> float:
        """Return the seconds since the previous commit, or for the first step, since it began."""
        before = self._committed_at
        self._committed_at = {report.member: report.at for report in reports}
        # Host clocks may differ, so use one rank's two times whenever a rank has both.
        if not before:
            first = min(reports, key=attrgetter("member"))
            return first.at - first.started_at
        if both := before.keys() & self._committed_at.keys():
            member = min(both)
            return self._committed_at[member] - before[member]
        return max(0.0, max(self._committed_at.values()) - max(before.values()))
