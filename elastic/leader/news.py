"""Decides which messages `notify.command` gets. Pure.

One happening changes a job's status several times: a GPU is lost, the job recovers, the incident
closes, and the urgency rises. So news waits until the job has settled, and then makes one message.
Each checkpoint has a message too, but the last one shares that of the job's end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.run_files.attention import Attention, Urgency
from everstep.elastic.run_files.incident import KILLED, SAVE, Incident
from everstep.elastic.run_files.incident_history import OF_PROCESSES
from everstep.elastic.run_files.job_stats import ENDED, Condition
from everstep.elastic.run_files.notified import Event, Message, Notified
from everstep.elastic.run_files.status import RUNNING, JobStatus
from everstep.health.formatting import gist, printable, with_period

SETTLE_SECONDS = 10.0
"""The time for which news waits for more of the same happening."""
HOLD_SECONDS = 120.0
"""The longest time for which it waits for a recovery to succeed or fail."""
BURST = 4
BURST_SECONDS = 3600.0
PAUSE_SECONDS = 1800.0
"""After `BURST` messages within `BURST_SECONDS`, the time until the next that raises no urgency."""
RETRIES = 2
RETRY_SECONDS = 60.0
LAST_RETRY_SECONDS = 3.0
"""The pause before a retry once the job has ended, so that all fit into the shortest wait."""
WAITING_CHECKPOINTS = 10
"""Enough for those that a new leader finds at once, while a slow export does not lag for good."""
SUMMARY_CHARACTERS = 200
_RANK = tuple(Urgency).index


@dataclass(frozen=True, slots=True)
class Sight:
    """A job at one moment, with its latest incidents and checkpoints, oldest first."""

    status: JobStatus
    attention: Attention
    launched_at: float
    incidents: Sequence[Incident] = ()
    checkpoints: Sequence[CheckpointEntry] = ()


def for_launch(earlier: Notified | None, sight: Sight) -> Notified:
    """Return the record with which a launch begins, given that of an `earlier` one."""
    old = [entry.at for entry in sight.checkpoints if entry.at < sight.launched_at]
    if earlier is None:
        kills = tuple(it.at for it in sight.incidents if it.kind == KILLED and it.is_open)
        since = sight.launched_at
        return Notified(incidents_until=since, awaited=kills, checkpoints_until=since)
    outbox = [it for it in earlier.outbox if it.event is not Event.END]
    for message in earlier.outbox:
        if message.event is Event.END and message.iteration is not None:
            outbox.append(_of_checkpoint(sight, message.iteration, message.at))
    return replace(
        earlier,
        # A kill may have hidden the newest. Any others are of launches without the command.
        checkpoints_until=max([earlier.checkpoints_until, *old[:-1]]),
        last_checkpoint=None,
        outbox=tuple(outbox),
        ended_at=None,
        is_closed=False,
        problem="",
    )


def is_due(message: Message, now: float, *, has_ended: bool) -> bool:
    """Return whether the command for a message may start at the time `now`."""
    if message.failures:
        return now >= message.at + (LAST_RETRY_SECONDS if has_ended else RETRY_SECONDS)
    return has_ended or now >= message.at


class News:
    """Adds a job's messages to the outbox of its `record`."""

    def __init__(self, record: Notified) -> None:
        self.record = record
        self._urgency = record.urgency
        self._news_since: float | None = None
        self._calm_since: float | None = None

    def look(self, sight: Sight, now: float) -> None:
        """Add the messages that a running job has earned by the time `now`."""
        self.add_checkpoints(sight, now)
        self._follow(sight, now)
        told = self.record.urgency
        closed = [it for it in self._untold(sight) if _is_closed(it)]
        if self._urgency is told and not closed:
            self._news_since = None
            return
        if self._news_since is None:
            self._news_since = now
        calm_since = now if self._calm_since is None else self._calm_since
        is_settled = now - max(calm_since, self._news_since) >= SETTLE_SECONDS
        if not is_settled and now - self._news_since < HOLD_SECONDS:
            return
        # Only a job that has settled may call off an alarm.
        urgency = sight.attention.urgency
        if not is_settled:
            urgency = max(urgency, told, key=_RANK)
        if _RANK(urgency) <= _RANK(told) and self._is_flooding(now):
            return
        if closed or urgency is not told:
            event = Event.INCIDENT if closed else Event.URGENCY
            summary = _summary(sight, urgency, closed)
            self._tell(Message(now, event, urgency, summary), sight)

    def end(self, sight: Sight, now: float) -> None:
        """Add the message of a job that has ended, unless it has one."""
        if self.record.ended_at is not None:
            return
        self.add_checkpoints(sight, now)
        outbox = list(self.record.outbox)
        # The command of a message that is not due cannot have begun.
        waiting = [it for it in outbox if it.event is Event.CHECKPOINT and it.at > now]
        if waiting:
            outbox.remove(waiting[-1])
        self.record = replace(self.record, outbox=tuple(outbox), ended_at=now)
        untold = self._untold(sight)
        urgency = sight.attention.urgency
        is_unfinished = sight.status.condition in (Condition.SAVED, Condition.INTERRUPTED)
        told = self.record.urgency
        is_known = urgency is not Urgency.NOW and _RANK(urgency) <= _RANK(told)
        is_routine = is_unfinished and is_known and not untold
        iteration = waiting[-1].iteration if waiting else None
        summary = _summary(sight, urgency, untold if is_unfinished else ())
        self._tell(Message(now, Event.END, urgency, summary, is_routine, iteration), sight)
        if is_unfinished and urgency is Urgency.SOON and not sight.status.lost_gpus:
            # The job only needs its next launch, which then has nothing to call off.
            self.record = replace(self.record, urgency=told)

    def add_checkpoints(self, sight: Sight, now: float) -> None:
        """Add a message for each new checkpoint. It is due later, in case the job is ending."""
        for entry in sight.checkpoints:
            record = self.record
            identity = entry.generation, entry.step
            # A new leader journals a checkpoint again if its predecessor could not write.
            if entry.at > record.checkpoints_until and identity != record.last_checkpoint:
                message = _of_checkpoint(sight, entry.step + 1, now + SETTLE_SECONDS)
                self.record = replace(
                    record,
                    checkpoints_until=entry.at,
                    last_checkpoint=identity,
                    outbox=(*record.outbox, message),
                )

    def surplus(self, now: float) -> list[Message]:
        """Return the due checkpoints to skip: all but the first, which may run, and the newest."""
        due = [it for it in self.record.outbox if it.event is Event.CHECKPOINT and it.at <= now]
        return due[1:-WAITING_CHECKPOINTS]

    def finish(self, message: Message, problem: str, now: float, *, retry: bool = True) -> None:
        """Note that the command for a message has ended, with a `problem` if it has failed."""
        record = self.record
        outbox = [it for it in record.outbox if it is not message]
        # An alarm must not arrive after the message that calls it off.
        is_newest = message in record.outbox and all(at <= message.at for at in record.sent_at)
        deserves_retry = is_newest and not message.is_routine and message.failures < RETRIES
        if problem and retry and deserves_retry:
            outbox.append(replace(message, at=now, failures=message.failures + 1))
        record = replace(record, outbox=tuple(outbox))
        # A pager's command may do nothing for a checkpoint, which does not show that it works.
        has_broken_pager = bool(record.problem) and not record.is_problem_routine
        is_same_kind = message.is_routine == record.is_problem_routine
        if is_same_kind or (problem and not has_broken_pager):
            is_routine = message.is_routine
            record = replace(record, problem=problem, is_problem_routine=is_routine, failed_at=now)
        self.record = record

    def _follow(self, sight: Sight, now: float) -> None:
        attention = sight.attention
        # That a job starts or recovers does not say what it will need afterwards.
        is_known = attention.is_training or attention.urgency is not Urgency.NONE
        has_changed = is_known and attention.urgency is not self._urgency
        if has_changed:
            self._urgency = attention.urgency
        if _is_in_flux(sight, now):
            self._calm_since = None
        elif has_changed or self._calm_since is None:
            self._calm_since = now

    def _is_flooding(self, now: float) -> bool:
        recent = [at for at in self.record.sent_at if now - at < BURST_SECONDS]
        return len(recent) >= BURST and now - recent[-1] < PAUSE_SECONDS

    def _untold(self, sight: Sight) -> list[Incident]:
        record = self.record
        return [
            it
            for it in sight.incidents
            if it.at > record.incidents_until or it.at in record.awaited
        ]

    def _tell(self, message: Message, sight: Sight) -> None:
        self._news_since = None
        untold = self._untold(sight)
        # The end tells of open incidents too, so the next launch does not.
        awaited = [it.at for it in untold if message.event is not Event.END and not _is_closed(it)]
        record = replace(
            self.record,
            incidents_until=max([self.record.incidents_until, *(it.at for it in untold)]),
            awaited=tuple(awaited),
            outbox=(*self.record.outbox, message),
        )
        if not message.is_routine:
            sent_at = (*record.sent_at, message.at)[-BURST:]
            # This message has the whole status, so it takes the place of those that have failed.
            outbox = tuple(it for it in record.outbox if not it.failures)
            record = replace(record, urgency=message.urgency, sent_at=sent_at, outbox=outbox)
        self.record = record


def _is_closed(incident: Incident) -> bool:
    return bool(incident.response) if incident.kind == SAVE else not incident.is_open


def _is_in_flux(sight: Sight, now: float) -> bool:
    """Return whether the job's state is about to change by itself."""
    status = sight.status
    stops = [it for it in sight.incidents if it.stopped_training]
    if not sight.attention.is_training or (stops and stops[-1].is_open):
        return True
    # A GPU whose process has died gets another one.
    banned = {gpu.device for gpu in status.quarantined}
    return any(
        gpu.kind in OF_PROCESSES and now - (gpu.since or 0.0) < HOLD_SECONDS
        for gpu in status.lost_gpus
        if gpu.device not in banned
    )


def _of_checkpoint(sight: Sight, iteration: int, at: float) -> Message:
    summary = _one_line(
        f"{sight.status.name}: The checkpoint of iteration {iteration} is complete."
    )
    return Message(at, Event.CHECKPOINT, Urgency.NONE, summary, True, iteration)


def _summary(sight: Sight, urgency: Urgency, closed: Sequence[Incident]) -> str:
    status = sight.status
    state = "training" if sight.attention.is_training else "not training"
    if status.is_on_trial and not status.repeated_failure:
        state = "restarted"
    elif sight.attention.is_training and not status.sees_steps:
        state = RUNNING
    what = sight.attention.advice
    if status.condition in ENDED:
        state = status.condition.replace("_", " ")
        what = with_period(f"Reason: {gist(status.reason)}")
    if closed and not (urgency is Urgency.NOW and what):
        incident = max(reversed(closed), key=lambda it: it.stopped_training)
        host = f" on {incident.host}" if incident.host else ""
        what = with_period(f"Incident{host}: {incident.cause}")
    need = "no action needed" if urgency is Urgency.NONE else f"action needed {urgency}"
    return _one_line(f"{status.name}: {state}, {need}. {what}")


def _one_line(text: str) -> str:
    line = " ".join(printable(text).split())
    return line if len(line) <= SUMMARY_CHARACTERS else f"{line[: SUMMARY_CHARACTERS - 3]}..."
