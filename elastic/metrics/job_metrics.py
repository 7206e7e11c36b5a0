"""The series of a job: progress, time by state, failures, recoveries, devices.

All figures follow from the files of the run, which a successor of the leader reads too. So its
counters go on where those of its predecessor ended, and Prometheus sees one job. A counter never
falls: what a later entry takes from a state is made up for by what that state gets next.

Every label has few values, and each series is there from the beginning, at 0: `rate` sees the first
failure. What identifies a failure is in exemplars.
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Iterator
from itertools import product

from msgspec import UNSET
from prometheus_client import Metric
from prometheus_client.core import InfoMetricFamily
from prometheus_client.samples import Exemplar

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.metrics.series import (
    Durations,
    counter,
    counters,
    durations,
    gauge,
    gauges,
    one_of,
)
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointEntry,
    CheckpointGivenUpEntry,
    CheckpointLocationFailsEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.job import FilesWrittenLateEntry, RestartEntry, TookOverEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice
from everstep.elastic.protocol.journal.recovery import PlanEntry, TakenBackEntry
from everstep.elastic.protocol.journal.training import (
    NonFiniteEntry,
    ReplicasDifferEntry,
    RollbackEntry,
)
from everstep.elastic.protocol.plan import Action
from everstep.elastic.run_files.job_stats import MINUTE, PHASES, JobStats
from everstep.elastic.run_files.speed import TERA, speed_of
from everstep.elastic.run_files.summary import summarize_failures
from everstep.elastic.run_files.time_breakdown import RECOVERING, Recovery, State, StepLine
from everstep.health.events import RANK, FaultKind, Severity

STEP_BOUNDS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 1000)
RECOVERY_BOUNDS = (0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 300, 600)
RETURN = "return"
"""Stands for the kind of failure where a recovery answered none: a device came back."""
SHARED = str(Tier.SHARED)
NO_COPY, ROLLBACK = "no_copy", "rollback"
"""Why committed steps are taken again."""


class JobMetrics:
    """The series of one job. One thread may add entries while others read."""

    def __init__(self, version: str) -> None:
        self._version = version
        self._lock = threading.Lock()
        self._figures = JobStats()
        self._state_seconds = dict.fromkeys(State, 0.0)
        self._failures = dict.fromkeys(product(FaultKind, Severity), 0)
        self._newest: dict[tuple[str, ...], Exemplar] = {}
        self._known: set[str] = set()
        self._plans = dict.fromkeys(Action, 0)
        self._counted: Counter[str] = Counter()
        self._lost: dict[tuple[int, str], int] = {}
        self._rolls_back = False
        self._unsaved: set[str] = set()
        self._highest = -1
        self._stall_seconds = 0.0
        self._steps = Durations(STEP_BOUNDS)
        self._recoveries = {kind: Durations(RECOVERY_BOUNDS) for kind in (*FaultKind, RETURN)}
        self._phases = {state: Durations(RECOVERY_BOUNDS) for state in RECOVERING}
        self._recovered = 0
        self._minutes_waiting = 0
        self._degrees: set[int] = set()

    def add(self, entry: JournalEntry | StepLine) -> None:
        """Take an entry of the run's files into account. Raises NewerJournal."""
        with self._lock:
            self._figures.add(entry)
            if isinstance(entry, JournalEntry):
                self._count(entry)
            else:
                self._count_step(entry)
            time_breakdown = self._figures.time_breakdown
            for state, seconds in time_breakdown.seconds().items():
                self._state_seconds[state] = max(self._state_seconds[state], seconds)
            for recovery in time_breakdown.recoveries[self._recovered :]:
                self._add_recovery(recovery)
            self._recovered = len(time_breakdown.recoveries)

    def note(self, entry: JournalEntry | StepLine) -> None:
        """Take note of what the files cannot take: a listener of the leader's recorder."""
        if isinstance(entry, FilesWaitNotice):
            self._minutes_waiting += 1

    def collect(self, now: float) -> list[Metric]:
        """All series at `now`."""
        with self._lock:
            return [
                InfoMetricFamily(
                    "everstep",
                    "The job, and the version of everstep.",
                    value={"version": self._version, "name": self._figures.job},
                ),
                *self._progress(now),
                *self._time(),
                *self._trouble(),
                *self._devices(),
                *self._snapshots(),
                *self._guests(),
                *self._names(),
            ]

    def _count_step(self, line: StepLine) -> None:
        # Steps that are taken again are counted once: a successor may not find their lines.
        if line["step"] > self._highest:
            self._highest = line["step"]
            self._steps.add(line["seconds"])
            self._counted["tokens"] += line["tokens"]
            self._stall_seconds += line.get("save_seconds", 0.0)

    def _count(self, entry: JournalEntry) -> None:
        counted = self._counted
        match entry:
            case RestartEntry():
                # The names of failures may begin again.
                self._known.clear()
            case FailureEntry():
                # Several entries may be about one failure.
                names = {entry.id, *(entry.same_as or ())}
                if names.isdisjoint(self._known):
                    kind = FaultKind(entry.kind), Severity(entry.severity)
                    self._failures[kind] += 1
                    self._newest[kind] = Exemplar({"failure": entry.id}, 1.0, entry.at)
                self._known |= names
            case PlanEntry():
                self._plans[Action(entry.action)] += 1
                counted["steps redone"] += entry.redone
                counted["samples redone"] += entry.redone_samples
                self._lose(entry.generation, entry.lost_steps)
                self._rolls_back = False
                self._degrees |= {min(stages) for stages in entry.degrees}
            case TakenBackEntry():
                self._lose(entry.generation, entry.steps)
            case RollbackEntry():
                self._rolls_back = True
            case CheckpointGivenUpEntry():
                self._unsaved.add(entry.tier)
            case CheckpointLocationFailsEntry():
                self._unsaved.add(SHARED)
            case CheckpointEntry():
                self._stall_seconds += entry.stall_seconds or 0.0
            case FilesWrittenLateEntry():
                counted[entry.event] += 1 + int(entry.seconds / MINUTE)
                self._minutes_waiting = 0
            case ReplicasDifferEntry() | TookOverEntry() | NonFiniteEntry():
                counted[entry.event] += 1

    def _lose(self, generation: int, steps: int) -> None:
        """The plan of a generation, and then its first entry of what is taken back, say how many
        committed steps are taken again."""
        known = (key for key in self._lost if key[0] == generation)
        key = next(known, (generation, ROLLBACK if self._rolls_back else NO_COPY))
        self._lost[key] = max(steps, self._lost.get(key, 0))

    def _add_recovery(self, recovery: Recovery) -> None:
        kind, exemplar = RETURN, None
        if recovery.failures:
            worst = max(recovery.failures, key=lambda each: RANK[Severity(each.severity)])
            kind = worst.kind
            exemplar = Exemplar({"failure": worst.id}, recovery.total, recovery.ended_at)
        self._recoveries[kind].add(recovery.total, exemplar)
        for state in RECOVERING:
            if recovery.seconds[state]:
                self._phases[state].add(recovery.seconds[state])

    def _progress(self, now: float) -> Iterator[Metric]:
        line = self._figures.line
        step = line["step"] if line is not None else -1
        yield gauge("step", "The newest committed step, from 0; -1: none.", step)
        yield counter("tokens", "Tokens of committed steps.", self._counted["tokens"])
        yield self._steps.family(
            "step_seconds", "Seconds from commit to commit, recoveries between them included."
        )
        text = "Median seconds of a step with all devices; 0: not known yet."
        yield gauge("usual_step_seconds", text, self._figures.time_breakdown.usual_seconds)
        at = max(self._figures.started_at, line["at"] if line is not None else 0.0)
        text = "When the newest step was committed, or the job was started, if that was later."
        yield gauge("last_commit_timestamp_seconds", text, at)
        if line is not None:
            yield gauge("loss", "Mean loss of the newest step.", _number(line["loss"]))
            text = "Norm of the newest step's gradient, before clipping."
            yield gauge("gradient_norm", text, _number(line["grad_norm"]))
            yield from _speed(line)
        # Where saves have only failed so far, the job's start stands for the last one.
        saved = dict.fromkeys(self._unsaved, self._figures.started_at)
        saved |= {tier: entry.at for tier, entry in self._figures.saved.items()}
        ages = {tier: max(0.0, now - at) for tier, at in saved.items()}
        text = "Seconds since the newest checkpoint at the common location, or on the nodes' disks."
        yield gauges("checkpoint_age_seconds", text, "tier", ages)

    def _time(self) -> Iterator[Metric]:
        phase = self._figures.phase
        yield one_of("phase", "What the job does, or how it ended: 1.", "phase", PHASES, phase)
        yield counters(
            "state_seconds",
            "Seconds of the run by what they were spent on; together they are all.",
            ("state",),
            (((state,), seconds) for state, seconds in self._state_seconds.items()),
        )
        text = "Seconds for which training stood still for checkpoints."
        yield counter("checkpoint_stall_seconds", text, self._stall_seconds)

    def _trouble(self) -> Iterator[Metric]:
        counted = self._counted
        text = "Failures, by kind and by how bad they are."
        yield counters("failures", text, ("kind", "severity"), self._failures.items(), self._newest)
        text = "Plans, one for each generation, by what they do."
        plans = (((action,), number) for action, number in self._plans.items())
        yield counters("plans", text, ("action",), plans)
        text = "Seconds without work, by the worst failure behind them; return: a device came back."
        yield durations("recovery_seconds", text, "kind", self._recoveries.items())
        text = "Seconds without work, by phase of the recovery."
        yield durations("recovery_phase_seconds", text, "phase", self._phases.items())
        for name, value, text in (
            ("steps_redone", counted["steps redone"], "Steps that were interrupted."),
            (
                "samples_redone",
                counted["samples redone"],
                "Samples of interrupted steps that no replica kept.",
            ),
            (
                "updates_skipped",
                counted["non_finite"],
                "Steps without an update, as loss or gradients were not finite.",
            ),
            (
                "replicas_unequal",
                counted["replicas_differ"],
                "Steps after which replicas had different weights.",
            ),
            ("leader_changes", counted["took_over"], "Times that a controller took over."),
            (
                "journal_write_errors",
                counted["files_written_late"] + self._minutes_waiting,
                "Minutes, each begun, in which the run's files could not be written.",
            ),
        ):
            yield counter(name, text, value)
        lost = {(reason,): 0 for reason in (NO_COPY, ROLLBACK)}
        for (_, reason), steps in self._lost.items():
            lost[reason,] += steps
        text = "Committed steps that were taken again, as nobody had their state, or on purpose."
        yield counters("steps_lost", text, ("reason",), lost.items())
        text = "By how much the wall clock of a host was set, at most."
        yield gauge("clock_skew_seconds", text, self._figures.clock_skew)

    def _names(self) -> Iterator[Metric]:
        """The few series whose labels change, for the texts of alerts."""
        figures = self._figures
        text = "How many times as long as their peers the eight slowest devices take."
        yield gauges("device_slowness_ratio", text, "device", figures.slowest)
        slow = {device: each.slowness for device, each in list(figures.slow.items())[:8]}
        yield gauges(
            "straggler_slowness_ratio", "The same where that counts as slow.", "device", slow
        )
        hang = {figures.hang.reason: figures.hang.at} if figures.hang else {}
        yield gauges(
            "last_hang_timestamp_seconds", "When the job hung last, and why.", "line", hang
        )
        at = max((each.at for each in figures.told if isinstance(each, FailureEntry)), default=0.0)
        first = [each for each in summarize_failures(tuple(figures.told)) if not each["after"]]
        last = {each["line"]: at for each in first[-1:]}
        yield gauges(
            "last_failure_timestamp_seconds", "When something failed last, and what.", "line", last
        )

    def _snapshots(self) -> Iterator[Metric]:
        figures = self._figures
        if copies := figures.plan and figures.plan.snapshot_copies:
            text = "Megatron's loop: nodes that have each snapshot; 1: a single node; 0: none."
            yield gauge("snapshot_copies", text, 0 if figures.why_no_snapshots else copies)
            text = "Megatron's loop: steps from one snapshot to the next; above 1, copies lag."
            yield gauge("snapshot_interval_steps", text, figures.snapshot_interval)

    def _guests(self) -> Iterator[Metric]:
        figures = self._figures
        if figures.plan is not None and (guests := figures.plan.guests) is not UNSET:
            text = "Megatron's loop: damaged replicas, or groups of them, that run as guests."
            yield gauge("guests", text, len(guests))
            text = "Megatron's loop: the share of a step's samples that guests compute."
            share = sum(each.samples / each.batch for each in guests)
            yield gauge("guest_samples_ratio", text, share)
            text = "Megatron's loop: 0 if damaged replicas must be dropped; status says why."
            yield gauge("guests_allowed", text, int(not figures.why_no_guests))

    def _devices(self) -> Iterator[Metric]:
        figures, plan = self._figures, self._figures.plan
        ready = sum(map(len, figures.ready.values()))
        # Without spare devices, a worker has no slot only until the next plan.
        slots = {
            "active": figures.active,
            "vacant": len(figures.members) - figures.active,
            "spare": max(0, ready - figures.active) if figures.has_spares else 0,
            "quarantined": len(figures.quarantined),
        }
        text = "Slots with and without a worker, workers without a slot, devices in quarantine."
        yield gauges("slots", text, "state", slots)
        if plan is not None:
            yield gauge("generation", "Number of the newest plan.", plan.generation)
            text = "Throughput of the newest plan over that with all devices."
            yield gauge("throughput_ratio", text, plan.throughput)
            degrees = Counter(min(stages) for stages in plan.degrees)
            counts = {str(degree): degrees[degree] for degree in sorted(self._degrees)}
            yield gauges("replicas", "Replicas by tensor-parallel degree.", "degree", counts)
            active = plan.ep_groups or ()
            whole, out = active.count(plan.ep_group_slots), active.count(0)
            ep_groups = {"whole": whole, "reduced": len(active) - whole - out, "left_out": out}
            yield gauges(
                "teams", "Teams by their state; 0 in a job without any.", "state", ep_groups
            )


def _speed(line: StepLine) -> Iterator[Metric]:
    """The gauges of the newest step, as far as their values are known."""
    speed = speed_of([line])
    for name, text, value in (
        (
            "tokens_per_second_per_gpu",
            "Tokens per second of the newest step, over all GPUs of the job, lost ones too.",
            speed.tokens_per_second_per_gpu,
        ),
        (
            "flops_per_second_per_gpu",
            "Model FLOP/s of the newest step, over the same GPUs.",
            speed.tflops_per_gpu and speed.tflops_per_gpu * TERA,
        ),
        ("model_flops_utilization_ratio", "MFU: those FLOP/s over the GPU's peak.", speed.mfu),
        (
            "peak_memory_bytes",
            "The most GPU memory that the fullest rank has had allocated.",
            line.get("peak_memory_bytes"),
        ),
    ):
        if value is not None:
            yield gauge(name, text, value)


def _number(value: float | None) -> float:
    """Lines of steps have null for what is not finite."""
    return math.nan if value is None else value
