"""The Prometheus metrics of a job: progress, time by state, failures, recoveries and GPUs.

All values are computed from the run's files, which the next leader reads too. Its counters
therefore continue where the previous leader's ended, and Prometheus sees one job. A counter never
decreases: if a later journal entry reassigns time from one state to another, the first state's
counter pauses until its true total has caught up.

Every label has few values. Each series exists from the start with the value 0, so that `rate` sees
the first failure. The ids of failures are in exemplars.

The help texts are published in docs/metrics.md.
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import asdict
from prometheus_client import Metric
from prometheus_client.core import InfoMetricFamily

from everstep.elastic.metrics.incident_metrics import incident_families
from everstep.elastic.metrics.job_counts import NO_COPY, ROLLBACK, JobCounts
from everstep.elastic.metrics.series import (
    counter,
    counters,
    durations,
    gauge,
    gauges,
)
from everstep.elastic.planning.protection import Level, lost_to_bugs
from everstep.elastic.protocol.bans import Subject
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import StorageAnswersEntry, StorageHangsEntry
from everstep.elastic.protocol.journal.job import FilesWrittenLateEntry, TookOverEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice
from everstep.elastic.run_files.cached_stats import CachedReader
from everstep.elastic.run_files.job_stats import PHASES, JobStats
from everstep.elastic.run_files.speed import TERA, speed_of
from everstep.elastic.run_files.time_breakdown import StepLine


class JobMetrics:
    """The Prometheus metrics of one job. One thread may add journal entries while others read."""

    def __init__(self, version: str) -> None:
        self._version = version
        self._lock = threading.Lock()
        self._counts = JobCounts()
        self._cached: CachedReader[JobCounts] | None = None
        self._minutes_waiting = 0
        self._storage: StorageHangsEntry | None = None

    @property
    def _stats(self) -> JobStats:
        return self._counts.stats

    def unread(self, run_dir: Path) -> Iterator[JournalEntry | StepLine]:
        """Yield the run's entries and step lines that are not counted yet, each for `add`."""
        if self._cached is None:
            self._cached = CachedReader(run_dir, "metrics", JobCounts)
            with self._lock:
                self._counts = self._cached.results
        yield from self._cached.reader.read()
        self._cached.save()

    def add(self, entry: JournalEntry | StepLine) -> None:
        """Update the metrics with a journal entry or a step line. Raises NewerJournal."""
        with self._lock:
            self._counts.add(entry)
            if isinstance(entry, FilesWrittenLateEntry):
                self._minutes_waiting = 0
            hang = self._storage
            if isinstance(entry, TookOverEntry) and hang and hang.at < entry.at:
                # The new leader says so again if the storage still hangs.
                self._storage = None

    def note(self, entry: JournalEntry | StepLine) -> None:
        """Take from the leader itself what the run's files cannot say while storage fails."""
        if isinstance(entry, FilesWaitNotice):
            self._minutes_waiting += 1
        elif isinstance(entry, StorageHangsEntry):
            self._storage = entry
        elif isinstance(entry, StorageAnswersEntry):
            self._storage = None

    def collect(self, now: float) -> list[Metric]:
        """Return all metrics of the job at the time `now`."""
        with self._lock:
            return [
                InfoMetricFamily(
                    "everstep",
                    "Name of the job and version of everstep, as labels.",
                    value={"version": self._version, "name": self._stats.job},
                ),
                *self._progress(now),
                *self._newest_step(),
                *self._checkpoints(now),
                *self._time(now),
                *self._trouble(),
                *self.hung_storage(),
                *self._spikes(),
                *self._wrong_results(),
                *self._devices(),
                *self._protection(),
                *self._snapshots(now),
                *self._guests(),
                *self._in_place(),
                *self._policy(),
                *self._names(),
                *incident_families(self._stats, now),
            ]

    def _progress(self, now: float) -> Iterator[Metric]:
        line = self._stats.line
        step = line["step"] if line is not None else -1
        text = "Latest committed step, counted from 0. The value is -1 before the first step."
        yield gauge("step", text, step)
        yield counter(
            "tokens", "Number of tokens in committed steps.", self._counts.counted["tokens"]
        )
        text = "Seconds from one committed step to the next, including any recovery between them."
        yield self._counts.steps.family("step_seconds", text)
        text = "Median seconds per step with all GPUs. The value is 0 until it has been measured."
        yield gauge("usual_step_seconds", text, self._stats.time_breakdown.usual_seconds)
        text = "Seconds per step at the job's full speed, or 0 until it has been measured."
        seconds = self._stats.time_breakdown.full_speed_seconds
        yield gauge("full_speed_step_seconds", text, seconds or 0.0)
        at = max(self._stats.started_at, line["at"] if line is not None else 0.0)
        text = (
            "Unix time of the latest committed step, or of the job's last start if that is later."
        )
        if self._stats.sees_steps:
            yield gauge("last_commit_timestamp_seconds", text, at)
        if line is not None:
            text = "Mean training loss of the latest committed step."
            yield gauge("loss", text, _number(line["loss"]))
            text = "Gradient norm of the latest committed step, before clipping."
            yield gauge("gradient_norm", text, _number(line["grad_norm"]))
            yield from _speed(line)
        progress = self._stats.recent.progress(None)
        if progress and progress.tokens_per_second:
            text = "Tokens per second in the recent committed steps, as `everstep status` shows it."
            yield gauge("tokens_per_second", text, progress.tokens_per_second)

    def _newest_step(self) -> Iterator[Metric]:
        """Yield the gauges that also advance between two snapshots."""
        stats = self._stats
        line = asdict(stats.trained) if stats.trained else stats.line
        text = "Latest finished step, which is ahead of `everstep_step` between two snapshots."
        yield gauge("trained_step", text, stats.reached)
        if stats.sees_steps:
            at = max(stats.started_at, stats.trained_at)
            text = "Unix time at which the job last finished a step or started."
            yield gauge("trained_timestamp_seconds", text, at)
        if line is not None:
            text = "Mean training loss of the latest finished step, committed or not."
            yield gauge("trained_loss", text, _number(line["loss"]))
        if seconds := self._counts.newest_step_seconds:
            text = "Seconds of the latest finished step, with any save or validation before it."
            yield gauge("trained_step_seconds", text, seconds)

    def _checkpoints(self, now: float) -> Iterator[Metric]:
        stats = self._stats
        saved = stats.saves.latest
        given_up = stats.saves.failed
        ages = {}
        failed = {}
        if saved or given_up or (stats.started_at and stats.sees_steps):
            ages["shared"] = max(0.0, now - (saved.at if saved else stats.started_at))
            failed["shared"] = given_up.failures if given_up else 0
        text = (
            "Seconds since the latest checkpoint. Until the first one, it counts from the job's "
            "start. The tier is always shared."
        )
        yield gauges("checkpoint_age_seconds", text, "tier", ages)
        text = "Number of saves in a row that have failed. A successful save resets it to 0."
        yield gauges("checkpoint_failures", text, "tier", failed)

    def _time(self, now: float) -> Iterator[Metric]:
        phase = self._stats.phase
        text = (
            "Phase of the job, or its outcome once it has ended. The value is 1 for the current "
            "phase and 0 for all others."
        )
        yield gauges("phase", text, "phase", {it: float(it == phase) for it in PHASES})
        yield counters(
            "state_seconds",
            "Seconds of the run by what they were spent on. The states add up to the wall time, "
            "and only the state productive counts as goodput.",
            ("state",),
            (((state,), seconds) for state, seconds in self._counts.state_seconds.items()),
        )
        if (recent := self._stats.goodput_of_last_hour(now)) is not None:
            text = (
                "Goodput of the last hour, or since the launch if that is shorter, as `everstep "
                "status` shows it."
            )
            yield gauge("goodput_last_hour_ratio", text, recent)
        text = "Seconds for which checkpoint saves blocked training."
        yield counter("checkpoint_stall_seconds", text, self._counts.stall_seconds)

    def _trouble(self) -> Iterator[Metric]:
        counted = self._counts.counted
        text = "Number of failures, by kind and severity."
        yield counters(
            "failures",
            text,
            ("kind", "severity"),
            self._counts.failures.items(),
            self._counts.newest,
        )
        text = (
            "Number of plans, by action. The controller makes a plan at every start and recovery."
        )
        plans = (((action,), number) for action, number in self._counts.plans.items())
        yield counters("plans", text, ("action",), plans)
        text = (
            "Seconds for which a recovery paused training, by the kind of its worst failure. The "
            "kind is return if nothing failed, such as when a GPU rejoined."
        )
        yield durations("recovery_seconds", text, "kind", self._counts.recoveries.items())
        text = "Seconds that a recovery spent in each of its phases."
        yield durations("recovery_phase_seconds", text, "phase", self._counts.phases.items())
        for name, value, text in (
            (
                "steps_redone",
                counted["steps redone"],
                "Number of steps that a failure interrupted, and that were redone.",
            ),
            (
                "samples_redone",
                counted["samples redone"],
                "Number of samples of interrupted steps that had to be computed again.",
            ),
            (
                "updates_skipped",
                counted["non_finite"],
                "Number of optimizer steps skipped because the loss or the gradients "
                "were not finite.",
            ),
            (
                "leader_changes",
                counted["took_over"],
                "Number of times that another controller took over as the job's leader.",
            ),
            (
                "journal_write_errors",
                counted["files_written_late"] + self._minutes_waiting,
                "Minutes, rounded up, during which the run's files could not be written.",
            ),
        ):
            yield counter(name, text, value)
        lost = {(reason,): 0 for reason in (NO_COPY, ROLLBACK)}
        for (_, reason), steps in self._counts.lost.items():
            lost[reason,] += steps
        text = (
            "Number of committed steps that were repeated, because no copy of their state survived "
            "(reason no_copy) or because the job rolled back on purpose (reason rollback)."
        )
        yield counters("steps_lost", text, ("reason",), lost.items())
        text = "Largest observed jump of a host's wall clock, in seconds."
        yield gauge("clock_skew_seconds", text, self._stats.clock_skew)

    def hung_storage(self) -> Iterator[Metric]:
        """Yield the gauges of storage that hangs, which need none of the run's files."""
        hang = self._storage
        text = "Number of nodes on which calls to a file system hang now."
        yield gauge("storage_hanging_nodes", text, len(hang.nodes) if hang else 0)
        text = "Served, as 1, while storage hangs. The label names nodes, hosts and a file."
        yield gauges("storage_hangs", text, "line", {hang.reason: 1} if hang else {})

    def _spikes(self) -> Iterator[Metric]:
        spikes = self._stats.spikes
        line = self._stats.line
        text = "Number of steps in which a spike of the loss or the gradient norm was reported."
        yield counter("loss_spikes", text, spikes.count)
        text = "Steps for which the present spike has lasted, or 0 without one."
        steps = 0 if line is None or spikes.since is None else line["step"] + 1 - spikes.since
        yield gauge("loss_spike_steps", text, steps)
        text = "Number of rollbacks after a spike or a NaN, or by `everstep rollback`."
        yield counter("rollbacks", text, spikes.rollbacks)
        text = "Number of global batches skipped by rollbacks, or by skip_batch."
        yield counter("batches_skipped", text, spikes.skipped_count)

    def _wrong_results(self) -> Iterator[Metric]:
        found = self._stats.proofs
        text = "Number of NaNs and flipped bits that were gone when their step was computed again."
        yield counter("transient_errors", text, found.transient_errors)
        text = "Number of proofs that a GPU has computed a wrong result."
        yield counter("proofs", text, found.proofs)
        text = "Number of GPUs that such proofs have shown to be faulty."
        yield counter("gpus_proven_faulty", text, found.proven_gpus)

    def _names(self) -> Iterator[Metric]:
        """Yield the gauges whose labels name slow GPUs and the last hang.

        Alerts quote these labels in their texts. Unlike those of other metrics, the label values
        change.
        """
        stats = self._stats
        text = "Compute time of each of the eight slowest GPUs, as a multiple of that of its peers."
        yield gauges("device_slowness_ratio", text, "device", stats.slowest)
        slow = {device: entry.slowness for device, entry in list(stats.slow.items())[:8]}
        text = (
            "Compute time of a GPU that counts as a straggler, as a multiple of that of its peers. "
            "At most eight GPUs are listed."
        )
        yield gauges("straggler_slowness_ratio", text, "device", slow)
        hang = {stats.hang.reason: stats.hang.at} if stats.hang else {}
        text = "Unix time of the job's latest hang. The label describes the hang."
        yield gauges("last_hang_timestamp_seconds", text, "line", hang)

    def _protection(self) -> Iterator[Metric]:
        if protection := self._stats.protection:
            text = (
                "Level of protection: 1 for restarts, 2 for snapshots, 3 for "
                "fewer_replicas and 4 for reduced_tp. The label has its name."
            )
            number = list(Level).index(protection.level) + 1
            yield gauges("protection_level", text, "level", {protection.level: number})
            text = "1 for each feature that the job does without, for a likely bug of everstep's."
            lost = lost_to_bugs(protection, self._stats.bans)
            yield gauges("features_lost", text, "feature", dict.fromkeys(lost, 1))

    def _snapshots(self, now: float) -> Iterator[Metric]:
        stats = self._stats
        if copies := stats.plan and stats.plan.snapshot_copies:
            text = (
                "Number of nodes that hold each in-memory snapshot. The value "
                "is 0 if the job takes no snapshots."
            )
            are_taken = stats.sees_steps and not stats.why_no_snapshots
            yield gauge("snapshot_copies", text, copies if are_taken else 0)
            text = (
                "Steps between two in-memory snapshots. A value above 1 means "
                "that copying them cannot keep up, or that they are spaced out on purpose."
            )
            yield gauge("snapshot_interval_steps", text, stats.snapshot_interval)
            text = (
                "Whether megatron.max_snapshot_overhead decides the interval between snapshots (1) "
                "or not (0)."
            )
            is_spaced = stats.snapshot_interval > 1 and stats.snapshot_interval_cause == "overhead"
            yield gauge("snapshot_overhead_limited", text, int(is_spaced))
            if stats.line is not None and are_taken:
                text = (
                    "Seconds since the step of the newest committed snapshot ended, or of a newer "
                    "checkpoint. Losing a node repeats at most this much training."
                )
                yield gauge("snapshot_age_seconds", text, max(0.0, now - stats.line["at"]))
        if cost := stats.snapshot_cost:
            text = (
                "Number of snapshots that each rank keeps in host memory: 2, or 3 while every "
                "iteration gets one. Each exists on `everstep_snapshot_copies` nodes."
            )
            yield gauge("snapshot_buffers", text, cost.buffers)
            if cost.overhead is not None:
                text = "Fraction that snapshots add to the step time of the most delayed rank."
                yield gauge("snapshot_overhead_ratio", text, cost.overhead)

    def _guests(self) -> Iterator[Metric]:
        stats = self._stats
        if stats.plan is not None and (guests := stats.plan.guests) is not UNSET:
            text = (
                "Number of guests. A guest is a replica at reduced TP, "
                "or a group of them, that continues after it has lost GPUs."
            )
            yield gauge("guests", text, len(guests))
            text = "Fraction of each step's samples that reduced-TP replicas (guests) compute."
            share = sum(guest.samples / guest.batch for guest in guests)
            yield gauge("guest_samples_ratio", text, share)
            text = (
                "Whether a replica that loses a GPU may continue at a reduced "
                "TP degree (1) or is dropped (0). `everstep status -v` shows the reason for a 0."
            )
            yield gauge("guests_allowed", text, int(not stats.why_no_guests))

    def _in_place(self) -> Iterator[Metric]:
        stats = self._stats
        counted = self._counts.counted
        if stats.plan is None or not stats.plan.snapshot_copies:
            return
        text = (
            "Number of ranks after recoveries, by whether their process was "
            "kept, was a warm spare or is new. `everstep status -v` says why no more were kept."
        )
        ranks = (((it,), counted[f"{it} ranks"]) for it in ("kept", "warm_spare", "new"))
        yield counters("recovered_ranks", text, ("origin",), ranks)
        text = "Number of communicators after recoveries, by whether they were kept or are new."
        communicators = (((it,), counted[f"{it} communicators"]) for it in ("kept", "new"))
        yield counters("recovered_communicators", text, ("origin",), communicators)
        text = "Number of recoveries in place that fell back to new processes for all ranks."
        yield counter("in_place_fallbacks", text, counted["in_place_failed"])
        yield gauge("warm_spares", "Number of idle GPUs that are warm.", len(stats.warm_spares))

    def _policy(self) -> Iterator[Metric]:
        stats = self._stats
        if stats.obstacles is None:
            return
        text = "Number of bans that are in force. `everstep status` lists them."
        bans = Counter(ban.subject for ban in stats.bans)
        yield gauges("bans", text, "subject", {subject.value: bans[subject] for subject in Subject})
        text = (
            "Number of GPUs in each group that is suspected of wrong results or of repeated "
            "errors, and that still trains because the job needs it."
        )
        used = {
            ban.what: len(ban.devices) for ban in stats.bans if ban.is_in_use and ban.generation
        }
        yield gauges("suspect_gpus_in_use", text, "gpus", used)
        text = "Whether the job has committed no step since a failure that repeated (1) or not (0)."
        yield gauge("retrying", text, int(stats.retry is not None))

    def _devices(self) -> Iterator[Metric]:
        stats = self._stats
        plan = self._stats.plan
        ready = sum(map(len, stats.ready.values()))
        failing = (it for it in stats.bans if it.generation and not it.is_in_use)
        quarantined = set(stats.quarantined).union(*(ban.devices for ban in failing))
        # In a job without spares, a worker lacks a slot only until the next plan.
        slots = {
            "active": stats.active,
            "vacant": len(stats.members) - stats.active,
            "spare": max(0, ready - stats.active) if stats.has_spares else 0,
            "quarantined": len(quarantined),
        }
        text = (
            "Number of ranks with a worker (state active) and without one (vacant), and number of "
            "spare GPUs (spare) and quarantined GPUs (quarantined)."
        )
        yield gauges("slots", text, "state", slots)
        if plan is not None:
            text = "Number of the latest plan. It increases with every recovery or reconfiguration."
            yield gauge("generation", text, plan.generation)
            text = "Estimated throughput of the current plan, relative to that with all GPUs."
            yield gauge("throughput_ratio", text, plan.throughput)
            degrees = Counter(min(stages) for stages in plan.degrees)
            counts = {str(degree): degrees[degree] for degree in sorted(self._counts.degrees)}
            text = "Number of data-parallel replicas, by tensor-parallel degree."
            yield gauges("replicas", text, "degree", counts)


def _speed(line: StepLine) -> Iterator[Metric]:
    """Yield the throughput and memory gauges of the latest step whose values are known."""
    speed = speed_of([line])
    for name, text, value in (
        (
            "tokens_per_second_per_gpu",
            "Tokens per second per GPU in the latest step. Lost GPUs count, and spares do not.",
            speed.tokens_per_second_per_gpu,
        ),
        (
            "flops_per_second_per_gpu",
            "Model FLOP/s per GPU in the latest step. Lost GPUs count, and spares do not.",
            speed.tflops_per_gpu and speed.tflops_per_gpu * TERA,
        ),
        (
            "model_flops_utilization_ratio",
            "Model FLOPs utilization (MFU) of the latest step: model FLOP/s per GPU "
            "divided by the GPU's peak FLOP/s.",
            speed.mfu,
        ),
        (
            "peak_memory_bytes",
            "Highest GPU memory that any rank has allocated, in bytes.",
            line.get("peak_memory_bytes"),
        ),
    ):
        if value is not None:
            yield gauge(name, text, value)


def _number(value: float | None) -> float:
    """Return the value, or NaN for the null that step lines use for non-finite numbers."""
    return math.nan if value is None else value
