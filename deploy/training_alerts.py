"""The alerts about a job that does train: its GPUs, its snapshots and its numbers."""

from __future__ import annotations

from collections.abc import Iterator

from deploy.alert_parts import ADVICE, Alert, Thresholds
from deploy.queries import JOB, Jobs


def hardware(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    """Yield the alerts about missing, failing and slow GPUs."""
    yield Alert(
        "EverstepDegradedLong",
        f"{jobs.value('everstep_throughput_ratio', window='5m')} < 1",
        f"{limits.degraded:g}s",
        "warning",
        "{{ $labels.job }} has been missing GPUs for a long time",
        "The job trains at {{ $value | humanizePercentage }} of its full throughput." + ADVICE,
        """
        GPUs have been missing for hours, and `everstep status` lists them. Repair or replace the
        nodes, and the job takes them back [when that
        pays](recovery.md#how-the-layout-is-chosen). If the journal has `guests_refused`, the
        job is also [without reduced TP](reduced-tp.md#guests-and-reduced-tp).
        """,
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
        """
        All spare GPUs are in use, so the next failure will cost throughput. Repair the failed
        hardware.
        """,
    )
    failures = jobs.series("everstep_device_failures_total")
    yield Alert(
        "EverstepFlappingDevice",
        f"sum by ({JOB}, device) (increase({failures}[6h]))\n  > {limits.device_failures - 0.5:g}",
        "0m",
        "warning",
        "{{ $labels.device }} keeps failing",
        'The GPU failed {{ $value | printf "%.0f" }} times within six hours.',
        """
        One GPU fails repeatedly, and may be [quarantined](decisions.md#bans). Drain its node and
        run `everstep health check` there. Replace the GPU, and take the node off the [list of bad
        nodes](on-call.md#remember-bad-nodes). """,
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
        """
        The GPUs that the alert names are [banned](decisions.md#bans), but the job cannot train
        without them. Often only one of them is faulty. Give the job a spare node, which replaces
        them at once, and run `everstep health check` on theirs.
        """,
    )
    yield Alert(
        "EverstepSlowDevice",
        f"max by ({JOB}, device) ({jobs.series('everstep_straggler_slowness_ratio')})",
        "5m",
        "warning",
        "{{ $labels.device }} is slow",
        "The GPU takes {{ $value }} times as long as its peers.",
        """
        A GPU has been a [straggler](recovery.md#hangs-stragglers-and-broken-links) for five
        minutes. `everstep status` shows any hardware cause. Add a spare, and have the GPU
        inspected. """,
    )


def snapshots(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    """Yield the alerts about snapshots that are unsafe, old or costly."""
    yield Alert(
        "EverstepOneSnapshotCopy",
        f"{jobs.value('everstep_snapshot_copies', window='1m')} == 1\n"
        f"  and {jobs.highest('everstep_snapshot_copies')} > 1\n  unless {jobs.over}",
        "5m",
        "warning",
        "The snapshots of {{ $labels.job }} have no backup",
        "If a node is lost now, the job returns to its last checkpoint.",
        """
        Usually only one node still trains, and losing it would send the job back to its last
        checkpoint. Bring another node back.
        """,
    )
    yield Alert(
        "EverstepSnapshotOld",
        f"{jobs.value('everstep_snapshot_age_seconds')} > {limits.snapshot_age:g}\n"
        f"  and {jobs.phase('running')}",
        "5m",
        "warning",
        "The newest snapshot of {{ $labels.job }} is old",
        "After a failure, the job repeats up to {{ $value | humanizeDuration }}.",
        """
        A failure would now repeat over 15 minutes. If Megatron's log shows new iterations,
        `everstep status --verbose` says why [snapshots are rare](#everstepsnapshotsrare). Otherwise
        the job is in a long evaluation or save, or it is [stalled](#everstepnotstepping).
        """,
    )
    yield Alert(
        "EverstepSnapshotsCostly",
        f"{jobs.value('everstep_snapshot_overhead_ratio')} > {limits.snapshot_overhead:g}\n"
        f"  unless {jobs.over}",
        "15m",
        "warning",
        "Snapshots slow down {{ $labels.job }}",
        "They add {{ $value | humanizePercentage }} to each iteration.",
        """
        Snapshots add more than 5% to the iteration time. Set `megatron.max_snapshot_overhead` to a
        number such as 0.01 to take them less often, at the price of [more repeated
        iterations](failures.md#what-a-failure-costs).
        """,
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
        """
        Copying a snapshot to another node takes longer than an iteration, so the job skips some.
        Check that the copies are not on [a slow management
        network](multi-node.md#network-interface), and look for a node with a slow link.

        If `everstep status --verbose` says that host memory is short, [give the nodes
        more](recovery.md#host-memory-for-snapshots).
        """,
    )


def numerics(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    """Yield the alerts about the loss and wrong results."""
    yield Alert(
        "EverstepLossStaysHigh",
        f"{jobs.value('everstep_loss_spike_steps')} > {limits.spike_steps}\n  unless {jobs.over}",
        "0m",
        "critical",
        "{{ $labels.job }} has not recovered from a loss spike",
        "The spike began {{ $value }} iterations ago, and training continues.",
        """
        A spike has lasted over 50 iterations, so the model may have diverged. Look at the curve in
        `everstep report`. Unless the loss is falling back, [return to an
        iteration](resume.md#roll-back-to-an-earlier-iteration) before the spike and skip the
        batches around its start. For a spike that began in iteration 5210, that could be `--to 5000
        --skip 5001-5250`.

        If it returns on other data, lower the learning rate.
        """,
    )
    yield Alert(
        "EverstepNotFinite",
        f"{jobs.increase('everstep:updates_skipped_total', '1h')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} skips updates",
        'In the last hour, {{ $value | printf "%.0f" }} iterations had a NaN or an infinity.',
        """
        Optimizer updates were skipped because the loss or gradients were [NaN or
        infinite](numerics.md). The journal's `anomaly` event says whether a GPU, the data or the
        model is the cause.
        """,
    )
    yield Alert(
        "EverstepLossSpike",
        f"{jobs.increase('everstep:loss_spikes_total', '15m')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} had a loss spike",
        "The loss or the gradient norm jumped. Run `everstep status -v` to see the iteration.",
        """
        The loss or the gradient norm [jumped](numerics.md). Most spikes end by themselves, and the
        status shows whether this one has. If they recur, look for a common source among [their
        documents](hugging-face.md#find-the-documents-of-an-iteration).
        """,
    )
    yield Alert(
        "EverstepGpuComputesWrongly",
        f"{jobs.increase('everstep:proofs_total', '1h')} > 0",
        "0m",
        "warning",
        "A GPU of {{ $labels.job }} has computed a wrong result",
        "Run `everstep status` to see the GPU, the values and the doubtful iterations.",
        """
        A GPU is [proven](numerics.md#silent-data-corruption) to have computed a wrong result, and
        the status names it. After a second proof, the job removes it by itself. Have it replaced
        even if it passes `everstep health check`, as many such GPUs do.

        The job then returns to a state from before the first proof, and the status says whether it
        had one. Errors may have begun earlier, so go back further with `everstep rollback` if the
        loss looks wrong.

        If the status says that the check is banned, it has raised false alarms and no GPU is to
        blame. Run `everstep gpu-check`.
        """,
    )
    yield Alert(
        "EverstepBatchesSkipped",
        f"{jobs.increase('everstep:batches_skipped_total', '1h')} > 0",
        "0m",
        "warning",
        "{{ $labels.job }} has skipped training data",
        'The job skipped about {{ $value | printf "%.0f" }} batches in the last hour.',
        """
        The job left out data after a spike or a NaN, or because somebody ran `everstep rollback`.
        `everstep report` lists the batches and the reasons. If the alert keeps firing, [find the
        bad data set](hugging-face.md#find-the-documents-of-an-iteration) and take it out of the
        blend, because too many skips or rollbacks halt the job. """,
    )
