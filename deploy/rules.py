"""Write everstep's recording rules and alerts for Prometheus.

    python -m deploy.rules > deploy/prometheus/rules.yml
    python -m deploy.rules --selector 'team="a"' --checkpoint-age 14400 > rules.yml

The rules aggregate by job, and ignore the other labels that Prometheus adds to a scrape. Only the
leading controller exports a job's counters, and a new leader continues them. So each counter is
first recorded as one series, and `increase` is applied to that series. Events that coincide with a
change of leader are then not missed.

A `critical` alert needs a person now. With a `warning`, the job continues, and the alert can wait
until working hours. An `info` alert needs no action.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import Any

import yaml

JOB = "cluster, namespace, job"
"""The labels that identify a job. A Prometheus server need not have all of them."""
BAD_ENDS = "halted|failed|resume_to_disambiguate|failed_on_result_validation"
ENDS = f"completed|saved|interrupted|{BAD_ENDS}"
RECOVERING = "quiescing|rebuilding|resharding|resuming"
COUNTERS = {
    "batches_skipped_total": "",
    "failures_total": "kind, severity",
    "journal_write_errors_total": "",
    "leader_changes_total": "",
    "loss_spikes_total": "",
    "plans_total": "action",
    "recovery_phase_seconds_sum": "phase",
    "recovery_seconds_bucket": "kind, le",
    "recovery_seconds_count": "kind",
    "recovery_seconds_sum": "kind",
    "replicas_unequal_total": "",
    "rollbacks_total": "",
    "samples_redone_total": "",
    "state_seconds_total": "state",
    "steps_lost_total": "reason",
    "steps_redone_total": "",
    "updates_skipped_total": "",
}
"""Counters of a job, with their labels. ``everstep_x`` is recorded as ``everstep:x``."""


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds at which alerts fire. Times are in seconds."""

    silence: float = 300.0
    """Time without a commit. The alert also waits for at least ten usual steps."""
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
    """Maximum age of the newest checkpoint on shared storage."""
    snapshot_interval: float = 1.5
    """Maximum number of steps between two snapshots, on Megatron's loop."""
    snapshot_age: float = 900.0
    """Maximum age of the newest snapshot."""
    snapshot_overhead: float = 0.05
    """Maximum fraction that snapshots add to the step time."""
    spike_steps: int = 50
    """Maximum number of steps that a loss spike lasts, on Megatron's loop."""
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


def recording_rules(selector: str) -> Iterator[tuple[str, str]]:
    """Yield each recording rule's name and expression, for the series that match `selector`."""
    for name, labels in COUNTERS.items():
        by = f"{JOB}, {labels}" if labels else JOB
        # The old leader's last value is kept for five minutes, in case the new one starts lower.
        yield (
            f"everstep:{name}",
            f"max by ({by}) (last_over_time(everstep_{name}{{{selector}}}[5m]))",
        )
    useful = 'everstep:state_seconds_total{state="productive"}'
    # The counters grow only with commits, so the time of a stall is not in them yet.
    stall = f"{_silence(selector)} > 60"
    for window, length in (("5m", 300), ("1h", 3600), ("1d", 86400)):
        counted = f"sum by ({JOB}) (increase(everstep:state_seconds_total[{window}]))"
        yield (
            f"everstep:goodput:ratio_rate{window}",
            f"sum by ({JOB}) (increase({useful}[{window}]))\n"
            f"  / (clamp_max({counted} + ({stall})\n    or {counted}, {length}) > 0)",
        )
    recoveries = [
        f'everstep:recovery_seconds_{part}{{kind!="return"}}' for part in ("sum", "count")
    ]
    seconds, number = (f"sum by ({JOB}) (increase({series}[1d]))" for series in recoveries)
    yield "everstep:mttr_seconds:1d", f"{seconds} / ({number} > 0)"
    failures = f"sum by ({JOB}, kind) (rate(everstep:failures_total[1h]))"
    yield "everstep:failures:rate1h", failures


def _silence(selector: str) -> str:
    """Return a query for the seconds since a job's last step. Older versions show only commits."""
    trained, committed = (
        f"everstep_{name}_timestamp_seconds{{{selector}}}" for name in ("trained", "last_commit")
    )
    return f"time() - max by ({JOB}) ({trained} or {committed})"


def alerts(selector: str, limits: Thresholds) -> Iterator[Alert]:
    """Yield all alerts, the most severe first."""

    def of_job(name: str, *matchers: str, window: str = "") -> str:
        """Return a query for a job's maximum. With `window`, recently ended series are included."""
        series = f"{name}{{{', '.join(filter(None, (selector, *matchers)))}}}"
        return f"max by ({JOB}) ({f'last_over_time({series}[{window}])' if window else series})"

    def highest(name: str) -> str:
        return f"max by ({JOB}) (max_over_time({name}{{{selector}}}[1d]))"

    def counted(name: str, window: str) -> str:
        return f"sum by ({JOB}) (increase({name}[{window}]))"

    def phase(phases: str, window: str = "") -> str:
        return of_job("everstep_phase", f'phase=~"{phases}"', window=window) + " == 1"

    # A job's series disappear when the job ends, because its processes exit.
    now = of_job("everstep_phase", f'phase!~"{ENDS}"') + " == 1"
    over = f"({phase(ENDS, '1d')}\n    unless {now})"
    silence = _silence(selector)
    yield Alert(
        "EverstepHalted",
        f"{phase(BAD_ENDS, '1d')}\n  unless {now}\n  unless {phase('completed', '1d')}",
        "0m",
        "critical",
        "{{ $labels.job }} stopped before its last step",
        "The job cannot continue by itself. Run `everstep status` to see the reason.",
    )
    usual = of_job("everstep_usual_step_seconds")
    interval = of_job("everstep_snapshot_interval_steps")
    yield Alert(
        "EverstepNotStepping",
        f"{silence} > clamp_min(10 * {usual}, {limits.silence:g})\n"
        # Jobs of earlier versions report steps only with their snapshots.
        f"  unless ({silence} < 10 * {usual} * {interval}\n"
        f"    unless {of_job('everstep_trained_timestamp_seconds')})\n"
        f"  unless {over}\n  unless {phase('starting')}",
        "0m",
        "critical",
        "{{ $labels.job }} is not training",
        "The job's last step, or its start, was {{ $value | humanizeDuration }} ago.",
    )
    yield Alert(
        "EverstepNoLeader",
        f"{of_job('everstep_leader')} == 0",
        "1m",
        "critical",
        "No reachable controller of {{ $labels.job }} is the leader",
        "Training continues without a leader, but only until the next failure.",
    )
    yield Alert(
        "EverstepTargetMissing",
        f"{of_job('everstep_leader', window='1h')}\n"
        f"  unless {of_job('everstep_leader')}\n  unless {over}",
        "5m",
        "critical",
        "Prometheus cannot reach any controller of {{ $labels.job }}",
        "A controller was reachable within the last hour, and the job has not ended since.",
    )
    yield Alert(
        "EverstepReplicasUnequal",
        f"{counted('everstep:replicas_unequal_total', '1h')} > 0",
        "0m",
        "critical",
        "Replicas of {{ $labels.job }} have different weights",
        'Weight checksums differed after {{ $value | printf "%.0f" }} steps in the last hour.',
    )
    lost = 'everstep:steps_lost_total{reason="no_copy"}'
    yield Alert(
        "EverstepStepsLost",
        f"{counted(lost, '1h')} > 0",
        "0m",
        "critical",
        "{{ $labels.job }} has lost committed steps",
        'The job repeated {{ $value | printf "%.0f" }} steps, because their state was lost.',
    )
    yield Alert(
        "EverstepLossStaysHigh",
        f"{of_job('everstep_loss_spike_steps')} > {limits.spike_steps}\n  unless {over}",
        "0m",
        "critical",
        "{{ $labels.job }} has not recovered from a loss spike",
        "The spike began {{ $value }} steps ago, and training continues.",
    )
    yield Alert(
        "EverstepGoodputLow",
        f"everstep:goodput:ratio_rate1h < {limits.goodput:g}\n"
        f"  and everstep:goodput:ratio_rate5m < {limits.goodput:g}\n"
        f"  and sum by ({JOB}) (everstep:state_seconds_total offset 1h)",
        "0m",
        "warning",
        "{{ $labels.job }} has low goodput",
        "The job's goodput over the last hour was {{ $value | humanizePercentage }}.",
    )
    yield Alert(
        "EverstepRecoverySlow",
        phase(RECOVERING, "1m"),
        f"{limits.recovery:g}s",
        "warning",
        "{{ $labels.job }} is recovering slowly",
        f"The job has been recovering for more than {limits.recovery:g} s.",
    )
    yield Alert(
        "EverstepDegradedLong",
        f"{of_job('everstep_throughput_ratio', window='5m')} < 1",
        f"{limits.degraded:g}s",
        "warning",
        "{{ $labels.job }} has been missing GPUs for a long time",
        "The job trains at {{ $value | humanizePercentage }} of its full throughput.",
    )
    spare = 'state="spare"'
    yield Alert(
        "EverstepNoSpares",
        f"{of_job('everstep_slots', spare, window='5m')} == 0\n"
        f"  and max_over_time({of_job('everstep_slots', spare)}[1d:5m]) > 0",
        "15m",
        "warning",
        "{{ $labels.job }} has no spare GPU left",
        "The next GPU that fails cannot be replaced.",
    )
    failures = f"everstep_device_failures_total{{{selector}}}"
    yield Alert(
        "EverstepFlappingDevice",
        f"sum by ({JOB}, device) (increase({failures}[6h]))\n  > {limits.device_failures - 0.5:g}",
        "0m",
        "warning",
        "{{ $labels.device }} keeps failing",
        'The GPU failed {{ $value | printf "%.0f" }} times within six hours.',
    )
    age = of_job("everstep_checkpoint_age_seconds", 'tier="shared"')
    yield Alert(
        "EverstepCheckpointOld",
        f"{age} > {limits.checkpoint_age:g}",
        "0m",
        "warning",
        "The newest checkpoint of {{ $labels.job }} is old",
        "If all processes are killed, the job repeats the last {{ $value | humanizeDuration }}.",
    )
    failures = of_job("everstep_checkpoint_failures", 'tier="shared"')
    yield Alert(
        "EverstepSavesFail",
        f"{failures} > 0\n  unless {over}",
        "2m",
        "warning",
        "{{ $labels.job }} cannot save checkpoints",
        "The last {{ $value }} saves failed, so the newest steps exist only in memory.",
    )
    level = of_job("everstep_protection_level", window="1m")
    yield Alert(
        "EverstepProtectionLowered",
        f"{level}\n  < {highest('everstep_protection_level')}\n  unless {over}",
        "5m",
        "warning",
        "The level of protection of {{ $labels.job }} has dropped",
        "The next failure will cost more. Run `everstep status` to see the reason and the remedy.",
    )
    yield Alert(
        "EverstepKeepsFailing",
        f"{of_job('everstep_retrying', window='1m')} == 1\n  unless {over}",
        "10m",
        "warning",
        "{{ $labels.job }} keeps failing with the same error",
        "The job retries, and halts if the error lasts. Run `everstep status` to see the error.",
    )
    yield Alert(
        "EverstepSuspectGpusTrain",
        f"max by ({JOB}, gpus) (everstep_suspect_gpus_in_use{{{selector}}}) > 0\n"
        f"  unless on ({JOB}) {over}",
        "2m",
        "warning",
        "{{ $labels.job }} trains on suspect GPUs: {{ $labels.gpus }}",
        "They keep failing or computing wrong results, but the job cannot do without them.",
    )
    yield Alert(
        "EverstepOneSnapshotCopy",
        f"{of_job('everstep_snapshot_copies', window='1m')} == 1\n"
        f"  and {highest('everstep_snapshot_copies')} > 1\n  unless {over}",
        "5m",
        "warning",
        "The snapshots of {{ $labels.job }} have no backup",
        "If a node is lost now, the job returns to its last checkpoint.",
    )
    yield Alert(
        "EverstepSnapshotOld",
        f"{of_job('everstep_snapshot_age_seconds')} > {limits.snapshot_age:g}\n"
        f"  and {phase('running')}",
        "5m",
        "warning",
        "The newest snapshot of {{ $labels.job }} is old",
        "After a failure, the job repeats up to {{ $value | humanizeDuration }}.",
    )
    yield Alert(
        "EverstepSnapshotsCostly",
        f"{of_job('everstep_snapshot_overhead_ratio')} > {limits.snapshot_overhead:g}\n"
        f"  unless {over}",
        "15m",
        "warning",
        "Snapshots slow down {{ $labels.job }}",
        "They add {{ $value | humanizePercentage }} to the step time.",
    )
    yield Alert(
        "EverstepSnapshotsRare",
        f"{interval} > {limits.snapshot_interval:g}\n"
        f"  and {of_job('everstep_snapshot_copies')} > 1\n"
        f"  unless {of_job('everstep_snapshot_overhead_limited')} == 1\n  unless {over}",
        "15m",
        "warning",
        "The network or host memory limits the snapshots of {{ $labels.job }}",
        "A snapshot is taken every {{ $value }} steps, and a failure repeats about as many.",
    )
    yield Alert(
        "EverstepNotFinite",
        f"{counted('everstep:updates_skipped_total', '1h')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} skips updates",
        'Loss or gradients were not finite in {{ $value | printf "%.0f" }} steps in the last hour.',
    )
    yield Alert(
        "EverstepLossSpike",
        f"{counted('everstep:loss_spikes_total', '15m')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} had a loss spike",
        "The loss or the gradient norm jumped. Run `everstep status` to see the step.",
    )
    yield Alert(
        "EverstepBatchesSkipped",
        f"{counted('everstep:batches_skipped_total', '1h')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} has skipped training data",
        'The job skipped about {{ $value | printf "%.0f" }} batches in the last hour.',
    )
    yield Alert(
        "EverstepStoreSlow",
        f"{of_job('everstep_store_round_trip_seconds')} > {limits.store:g}",
        "5m",
        "warning",
        "The store (etcd) of {{ $labels.job }} is slow",
        "A request takes {{ $value | humanizeDuration }}. A node counts as lost if its agent "
        "cannot renew its lease.",
    )
    yield Alert(
        "EverstepFilesNotWritten",
        f"{counted('everstep:journal_write_errors_total', '15m')} > 0",
        "0m",
        "warning",
        "The run directory of {{ $labels.job }} cannot be written",
        "Training continues, and log lines are buffered in memory. The job's metrics are read from "
        "those files, so they are not updated meanwhile.",
    )
    yield Alert(
        "EverstepSlowDevice",
        f"max by ({JOB}, device) (everstep_straggler_slowness_ratio{{{selector}}})",
        "5m",
        "warning",
        "{{ $labels.device }} is slow",
        "The GPU takes {{ $value }} times as long as its peers.",
    )
    hang, recent, last = (
        f"everstep_{name}_timestamp_seconds{{{selector}}}"
        for name in ("last_hang", "recent_failure", "last_failure")
    )
    yield Alert(
        "EverstepHang",
        f"time() - max by ({JOB}, line) ({hang}) < 600",
        "0m",
        "warning",
        "{{ $labels.job }} had a hang",
        "{{ $labels.line }}",
    )
    yield Alert(
        "EverstepFailure",
        # Older versions of everstep export only the last failure.
        f"time() - max by ({JOB}, line) ({recent} or {last}) < 600",
        # The `line` label is complete only once the job has recovered.
        "1m",
        "info",
        "{{ $labels.job }} had a failure",
        "{{ $labels.line }}",
    )


def rule_file(selector: str, limits: Thresholds, runbook: str) -> dict[str, Any]:
    """Return the content of a Prometheus rule file."""
    return {
        "groups": [
            {
                "name": "everstep.recording",
                "rules": [
                    {"record": name, "expr": expression}
                    for name, expression in recording_rules(selector)
                ],
            },
            {
                "name": "everstep.alerts",
                "rules": [
                    {
                        "alert": alert.name,
                        "expr": alert.expression,
                        "for": alert.lasts,
                        "labels": {"severity": alert.severity},
                        "annotations": {
                            "summary": alert.summary,
                            "description": alert.description,
                            "runbook_url": f"{runbook}#{alert.name.lower()}",
                        },
                    }
                    for alert in alerts(selector, limits)
                ],
            },
        ]
    }


def main() -> None:
    """Write the rules to standard output."""
    parser = argparse.ArgumentParser(description="Write everstep's Prometheus rules and alerts.")
    parser.add_argument(
        "--selector", default="", help='Label matchers to add to all series, such as team="a".'
    )
    parser.add_argument(
        "--runbook", default="docs/runbook.md", help="URL of the runbook (default: %(default)s)."
    )
    for field in fields(Thresholds):
        name = f"--{field.name.replace('_', '-')}"
        kind = int if field.type == "int" else float
        parser.add_argument(
            name, type=kind, default=field.default, help="Alert threshold (default: %(default)g)."
        )
    options = vars(parser.parse_args())
    selector, runbook = options.pop("selector"), options.pop("runbook")
    sys.stdout.write("# Generated by deploy/rules.py, whose --help lists the options.\n")
    content = rule_file(selector, Thresholds(**options), runbook)
    yaml.safe_dump(content, sys.stdout, sort_keys=False, width=100)


if __name__ == "__main__":
    main()
