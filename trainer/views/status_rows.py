"""The rows of `everstep status`, from what somebody on call needs first to the details.

The plain status must fit a glance, so beyond its few fixed rows it names only what is wrong.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from everstep.elastic.planning.explain import few
from everstep.elastic.planning.protection import Level
from everstep.elastic.protocol.bans import Source
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.elastic.run_files.attention import attention_for
from everstep.elastic.run_files.incident import on_host, time_of_day
from everstep.elastic.run_files.job_stats import ENDED, Condition
from everstep.elastic.run_files.progress import Progress
from everstep.elastic.run_files.status import RUNNING, JobStatus, latest_incidents
from everstep.health.formatting import (
    counted,
    duration,
    gist,
    step_name,
)
from everstep.trainer.views.progress_text import (
    first_layout_of,
    guest_of,
    no_guests,
    progress_rows,
    replicas_of,
    size_of,
    snapshot_cost_of,
    snapshots_of,
    with_note_on_guests,
)
from everstep.trainer.views.recoveries_text import stage_times, what_was_kept
from everstep.trainer.views.spikes_text import spike_of, spike_rows

Rows = Iterator[tuple[str, str]]
SHOWN_GPUS = 32
SHOWN_INCIDENTS = 2
SHOWN_CHANGES = 3
_AT_A_GLANCE = ("loss", "tokens/s", "time left")
"""The metrics that the plain status has beside the iteration."""


def status_rows(status: JobStatus, now: float, *, verbose: bool = False) -> Rows:
    """Yield the label and the text of each row, at the time `now`."""
    return with_note_on_guests(_all_rows(status, now, verbose=verbose))


def _all_rows(status: JobStatus, now: float, *, verbose: bool) -> Rows:
    yield from _verdict_rows(status, now, verbose=verbose)
    yield from _incident_rows(status, verbose=verbose)
    yield from _trouble_rows(status, now)
    yield from _policy_rows(status, now)
    yield from _lost_protection_rows(status)
    yield from spike_rows(status)
    yield from _progress_rows(status, now)
    yield from _flag_rows(status, verbose=verbose)
    yield from _checkpoint_rows(status)
    yield from _layout_rows(status)
    yield from _first_layout_rows(status, verbose=verbose)
    if verbose:
        yield "", ""
        yield from _metric_rows(status, now)
        yield from _cluster_rows(status)
        yield from _snapshot_rows(status)
        yield from _protection_rows(status)
        yield from _result_check_rows(status)


def _verdict_rows(status: JobStatus, now: float, *, verbose: bool) -> Rows:
    """Say whether the job trains, and whether anyone must act."""
    attention = attention_for(status, now)
    state = status.condition.replace("_", " ")
    verdict = "Yes" if attention.is_training else "No"
    if status.state == RUNNING and not status.repeated_failure:
        verdict, state = "Unknown", "the command has been running"
    elif attention.is_training:
        state = "with GPUs missing" if status.condition is Condition.DEGRADED else "with all GPUs"
    elif status.condition in (Condition.STEPPING, Condition.DEGRADED):
        state = "trying again"
    elif status.waits_until is not None and status.condition is Condition.RECOVERING:
        state = "waiting for GPUs"
    elif status.not_started and status.condition is Condition.STARTING:
        state = "unable to start"
    if status.since is not None:
        ago = duration(max(0.0, now - status.since))
        preposition = "at" if status.condition in ENDED else "since"
        state += f" {preposition} {time_of_day(status.since)} ({ago} ago)"
    yield "training", f"{verdict}, {state}."
    yield "action", str(attention)
    if status.not_started:
        yield "not started", status.not_started
    # While the job trains, the reason is that of its plan, which the other rows have told.
    if verbose or not attention.is_training or not status.degrees:
        yield "reason", status.reason


def _incident_rows(status: JobStatus, *, verbose: bool) -> Rows:
    incidents = status.incidents if verbose else latest_incidents(status.incidents, SHOWN_INCIDENTS)
    for age, incident in enumerate(reversed(incidents)):
        yield "earlier" if age else "incident", str(incident)
        if not age and (verbose or incident.is_open):
            yield from (("", f"> {line}") for line in incident.log)


def _trouble_rows(status: JobStatus, now: float) -> Rows:
    if status.missing_workers and status.condition not in ENDED:
        nodes = ", ".join(few(on_host(*node) for node in status.hosts.items())) or "none"
        yield (
            "not ready",
            f"{counted(status.missing_workers, 'worker')}. Nodes that joined: {nodes}",
        )
    yield from (("lost GPU", text) for text in _lost_gpus(status, now))
    for trouble in status.pods:
        yield "pod", trouble
    if status.notify_problem:
        yield "warning", status.notify_problem
    for warning in status.warnings:
        yield "warning", warning
    for gpu in status.quarantined:
        left = duration(max(0.0, gpu.release_at - now))
        yield "quarantined", f"{gpu.device} for another {left}: {gpu.reason}"
    if status.failed_saves:
        yield "failed saves", f"{status.failed_saves} in a row: {status.save_error}"
    for straggler in few(status.stragglers):
        yield "straggler", straggler
    if status.update_problem:
        yield "last update", status.update_problem


def newest_step(status: JobStatus) -> tuple[int, Progress | None]:
    """Return the newest step, committed or not, and the progress up to it."""
    trained = status.trained
    progress = status.progress
    return trained.step if trained else status.step, progress.up_to(trained) if progress else None


def _progress_rows(status: JobStatus, now: float) -> Rows:
    if status.last_commit_at is not None:
        step, progress = newest_step(status)
        metrics = progress_rows(progress)
        if status.condition not in (Condition.STEPPING, Condition.DEGRADED):
            metrics.pop("time left", None)
        number = metrics.get("iteration", str(step + 1))
        at = status.trained.at if status.trained else status.last_commit_at
        when = f"{'trained' if status.trained else 'committed'} {duration(max(0.0, now - at))} ago"
        text = f"{number}, {when}"
        figures = (f"{name} {metrics[name]}" for name in _AT_A_GLANCE if name in metrics)
        yield "iteration", ", ".join((text, *figures))
    if status.goodput is not None:
        hour = status.goodput_last_hour
        last = f", {hour:.1%} in the last hour" if hour is not None else ""
        yield "goodput", f"{status.goodput:.1%}{last}"
    if status.slowdown:
        yield "slowdown", str(status.slowdown)


def _metric_rows(status: JobStatus, now: float) -> Rows:
    _, progress = newest_step(status)
    shown = ("iteration", *_AT_A_GLANCE)
    yield from (row for row in progress_rows(progress).items() if row[0] not in shown)
    if status.trained is not None and status.last_commit_at is not None:
        ago = duration(max(0.0, now - status.last_commit_at))
        yield "committed", f"{step_name(status.step)}, which ended {ago} ago"
    if status.last_spike is not None:
        yield "last spike", spike_of(status.last_spike)
    if ranked := [each for each in status.slowest_devices.items() if each[1] > 1.0][:3]:
        ratios = ", ".join(f"{device} {ratio:.2f} x" for device, ratio in ranked)
        yield "slowest GPUs", f"{ratios} (compute time relative to peers)"


def _flag_rows(status: JobStatus, *, verbose: bool) -> Rows:
    if verbose and (settings := status.updated_settings):
        yield "updated", ", ".join(f"{name}={value}" for name, value in settings.items())
    changes = status.flag_changes
    shown = changes if verbose else changes[-SHOWN_CHANGES:]
    for change in reversed(shown):
        yield "changed", f"from iteration {change.iteration}: {'; '.join(change.changes)}"
    if hidden := len(changes) - len(shown):
        yield "", f"--verbose shows {counted(hidden, 'earlier change')}"


def _checkpoint_rows(status: JobStatus) -> Rows:
    # A status from the store has no `since`, and knows nothing of checkpoints.
    knows_saves = status.sees_steps and status.since is not None
    if status.checkpoint is not None and status.checkpoint_age_seconds is not None:
        ago = duration(status.checkpoint_age_seconds)
        name = f" (iter_{status.checkpoint + 1:07})" if status.loop == "megatron" else ""
        yield "checkpoint", f"{step_name(status.checkpoint)}{name}, saved {ago} ago"
    elif knows_saves:
        yield "checkpoint", "none saved by this run"
    if status.snapshot_on_disk is not None:
        yield "snapshot on disk", step_name(status.snapshot_on_disk)


def _layout_rows(status: JobStatus) -> Rows:
    if status.replicas or status.wanted_replicas:
        size = status.replicas or len(status.degrees)
        yield "size", size_of(size, status.wanted_replicas, status.wanted_reason)
    yield from _replica_rows(status)
    if status.spares and status.degrees and status.condition not in ENDED:
        warm = f" ({len(status.warm_spares)} warm)" if status.warm_spares else ""
        yield "spare", ", ".join(few(status.spares)) + warm


def _first_layout_rows(status: JobStatus, *, verbose: bool) -> Rows:
    if status.first_layout and (verbose or not status.first_layout.is_kept):
        yield "first layout", first_layout_of(status.first_layout)


def _cluster_rows(status: JobStatus) -> Rows:
    if sizes := Counter(status.nvlink_domains.values()):
        alike = Counter(sizes.values()).most_common()
        yield "NVLink domains", ", ".join(f"{n} of {counted(size, 'node')}" for size, n in alike)
    if status.leader is not None or status.standbys:
        others = f" (standby: {', '.join(status.standbys)})" if status.standbys else ""
        yield "leader", f"{status.leader or 'none'}{others}"


def _replica_rows(status: JobStatus) -> Rows:
    if not status.sees_steps:
        yield "layout", counted(len(status.degrees), "rank")
    elif status.degrees:
        yield "layout", replicas_of(status.degrees, status.guests)
        for guest in few(map(guest_of, status.guests)):
            yield "guest", guest
    guests = {f"replica {replica}" for guest in status.guests for replica in guest.replicas}
    damaged = dict.fromkeys(" ".join(place.split()[:2]) for place in status.vacant)
    if dropped := [replica for replica in damaged if replica not in guests]:
        yield "dropped", ", ".join(few(dropped))


def _is_hooked(status: JobStatus) -> bool:
    """Return whether the job has had ranks with hooks, and not only a command."""
    return status.sees_steps and bool(status.degrees)


def _is_on_its_last_gpus(status: JobStatus) -> bool:
    """Return whether failures have left the job with nothing more to do without."""
    return status.condition is Condition.DEGRADED and _cannot_shrink(status)


def _cannot_shrink(status: JobStatus) -> bool:
    level = status.protection.level if status.protection else None
    is_smallest = 0 < len(status.degrees) <= status.fewest_replicas
    return level in (Level.FEWER_REPLICAS, Level.REDUCED_TP) and is_smallest and not status.spares


def _lost_protection_rows(status: JobStatus) -> Rows:
    if _is_hooked(status) and status.why_no_snapshots:
        yield "snapshots", snapshots_of(0, None, status.why_no_snapshots, None)
    if status.has_lost_level or _is_on_its_last_gpus(status):
        yield "protection", protection_of(status)
    if status.reset_state:
        yield "own files", status.reset_state
    yield from _check_rows(status, failed=True)


def _check_rows(status: JobStatus, *, failed: bool) -> Rows:
    for kind, name in status.recovery_checks.items():
        outcome = CheckOutcome(name)
        if failed == (outcome is CheckOutcome.MISMATCH):
            yield "recovery check", f"The recovery {RecoveryKind(kind).phrase} {outcome.phrase}."


def _snapshot_rows(status: JobStatus) -> Rows:
    if not _is_hooked(status) or status.why_no_snapshots or not status.snapshot_copies:
        return
    copies = status.snapshot_copies
    interval = status.snapshot_interval
    cause = status.snapshot_interval_cause
    yield "snapshots", snapshots_of(copies, interval, None, cause)
    if cost := snapshot_cost_of(status):
        yield "snapshot cost", cost


def _protection_rows(status: JobStatus) -> Rows:
    if status.protection and not (status.has_lost_level or _is_on_its_last_gpus(status)):
        yield "protection", protection_of(status)
    if _is_hooked(status) and status.why_no_guests:
        yield "no guests", no_guests(status.why_no_guests)
    yield from _check_rows(status, failed=False)
    if (recovery := status.last_recovery) is not None:
        yield "last recovery", f"kept {what_was_kept(recovery)} ({stage_times(recovery)})"
        if recovery.reasons:
            yield "why not all kept", "; ".join(recovery.reasons)


def _result_check_rows(status: JobStatus) -> Rows:
    lines = [f"{name}: {state}" for name, state in status.result_checks.items()]
    if status.degrees:
        unknown = "not reported yet" if status.sees_steps else "none, since the job has no hooks"
        yield "result checks", "\n".join(lines) or unknown


def protection_of(status: JobStatus) -> str:
    """Describe the level of protection, without promising a replica that is not there to drop."""
    if (protection := status.protection) is None:
        return ""
    if _cannot_shrink(status):
        level = "reduced TP" if protection.level is Level.REDUCED_TP else "fewer replicas"
        return (
            f"{level}, but no spare and no replica to drop are left. Another lost GPU would stop "
            "training until it is replaced."
        )
    return protection.description


def _policy_rows(status: JobStatus, now: float) -> Rows:
    if status.condition in ENDED:
        return
    if status.repeated_failure and status.repeated_failure not in status.reason:
        yield "keeps failing", status.repeated_failure
    for ban in status.bans:
        if ban.source is Source.QUARANTINE and status.quarantined:
            continue
        how_long = ""
        if ban.until is not None:
            how_long = f" for another {duration(max(0.0, ban.until - now))}"
        elif ban.recoveries == 1:
            how_long = " for one more recovery"
        elif ban.recoveries:
            how_long = f" for {ban.recoveries} more recoveries"
        if ban.is_in_use:
            how_long += ", but in use because the job has no others"
        yield "banned", f"{ban.what}{how_long}: {ban.explanation}"


def _lost_gpus(status: JobStatus, now: float) -> Iterator[str]:
    for gpu in status.lost_gpus[:SHOWN_GPUS]:
        where = (f" on {gpu.host}" if gpu.host else "") + (f" ({gpu.uuid})" if gpu.uuid else "")
        when = f", {duration(max(0.0, now - gpu.since))} ago" if gpu.since else ""
        fault = f", injected fault {gpu.fault}" if gpu.fault else ""
        yield f"{gpu.device}{where}{when}{fault}: {gist(gpu.reason)}"
    if more := status.lost_gpus[SHOWN_GPUS:]:
        yield f"and {len(more)} more, which --json lists"
