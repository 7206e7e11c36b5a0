"""Decides from a job's status whether it trains, and whether anyone must act. Pure.

Alerts carry the advice as a label, so it has nothing that changes by the second.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from enum import StrEnum
from typing import Final

import msgspec

from everstep.elastic.planning.explain import few
from everstep.elastic.planning.protection import lost_to_bugs
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.bans import Source
from everstep.elastic.run_files.incident import KILLED, Incident, on_host, time_of_day
from everstep.elastic.run_files.incident_history import OF_PROCESSES
from everstep.elastic.run_files.job_stats import ENDED, Condition
from everstep.elastic.run_files.status import JobStatus
from everstep.health.events import FaultKind

REQUEUE_SECONDS: Final = 3600.0
"""The time that a scheduler gets to start a saved job again."""
_SCHEDULER: Final = "the scheduler (`squeue`, `kubectl get pods`)"
_HEAL: Final = "`everstep inject RUN_DIR heal`"
_REPAIR_STORAGE: Final = "Repair the checkpoint storage, or free space on it."
_REMEDIES: Final[dict[str, str]] = {
    ErrorKind.EXCEPTION: "Fix the error in the script, its flags or its data.",
    ErrorKind.STORAGE: "Repair the storage that the error names, or its mount.",
    ErrorKind.CONNECTION: "Check the network and NCCL's setup, with NCCL_DEBUG=WARN if need be.",
    ErrorKind.MEMORY: "Use smaller microbatches, recomputation or more model parallelism.",
    ErrorKind.ASSERT: "Check the samples, and find the kernel with CUDA_LAUNCH_BLOCKING=1.",
    ErrorKind.HANG: "Find where the ranks wait, from the stacks in the journal's hang events.",
}
_AFTER_ENDING: Final = {
    Condition.FAILED: "Check the run directory's disk, and read logs/errors.log.",
    Condition.RESUME_TO_DISAMBIGUATE: "Add a spare or use other GPUs, to trace the wrong result.",
    Condition.FAILED_ON_RESULT_VALIDATION: (
        "Skip the data with `everstep rollback`, or lower the learning rate."
    ),
}


class Urgency(StrEnum):
    """How soon somebody must act."""

    NONE = "none"
    SOON = "soon"
    NOW = "now"


class Attention(msgspec.Struct, frozen=True):
    """Whether a job trains, how soon somebody must act, and what they should do."""

    is_training: bool
    urgency: Urgency
    advice: str

    def __str__(self) -> str:
        if self.urgency is Urgency.NONE:
            return f"None needed. {self.advice}".strip()
        return f"Needed {self.urgency}. {self.advice}"


def attention_for(status: JobStatus, now: float) -> Attention:
    """Return what the job needs at the time `now`."""
    if status.not_started:
        advice = (
            f"Correct what keeps the job from starting. Unless it still waits, {_launch(status)}."
        )
        return Attention(False, Urgency.NOW, advice)
    # A job that keeps failing also passes through these conditions in each attempt.
    is_running = status.condition in (Condition.STEPPING, Condition.DEGRADED)
    if is_running and not status.repeated_failure:
        return Attention(not status.is_on_trial, *_while_training(status))
    if status.condition in ENDED:
        return Attention(False, *_after_ending(status, now))
    return Attention(False, *_while_not_training(status))


def was_stopped_by_user(status: JobStatus) -> bool:
    """Return whether `everstep stop` or Ctrl-C has ended the job."""
    is_stopped = status.condition in (Condition.SAVED, Condition.INTERRUPTED)
    return is_stopped and status.is_ended_by_user


def _launch(status: JobStatus) -> str:
    how = f" with `{status.resume_command}`" if status.resume_command else ""
    return f"launch the job again{how}"


def _while_training(status: JobStatus) -> tuple[Urgency, str]:
    lacks_gpus = status.condition is Condition.DEGRADED and not status.spares
    chores = [*(_missing_hardware if lacks_gpus else _lost_hardware)(status), *_suspects(status)]
    if status.slowdown and not status.stragglers:
        chores.append("Check the network and the data's storage, because the job has slowed down.")
    if lost := lost_to_bugs(status.protection, status.bans):
        chores.append(
            f"The job runs without {', '.join(lost)}, probably because of a bug of everstep's. "
            "Please report that, with the journal and the logs."
        )
    elif status.has_lost_level and (now := status.protection):
        level = now.level.replace("_", " ")
        chores.append(f"The level of protection has fallen to {level}. To raise it, {now.remedy}.")
    if status.notify_problem:
        chores.append("Repair what notify.command needs, because its messages do not arrive.")
    if status.spike_since is not None:
        chores.append("Watch the loss spike, and use `everstep rollback` if it does not end.")
    if status.failed_saves:
        storage = (
            f"{_REPAIR_STORAGE} Do not stop the job: its newest state is only in memory, and it "
            "saves again by itself."
        )
        return Urgency.NOW, " ".join((storage, *chores))
    if chores:
        return Urgency.SOON, " ".join((*chores, "Leave the job running."))
    last = _last_stop(status)
    if last is None or last.kind == KILLED:
        return Urgency.NONE, ""
    advice = "The job has recovered by itself."
    if not status.sees_steps:
        advice = "The command was restarted, and only its own output shows whether it trains."
    if last.device and last.kind in tuple(FaultKind) and not last.fault:
        advice += f" If {last.where} fails again, run `everstep health check` there."
    return Urgency.NONE, advice


def _while_not_training(status: JobStatus) -> tuple[Urgency, str]:
    if status.missing_workers and (status.condition is Condition.SILENT or status.pods):
        return Urgency.NOW, (
            f"The job has not started, because it lacks {status.missing_workers} of its workers. "
            f"Ask {_SCHEDULER} why their nodes do not run, and read those nodes' output."
        )
    if status.condition is Condition.SILENT:
        return Urgency.NOW, (
            f"Ask {_SCHEDULER} whether the job still runs. If not, {_launch(status)}. If its log "
            "shows a long evaluation or save, wait. Otherwise check its controllers, and the "
            "storage of the run directory."
        )
    if status.waits_until is not None:
        waits = (
            "The job continues by itself once it has enough GPUs, and gives up at "
            f"{time_of_day(status.waits_until)}."
        )
        return Urgency.NOW, " ".join((*_missing_hardware(status), waits))
    last = _last_stop(status)
    has_repeated = last is not None and last.is_open and last.times > 1
    if status.repeated_failure or (has_repeated and status.condition is Condition.RECOVERING):
        return Urgency.NOW, f"{_remedy(status)} Leave the job running, as it tries again by itself."
    if status.condition is Condition.WAITING_FOR_DATA:
        return Urgency.SOON, "Check the storage of the data set, and the data loader."
    return Urgency.NONE, f"The job is {status.condition}. Look again in a few minutes."


def _after_ending(status: JobStatus, now: float) -> tuple[Urgency, str]:
    if status.condition is Condition.COMPLETED:
        repairs = " ".join((*_lost_hardware(status), *_erring_hardware(status)))
        return Urgency.SOON if repairs else Urgency.NONE, repairs
    if status.condition not in (Condition.SAVED, Condition.INTERRUPTED):
        remedy = _AFTER_ENDING.get(status.condition) or _remedy(status)
        # The next launch would meet the broken hardware again.
        others = (repair for repair in _broken_hardware(status) if repair not in remedy)
        return Urgency.NOW, " ".join((remedy, *others, f"Then {_launch(status)}."))
    if was_stopped_by_user(status):
        return Urgency.NONE, f"A user has stopped the job. To continue, {_launch(status)}."
    chores = list(_lost_hardware(status))
    if status.failed_saves:
        chores.append(_REPAIR_STORAGE)
    # The store does not say when a job has ended.
    ended_at = status.last_commit_at if status.since is None else status.since
    is_overdue = ended_at is not None and now - ended_at > REQUEUE_SECONDS
    if ended_at is not None and not (is_overdue or chores) and _has_saved_all(status):
        # Dashboards keep showing the last advice of a job that has ended.
        return Urgency.NONE, (
            "The job has saved its state, and waits for its next launch. "
            f"If that takes over an hour, ask {_SCHEDULER} why."
        )
    restart = (
        "The job is unfinished, and has not been started again. "
        f"Ask {_SCHEDULER} why. If it is not queued, {_launch(status)}."
    )
    return Urgency.NOW if is_overdue else Urgency.SOON, " ".join((*chores, restart))


def _has_saved_all(status: JobStatus) -> bool:
    """Return whether an ended job has lost no step, like one that is preempted while it starts."""
    saved = (step for step in (status.checkpoint, status.snapshot_on_disk) if step is not None)
    return status.condition is Condition.SAVED or max(saved, default=-1) >= status.step


def _last_stop(status: JobStatus) -> Incident | None:
    return next((it for it in reversed(status.incidents) if it.stopped_training), None)


def _remedy(status: JobStatus) -> str:
    """Say how to remove what keeps the job from training."""
    last = _last_stop(status)
    if last is None or not last.is_open or last.kind == KILLED:
        if status.failed_saves:
            return _REPAIR_STORAGE
        return "Remove the cause that the job's reason names."
    remedy = _REMEDIES.get(last.kind)
    if remedy is None and last.times == 1:
        remedy = " ".join(_lost_hardware(status))
    log = f" The rank's output is in {last.log_file}." if last.log_file else ""
    return (remedy or "Find out why the rank fails.") + log


def _missing_hardware(status: JobStatus) -> Iterator[str]:
    """Advise a job that lacks GPUs, even if none has failed, as after a drain or a late start."""
    if status.lost_gpus:
        yield from _lost_hardware(status)
    elif status.absent_nodes:
        yield f"Bring back or replace {_with_hosts(status, status.absent_nodes)}."
    else:
        yield f"Add nodes, or ask {_SCHEDULER} why some do not run."


def _with_hosts(status: JobStatus, devices: Iterable[str]) -> str:
    return ", ".join(few(on_host(it, status.hosts.get(it.partition("/")[0])) for it in devices))


def _lost_hardware(status: JobStatus) -> Iterator[str]:
    yield from _broken_hardware(status)
    injected = [on_host(it.device, it.host) for it in status.lost_gpus if it.fault]
    if injected and status.condition not in ENDED:
        yield f"An injected fault has taken GPU {', '.join(few(injected))}. End it with {_HEAL}."
    real = (it for it in status.lost_gpus if not it.fault)
    if suspect := [on_host(it.device, it.host) for it in real if it.kind in OF_PROCESSES]:
        yield f"Test GPU {', '.join(few(suspect))} with `everstep health check`."


def _broken_hardware(status: JobStatus) -> Iterator[str]:
    nodes = dict[str, None]()
    broken = []
    culprits = dict[str, None]()
    for gpu in status.lost_gpus:
        if gpu.fault:
            continue
        if gpu.kind == FaultKind.NODE_LOST:
            nodes[on_host(gpu.device.partition("/")[0], gpu.host)] = None
        elif gpu.first_gpu:
            culprits[on_host(gpu.first_gpu, gpu.host)] = None
        elif gpu.kind not in OF_PROCESSES:
            broken.append(on_host(gpu.device, gpu.host))
    if nodes:
        yield f"Bring back or replace {', '.join(few(nodes))}."
    if culprits:
        yield f"Have GPU {', '.join(few(culprits))} inspected, and reboot its node."
    if broken:
        yield f"Reset or replace GPU {', '.join(few(broken))}."


def _erring_hardware(status: JobStatus) -> Iterator[str]:
    if names := _with_hosts(status, status.erring_gpus):
        yield f"Have {names} inspected, because it keeps computing wrong results."


def _suspects(status: JobStatus) -> Iterator[str]:
    """Advise on the GPUs that still exist, but that the job distrusts."""
    if names := _with_hosts(status, status.injected_suspects):
        yield f"A fault was injected into GPU {names}, so first try {_HEAL}."
    of_links = [ban for ban in status.bans if ban.source in (Source.PAIR_TEST, Source.TRIAL)]
    cut_off = {gpu.partition("/")[0] for ban in of_links if not ban.is_guess for gpu in ban.devices}
    if names := _with_hosts(status, sorted(cut_off)):
        yield f"Have the network adapters, cables and switch ports of {names} checked."
    banned = (device for ban in status.bans if ban not in of_links for device in ban.devices)
    devices = {*banned, *(gpu.device for gpu in status.quarantined)}
    devices -= {gpu.device for gpu in status.lost_gpus}
    nodes = sorted({device.partition("/")[0] for device in devices})
    if names := _with_hosts(status, nodes):
        yield f"Check the GPUs and mounts of {names}, where the job has banned GPUs."
    if names := _with_hosts(status, status.degraded_gpus):
        yield f"Have GPU {names} inspected, because of hardware warnings."
    yield from _erring_hardware(status)
    if status.stragglers:
        yield "Have the straggler inspected, because it slows all ranks."
