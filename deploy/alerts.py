"""everstep's alerts, by subject. docs/runbook.md is generated from them.

A `critical` alert needs a person now. With a `warning`, the job continues, and the alert can wait
until working hours. An `info` alert only reports what has happened.
"""

from __future__ import annotations

from collections.abc import Iterator

from deploy import training_alerts
from deploy.alert_parts import (
    ADVICE,
    ADVICE_LABEL,
    FINAL_ADVICE,
    FINAL_INCIDENT,
    INCIDENT,
    Alert,
    Thresholds,
)
from deploy.queries import BAD_ENDS, JOB, ONE_INCIDENT, Jobs, looked_up, quoted

RECOVERING = "quiescing|rebuilding|resharding|resuming"
WAITING = "everstep_waiting_for_agents"


def alerts(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    """Yield all alerts."""
    yield from _not_training(jobs, limits)
    yield from _not_starting(jobs, limits)
    yield from _incidents(jobs)
    yield from _control_plane(jobs, limits)
    yield from _storage(jobs, limits)
    yield from _recoveries(jobs, limits)
    yield from training_alerts.hardware(jobs, limits)
    yield from training_alerts.snapshots(jobs, limits)
    yield from training_alerts.numerics(jobs, limits)


def _not_training(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepHalted",
        jobs.ended(BAD_ENDS),
        "0m",
        "critical",
        "{{ $labels.job }} stopped before its last iteration",
        "The job cannot continue by itself." + FINAL_INCIDENT + FINAL_ADVICE,
        """
        The job has given up, and stays down until you act. Find the cause in [the list of
        causes](on-call.md#what-to-do), remove it, and [launch the job
        again](on-call.md#launch-a-job-again). `everstep logs RUN_DIR --error` prints the traceback.
        Slurm may requeue the job once by itself, so look at `squeue` first.
        """,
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
        """
        The job has not ended, but finishes no iterations.

        - If an error repeats or the job waits for GPUs, follow [the list of
          causes](on-call.md#what-to-do).
        - If it is `recovering` or still loading, see [EverstepRecoverySlow](#eversteprecoveryslow).
        - If it is `silent`, ask the scheduler whether it still runs, and launch it again if not. If
          Megatron's log still shows new iterations, repair the storage of the run directory, or
          restart the missing controllers. If it shows a long evaluation or save, wait.

        If no incident appears within `health.progress_initial_seconds`, report a bug with the
        journal.
        """,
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
        """
        The job ended before its last iteration, usually at a time limit or a preemption, and has
        not come back for an hour. Ask the scheduler, with `squeue` and `sacct`, or `kubectl get
        jobs,pods`:

        - If the job is queued, it resumes by itself. Silence the alert, or raise the job's
          priority.
        - If its next start was refused, the status shows the error. Correct that, and [launch it
          again](on-call.md#launch-a-job-again).
        - If it is simply gone, launch it again, unless its owner has run `scancel`.
        - If it trains, it has moved to nodes that Prometheus does not scrape. Use the run's [list
          of targets](on-call.md#prometheus-and-grafana).

        The alert ends a day after the job's last metrics.
        """,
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
        """
        The alert or the status gives the cause, if everstep knows it:

        - If the job was refused for a flag, a path or a setting, correct it, and [launch the job
          again](on-call.md#launch-a-job-again).
        - If pods do not run, as for `ImagePullBackOff` or `Insufficient nvidia.com/gpu`, correct
          the image or free some nodes. The job then starts by itself.
        - If some nodes have joined, read the output of the others, and start or replace them.
        - If there is no cause or no status, ask `squeue`, or `kubectl get jobs,pods` and `kubectl
          describe pod`. A job that is queued, or suspended by Kueue, starts by itself, so silence
          the alert. Otherwise read the nodes' output, and check that etcd runs.
        """,
    )


def _incidents(jobs: Jobs) -> Iterator[Alert]:
    def recent(*matchers: str) -> str:
        """Query the last ten minutes' incidents."""
        return f"time() - max by ({ONE_INCIDENT}) ({jobs.series(incidents, *matchers)}) < 600"

    incidents = "everstep:incident_timestamp_seconds"
    # By now, the job may need something for another reason than this incident.
    advice = quoted(*ADVICE_LABEL[:2], "Action for the job as a whole")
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
        """
        everstep [restarts the ranks](recovery.md#hangs-stragglers-and-broken-links) by itself, so
        follow [the list of causes](on-call.md#what-to-do). If hangs move between hosts, suspect
        the network (`everstep health check --network`) or the script, whose stacks are in the
        journal's `hang` event. """,
    )
    yield Alert(
        "EverstepFailure",
        recent(),
        until_cause_is_known,
        "info",
        "{{ $labels.job }} had a failure" + on_host,
        description,
        """
        This alert reports each incident a minute later, and ends after ten minutes even if the
        hardware is still broken. Follow [the list of causes](on-call.md#what-to-do).
        """,
    )


def _control_plane(jobs: Jobs, limits: Thresholds) -> Iterator[Alert]:
    yield Alert(
        "EverstepNoLeader",
        f"{jobs.value('everstep_leader')} == 0",
        "1m",
        "critical",
        "No reachable controller of {{ $labels.job }} is the leader",
        "Training continues without a leader, but only until the next failure.",
        """
        Without a leading controller, training continues until the next failure. Check that the
        leader is being scraped, and look for etcd errors in the controllers' logs. No controller
        can take over while the run directory [hangs](multi-node.md#storage-that-hangs). If etcd and
        the storage are healthy, restart the controllers one by one, which loses no state. Their
        tracebacks are in `logs/errors.log`.
        """,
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
        """
        All controllers have disappeared from Prometheus. If the whole job has ended or was killed,
        continue as for [EverstepNotResumed](#everstepnotresumed). Otherwise, use `curl
        HOST:PORT/healthz` to check whether only the scrape fails. If the controllers are down,
        restart them, because the next recovery needs one.
        """,
    )
    yield Alert(
        "EverstepStoreSlow",
        f"{jobs.value('everstep_store_round_trip_seconds')} > {limits.store:g}",
        "5m",
        "warning",
        "The store (etcd) of {{ $labels.job }} is slow",
        "A request takes {{ $value | humanizeDuration }}. A node counts as lost if its agent "
        "cannot renew its lease.",
        """
        etcd answers slowly, which delays recoveries, and healthy nodes may have to replace their
        leases. Check `etcd_disk_wal_fsync_duration_seconds` and the network. Give etcd its own
        disk, or raise `health.lease_seconds`.

        If the job says that etcd's database is full, `etcdctl alarm list` shows `NOSPACE`. Free
        space and disarm the alarm:

        ```sh
        etcdctl endpoint status --write-out=json    # shows REVISION
        etcdctl compact REVISION
        etcdctl defrag --cluster
        etcdctl alarm disarm
        ```

        In a pod of the chart's etcd, give `etcdctl` the files `ca.crt`, `tls.crt` and `tls.key` in
        `/etc/everstep-etcd` as `--cacert`, `--cert` and `--key`. To keep your own etcd from filling
        up, start it with `--auto-compaction-mode=revision --auto-compaction-retention=100000`, or
        raise `--quota-backend-bytes`.
        """,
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
        """
        If the storage hangs on most nodes, check the file servers, and otherwise those nodes'
        mounts and `dmesg`. Leave the job running, as it [waits for the storage or does without the
        nodes](multi-node.md#storage-that-hangs).
        """,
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
        """
        The status shows the error. Free space in `--save` or repair its storage, and leave the job
        running, since it saves again by itself.
        """,
    )
    age = jobs.value("everstep_checkpoint_age_seconds", 'tier="shared"')
    yield Alert(
        "EverstepCheckpointOld",
        f"{age} > {limits.checkpoint_age:g}",
        "0m",
        "warning",
        "The newest checkpoint of {{ $labels.job }} is old",
        "If all processes are killed, the job repeats the last {{ $value | humanizeDuration }}.",
        """
        Usually [saves fail](#everstepsavesfail), or outlast their interval, in which case you
        should save less often. The journal's `checkpoint_*` events tell which. Until the first
        save, the age counts from the job's start, so also check `--save` and `--save-interval`.
        """,
    )
    yield Alert(
        "EverstepFilesNotWritten",
        f"{jobs.increase('everstep:journal_write_errors_total', '15m')} > 0",
        "0m",
        "warning",
        "The run directory of {{ $labels.job }} cannot be written",
        "Training continues, and log lines are buffered in memory. The job's metrics are read from "
        "those files, so they are not updated meanwhile.",
        """
        The run directory is full, read-only or unresponsive. Meanwhile, job metrics freeze, so
        `EverstepNotStepping` follows even if the job trains. Repair the storage, and leave the job
        running. It then writes [what it has
        buffered](run-directory.md#what-everstep-writes-and-deletes).
        """,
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
        """
        The job rolled back, because all copies of some state were lost at once. The journal's
        `restored` event has the details. Find the switch, rack or power supply that the lost nodes
        share, spread replicas across several, and save more often.
        """,
    )
    yield Alert(
        "EverstepKeepsFailing",
        f"{jobs.value('everstep_retrying', window='1m')} == 1\n  unless {jobs.over}",
        "10m",
        "warning",
        "{{ $labels.job }} keeps failing with the same error",
        "The job retries, and halts if the error lasts." + INCIDENT + ADVICE,
        """
        The status shows the error, and [how long the job keeps
        trying](decisions.md#when-a-failure-repeats). Most often, storage or the network is down. If
        you repair it in time, the job continues.
        """,
    )
    yield Alert(
        "EverstepRecoverySlow",
        jobs.phase(RECOVERING, "1m"),
        f"{limits.recovery:g}s",
        "warning",
        "{{ $labels.job }} is recovering slowly",
        f"The job has been recovering for more than {limits.recovery:g} s." + INCIDENT + ADVICE,
        """
        Check the recovery's phase, and drain any node that the journal names repeatedly.

        - `quiescing` waits for a worker to stop, and kills it after
          `health.quiesce_timeout_seconds`.
        - `rebuilding` runs your script until it has built the model, so read the ranks' logs for
          slow imports or compilation. If they wait for process groups, check that the nodes can
          reach each other.
        - `resharding` means a slow network, or that a checkpoint is loading.
        """,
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
        """
        Find the largest [unproductive state](monitoring.md#goodput) in `everstep report`:

        - For missing GPUs (`degraded`), replace them or add spares.
        - For `validation`, validate less often, or on fewer samples.
        - For `slow` iterations, look for stragglers, slow data loading or a slow network. If the
          [slowdown](monitoring.md#goodput) began with an allocation, suspect its
          nodes or its container.
        - For repeated work (`redo`) or recoveries, find the component that keeps failing.
        """,
    )
    level = jobs.value("everstep_protection_level", window="1m")
    yield Alert(
        "EverstepProtectionLowered",
        f"{level}\n  < {jobs.highest('everstep_protection_level')}\n  unless {jobs.over}",
        "5m",
        "warning",
        "The level of protection of {{ $labels.job }} has dropped",
        "The next failure will cost more. Run `everstep status -v` for the reason and the remedy.",
        """
        `everstep status --verbose` says why the [level of
        protection](forks.md#levels-of-protection) has dropped, and
        gives the remedy. At the level `restarts`, save more often until you have fixed the cause.
        """,
    )
    yield Alert(
        "EverstepFeatureLost",
        f"max by ({JOB}, feature) ({jobs.series('everstep_features_lost')})\n"
        f"  unless on ({JOB}) {jobs.over}",
        "5m",
        "warning",
        "{{ $labels.job }} runs without {{ $labels.feature }}",
        "That is probably a bug of everstep's. Please report the error that `everstep status` has.",
        """
        The job kept failing, and trains now that it [does without a part of
        everstep](recovery.md#errors-in-everstep-itself). Please report that, with `journal.jsonl`
        and the log that `everstep status` names. If you think that the error was transient, stop
        the job after its next checkpoint, and start it again.
        """,
    )
