"""everstep's alerts, by subject. docs/runbook.md has a section for each, in the same order.

A `critical` alert needs a person now. With a `warning`, the job continues, and the alert can wait
until working hours. An `info` alert only reports what has happened.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from deploy.queries import BAD_ENDS, JOB, ONE_INCIDENT, Jobs, looked_up, quoted

RECOVERING = "quiescing|rebuilding|resharding|resuming"
WAITING = "everstep_waiting_for_agents"
_INCIDENT = "everstep_last_incident_timestamp_seconds", "line", "Latest incident"
_ADVICE = "everstep_attention", "advice", "Action"
INCIDENT, ADVICE = quoted(*_INCIDENT), quoted(*_ADVICE)
FINAL_INCIDENT, FINAL_ADVICE = quoted(*_INCIDENT, "1d"), quoted(*_ADVICE, "1d")


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds at which alerts fire. Times are in seconds."""

    silence: float = 300.0
    """Time without a commit. The alert also waits for at least ten usual steps."""
    start: float = 1800.0
    """Maximum time for which a job waits for its nodes at the start."""
    requeue: float = 3600.0
    """Maximum time until an unfinished job is started again."""
    goodput: float = 0.9
    """Minimum goodput. The alert fires if both the last five minutes and the last hour are below
    it."""
    recovery: float = 300.0
    """Maximum duration of a recovery."""
    degraded: float = 21600.0
    """Maximum time for which a job trains with GPUs missing."""
    device_failures: int = 3
    """Number of failures of one GPU within six hours."""
    checkpoint_age: float = 7200.0
    """Maximum age of the newest checkpoint."""
    snapshot_interval: float = 1.5
    """Maximum number of steps between two snapshots."""
    snapshot_age: float = 900.0
    """Maximum age of the newest snapshot."""
    snapshot_overhead: float = 0.05
    """Maximum fraction that snapshots add to the step time."""
    spike_steps: int = 50
    """Maximum number of steps that a loss spike lasts."""
    store: float = 1.0
    """Maximum round-trip time of the store."""


@dataclass(frozen=True, slots=True)
class Alert:
    """An alerting rule, which fires once `expression` has been true for the duration `lasts`.

    `summary` and `description` are Prometheus templates, which may use labels and the value.
    """

    name: str
    expression: str
    lasts: str
    severity: str
    summary: str
    description: str


def alerts(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    """Yield all alerts."""
    yield from _not_training(jobs, limits)
    yield from _not_starting(jobs, limits)
    yield from _incidents(jobs)
    yield from _control_plane(jobs, limits)
    yield from _storage(jobs, limits)
    yield from _recoveries(jobs, limits)
    yield from _hardware(jobs, limits)
    yield from _snapshots(jobs, limits)
    yield from _numerics(jobs, limits)


def _not_training(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepHalted",
        jobs.ended(BAD_ENDS),
        "0m",
        "critical",
        "{{ $labels.job }} stopped before its last iteration",
        "The job cannot continue by itself." + FINAL_INCIDENT + FINAL_ADVICE,
    )
    usual = jobs.value("everstep_usual_step_seconds")
    yield Alert(
        "EverstepNotStepping",
        f"{jobs.silence} > clamp_min(10 * {usual}, {limits.silence:g})\n"
        f"  unless {jobs.over}\n  unless {jobs.phase('starting')}",
        "0m",
        "critical",
        "{{ $labels.job }} is not training",
        "The job's last iteration, or its start, was {{ $value | humanizeDuration }} ago."
        + INCIDENT
        + ADVICE,
    )
    yield Alert(
        "EverstepNotResumed",
        # A job that is preempted or killed may vanish before Prometheus has read its outcome.
        f"{jobs.value('everstep:phase', window='1d')}\n"
        f"  unless {jobs.alive}\n  unless {jobs.value(WAITING)}\n"
        f"  unless {jobs.done}\n  unless {jobs.ended(BAD_ENDS)}",
        f"{limits.requeue:g}s",
        "critical",
        "{{ $labels.job }} is unfinished, and has not come back",
        f"The job ended or vanished over {limits.requeue / 60:g} minutes ago, without `everstep "
        "stop`. If it is not queued, find out why, and launch it again." + FINAL_INCIDENT,
    )


def _not_starting(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    if jobs.is_release:
        either = (jobs.series(name) for name in ("everstep_leader", WAITING))
        unseen = " and ".join(f"absent({series})" for series in either)
    else:
        # Only new targets count, because those of a finished job often stay in the configuration.
        targets = jobs.series("up", 'everstep="controller"')
        unseen = (
            f"max by ({JOB}) ({targets}) == 0\n"
            f"    unless max by ({JOB}) (last_over_time({targets}[1d] offset 1d))\n"
            f"    unless {jobs.value('everstep_leader', window='1d')}"
        )
    # The windows bridge the restarts of a controller.
    blocked = jobs.value(WAITING, 'problem!=""', window="5m")
    yield Alert(
        "EverstepNotStarting",
        f"({jobs.phase('starting', '5m')}\n  or {blocked}\n"
        f"  or (({jobs.value(WAITING, window='5m')}\n    or ({unseen}))\n"
        f"    unless {jobs.done}))\n  unless {jobs.phase(f'{RECOVERING}|running')}",
        f"{limits.start:g}s",
        "critical",
        "{{ $labels.job }} does not start",
        f"The job has not begun to train in over {limits.start / 60:g} minutes."
        + quoted(WAITING, "problem", "Cause")
        + ADVICE,
    )


def _incidents(jobs: Jobs) -> Iterator[Alert]:
    def recent(*matchers: str) -> str:
        """Query the last ten minutes' incidents."""
        return f"time() - max by ({ONE_INCIDENT}) ({jobs.series(incidents, *matchers)}) < 600"

    incidents = "everstep:incident_timestamp_seconds"
    # By now, the job may need something for another reason than this incident.
    advice = quoted(*_ADVICE[:2], "Action for the job as a whole")
    line = looked_up(incidents, ONE_INCIDENT, "topk(1, %[1]s)", "{{ .Labels.line }}")
    description = line + advice
    # The first sign of an incident may come from a bystander, such as a rank that lost its peer.
    until_cause_is_known = "1m"
    on_host = "{{ with $labels.host }} on {{ . }}{{ end }}"
    yield Alert(
        "EverstepHang",
        recent('kind="hang"'),
        until_cause_is_known,
        "warning",
        "{{ $labels.job }} had a hang" + on_host,
        description,
    )
    yield Alert(
        "EverstepFailure",
        recent(),
        until_cause_is_known,
        "info",
        "{{ $labels.job }} had a failure" + on_host,
        description,
    )


def _control_plane(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepNoLeader",
        f"{jobs.value('everstep_leader')} == 0",
        "1m",
        "critical",
        "No reachable controller of {{ $labels.job }} is the leader",
        "Training continues without a leader, but only until the next failure.",
    )
    yield Alert(
        "EverstepTargetMissing",
        f"{jobs.value('everstep_leader', window='1h')}\n"
        f"  unless {jobs.value('everstep_leader')}\n  unless {jobs.over}\n"
        f"  unless {jobs.value(WAITING)}",
        "5m",
        "critical",
        "Prometheus cannot reach any controller of {{ $labels.job }}",
        "A controller was reachable within the last hour, and the job has not ended since.",
    )
    yield Alert(
        "EverstepStoreSlow",
        f"{jobs.value('everstep_store_round_trip_seconds')} > {limits.store:g}",
        "5m",
        "warning",
        "The store (etcd) of {{ $labels.job }} is slow",
        "A request takes {{ $value | humanizeDuration }}. A node counts as lost if its agent "
        "cannot renew its lease.",
    )


def _storage(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepStorageHangs",
        f"{jobs.value('everstep_storage_hanging_nodes')} > 0\n  unless {jobs.over}",
        "1m",
        "warning",
        "The storage of {{ $labels.job }} hangs",
        "Calls to a file system do not return on {{ $value }} of the job's nodes. Ranks that need "
        "it wait, and no GPU is at fault." + quoted("everstep_storage_hangs", "line", "Where"),
    )
    failures = jobs.value("everstep_checkpoint_failures", 'tier="shared"')
    yield Alert(
        "EverstepSavesFail",
        f"{failures} > 0\n  unless {jobs.over}",
        "2m",
        "critical",
        "{{ $labels.job }} cannot save checkpoints",
        "The last {{ $value }} saves failed, so the newest iterations exist only in memory."
        + INCIDENT
        + ADVICE,
    )
    age = jobs.value("everstep_checkpoint_age_seconds", 'tier="shared"')
    yield Alert(
        "EverstepCheckpointOld",
        f"{age} > {limits.checkpoint_age:g}",
        "0m",
        "warning",
        "The newest checkpoint of {{ $labels.job }} is old",
        "If all processes are killed, the job repeats the last {{ $value | humanizeDuration }}.",
    )
    yield Alert(
        "EverstepFilesNotWritten",
        f"{jobs.increase('everstep:journal_write_errors_total', '15m')} > 0",
        "0m",
        "warning",
        "The run directory of {{ $labels.job }} cannot be written",
        "Training continues, and log lines are buffered in memory. The job's metrics are read from "
        "those files, so they are not updated meanwhile.",
    )


def _recoveries(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    lost = jobs.increase("everstep:steps_lost_total", "1h", 'reason="no_copy"')
    yield Alert(
        "EverstepStepsLost",
        f"{lost} > 0",
        "0m",
        "critical",
        "{{ $labels.job }} has lost committed iterations",
        'The job repeated {{ $value | printf "%.0f" }} iterations, because their state was lost.'
        + INCIDENT
        + ADVICE,
    )
    yield Alert(
        "EverstepKeepsFailing",
        f"{jobs.value('everstep_retrying', window='1m')} == 1\n  unless {jobs.over}",
        "10m",
        "warning",
        "{{ $labels.job }} keeps failing with the same error",
        "The job retries, and halts if the error lasts." + INCIDENT + ADVICE,
    )
    yield Alert(
        "EverstepRecoverySlow",
        jobs.phase(RECOVERING, "1m"),
        f"{limits.recovery:g}s",
        "warning",
        "{{ $labels.job }} is recovering slowly",
        f"The job has been recovering for more than {limits.recovery:g} s." + INCIDENT + ADVICE,
    )
    yield Alert(
        "EverstepGoodputLow",
        f"{jobs.series('everstep:goodput:ratio_rate1h')} < {limits.goodput:g}\n"
        # Five minutes without a commit have no goodput.
        f"  and last_over_time({jobs.series('everstep:goodput:ratio_rate5m')}[10m])"
        f" < {limits.goodput:g}\n"
        f"  and sum by ({JOB}) ({jobs.series('everstep:state_seconds_total')} offset 1h)",
        "0m",
        "warning",
        "{{ $labels.job }} has low goodput",
        "The job's goodput over the last hour was {{ $value | humanizePercentage }}.",
    )
    level = jobs.value("everstep_protection_level", window="1m")
    yield Alert(
        "EverstepProtectionLowered",
        f"{level}\n  < {jobs.highest('everstep_protection_level')}\n  unless {jobs.over}",
        "5m",
        "warning",
        "The level of protection of {{ $labels.job }} has dropped",
        "The next failure will cost more. Run `everstep status -v` for the reason and the remedy.",
    )
    yield Alert(
        "EverstepFeatureLost",
        f"max by ({JOB}, feature) ({jobs.series('everstep_features_lost')})\n"
        f"  unless on ({JOB}) {jobs.over}",
        "5m",
        "warning",
        "{{ $labels.job }} runs without {{ $labels.feature }}",
        "That is probably a bug of everstep's. Please report the error that `everstep status` has.",
    )


def _hardware(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepDegradedLong",
        f"{jobs.value('everstep_throughput_ratio', window='5m')} < 1",
        f"{limits.degraded:g}s",
        "warning",
        "{{ $labels.job }} has been missing GPUs for a long time",
        "The job trains at {{ $value | humanizePercentage }} of its full throughput." + ADVICE,
    )
    spare = 'state="spare"'
    yield Alert(
        "EverstepNoSpares",
        f"{jobs.value('everstep_slots', spare, window='5m')} == 0\n"
        f"  and max_over_time({jobs.value('everstep_slots', spare)}[1d:5m]) > 0",
        "15m",
        "warning",
        "{{ $labels.job }} has no spare GPU left",
        "The next GPU that fails cannot be replaced." + ADVICE,
    )
    failures = jobs.series("everstep_device_failures_total")
    yield Alert(
        "EverstepFlappingDevice",
        f"sum by ({JOB}, device) (increase({failures}[6h]))\n  > {limits.device_failures - 0.5:g}",
        "0m",
        "warning",
        "{{ $labels.device }} keeps failing",
        'The GPU failed {{ $value | printf "%.0f" }} times within six hours.',
    )
    yield Alert(
        "EverstepSuspectGpusTrain",
        f"max by ({JOB}, gpus) ({jobs.series('everstep_suspect_gpus_in_use')}) > 0\n"
        f"  unless on ({JOB}) {jobs.over}",
        "2m",
        "warning",
        "{{ $labels.job }} trains on suspect GPUs: {{ $labels.gpus }}",
        "They keep failing or computing wrong results, but the job cannot do without them."
        + ADVICE,
    )
    yield Alert(
        "EverstepSlowDevice",
        f"max by ({JOB}, device) ({jobs.series('everstep_straggler_slowness_ratio')})",
        "5m",
        "warning",
        "{{ $labels.device }} is slow",
        "The GPU takes {{ $value }} times as long as its peers.",
    )


def _snapshots(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepOneSnapshotCopy",
        f"{jobs.value('everstep_snapshot_copies', window='1m')} == 1\n"
        f"  and {jobs.highest('everstep_snapshot_copies')} > 1\n  unless {jobs.over}",
        "5m",
        "warning",
        "The snapshots of {{ $labels.job }} have no backup",
        "If a node is lost now, the job returns to its last checkpoint.",
    )
    yield Alert(
        "EverstepSnapshotOld",
        f"{jobs.value('everstep_snapshot_age_seconds')} > {limits.snapshot_age:g}\n"
        f"  and {jobs.phase('running')}",
        "5m",
        "warning",
        "The newest snapshot of {{ $labels.job }} is old",
        "After a failure, the job repeats up to {{ $value | humanizeDuration }}.",
    )
    yield Alert(
        "EverstepSnapshotsCostly",
        f"{jobs.value('everstep_snapshot_overhead_ratio')} > {limits.snapshot_overhead:g}\n"
        f"  unless {jobs.over}",
        "15m",
        "warning",
        "Snapshots slow down {{ $labels.job }}",
        "They add {{ $value | humanizePercentage }} to each iteration.",
    )
    yield Alert(
        "EverstepSnapshotsRare",
        f"{jobs.value('everstep_snapshot_interval_steps')} > {limits.snapshot_interval:g}\n"
        f"  and {jobs.value('everstep_snapshot_copies')} > 1\n"
        f"  unless {jobs.value('everstep_snapshot_overhead_limited')} == 1\n  unless {jobs.over}",
        "15m",
        "warning",
        "The network or host memory limits the snapshots of {{ $labels.job }}",
        "A snapshot is taken every {{ $value }} iterations, and a failure repeats about as many.",
    )


def _numerics(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepLossStaysHigh",
        f"{jobs.value('everstep_loss_spike_steps')} > {limits.spike_steps}\n  unless {jobs.over}",
        "0m",
        "critical",
        "{{ $labels.job }} has not recovered from a loss spike",
        "The spike began {{ $value }} iterations ago, and training continues.",
    )
    yield Alert(
        "EverstepNotFinite",
        f"{jobs.increase('everstep:updates_skipped_total', '1h')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} skips updates",
        'In the last hour, {{ $value | printf "%.0f" }} iterations had a NaN or an infinity.',
    )
    yield Alert(
        "EverstepLossSpike",
        f"{jobs.increase('everstep:loss_spikes_total', '15m')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} had a loss spike",
        "The loss or the gradient norm jumped. Run `everstep status -v` to see the iteration.",
    )
    yield Alert(
        "EverstepGpuComputesWrongly",
        f"{jobs.increase('everstep:proofs_total', '1h')} > 0",
        "0m",
        "warning",
        "A GPU of {{ $labels.job }} has computed a wrong result",
        "Run `everstep status` to see the GPU, the values and the doubtful iterations.",
    )
    yield Alert(
        "EverstepBatchesSkipped",
        f"{jobs.increase('everstep:batches_skipped_total', '1h')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} has skipped training data",
        'The job skipped about {{ $value | printf "%.0f" }} batches in the last hour.',
    )
