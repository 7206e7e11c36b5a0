"""Runs `notify.command` for the messages that `elastic.leader.news` decides on.

A message is in the store before its command starts, and is removed once that has ended. Commands
die with their leader's term. So a successor loses none, and repeats only one that was cut off.

Commands run in threads. Those for checkpoints run one after the other, and hold back no other.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import threading
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from everstep.elastic.checkpoint.megatron_tracker import folder_of
from everstep.elastic.config.operating import of_section
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.leader.live_status import LiveStatus, read_history
from everstep.elastic.leader.news import News, Sight, for_launch, is_due
from everstep.elastic.leader.notify_command import run_command, without_place_in_job
from everstep.elastic.linux.tasks import cancel
from everstep.elastic.linux.threads import Threads, in_thread
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import FinishEntry, NotifyFailedEntry
from everstep.elastic.protocol.journal.requests import NotifyTriedEntry, UserRequestEntry
from everstep.elastic.protocol.keys import notified_key
from everstep.elastic.protocol.updates import SettingsChanged
from everstep.elastic.run_files.attention import Attention, Urgency
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.flag_record import operating_in
from everstep.elastic.run_files.job_stats import ENDED, Condition
from everstep.elastic.run_files.notified import (
    Event,
    Message,
    Notified,
    read_notified,
    write_notified,
)
from everstep.elastic.run_files.own_errors import ErrorLog, one_line
from everstep.elastic.run_files.redaction import redacted, without_quotes_of
from everstep.elastic.run_files.secret_files import revealed_command
from everstep.elastic.run_files.status import JobStatus
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.run_files.user_requests import TRIAL
from everstep.elastic.store.job_clock import HostClocks
from everstep.elastic.store.memory import MemoryStore
from everstep.elastic.store.port import Guard, GuardFailed, LeaseLost, Store
from everstep.health.formatting import counted, gist

LOOK_SECONDS = 1.0
HISTORY_SECONDS = 60.0
"""The time for which messages wait for the run's history."""
FILE_SECONDS = 3.0
"""The time for which a job that has ended waits for each read or write of its files."""
HURRY_SECONDS = 12.0
"""The wait for the last commands after a stop. Launchers give a controller 20 s after a signal."""
GRACE_SECONDS = 3.0
"""The time that it may take to start a command, and to kill it."""

Report = Callable[[NotifyFailedEntry | NotifyTriedEntry], None]

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class NotifySpec:
    """The user's command, and what its messages say about the run."""

    command: str | None = field(repr=False)
    """An update gives it as a placeholder."""
    timeout_seconds: float
    name: str
    run_dir: Path
    save: str
    steps: int | None
    secrets: frozenset[str] = field(repr=False)
    render: Callable[[JobStatus, Attention, float], str]
    """Returns the text of a status at a time."""
    arguments: Sequence[str] = field(default=(), repr=False)
    """The script's arguments, some of whose text the messages leave out."""
    resume_command: str | None = None

    def updated(self, operating: Mapping[str, Any]) -> NotifySpec:
        """Return this with the `operating` settings of updates."""
        return dataclasses.replace(self, **of_section("notify", operating))


class Notifier:
    """One controller's part in the notifications, which is none until it has a command."""

    def __init__(
        self, spec: NotifySpec | None, store: Store, job: str, now: Callable[[], float]
    ) -> None:
        self._spec = spec
        self._store = store
        self._key = notified_key(job)
        self._now = now
        self._heard = deque[JournalEntry | StepLine]()
        self._term: _Messenger | None = None
        self._lead: tuple[Guard | None, Report] | None = None

    @property
    def has_failed(self) -> bool:
        """Whether a failure has been reported in this term."""
        return self._term is not None and self._term.has_failed

    def listen(self, entry: JournalEntry | StepLine) -> None:
        """Take an entry or a step from the recorder, in any thread."""
        if self._spec is not None and (self._spec.command or self._term):
            self._heard.append(entry)

    def change(self, changed: SettingsChanged) -> None:
        """Take up the settings of an update, which may bring the job's first command."""
        if self._spec is None:
            return
        self._spec = self._spec.updated(changed.values)
        if self._term is not None:
            self._term.change(self._spec)
        else:
            self._begin(is_late=True)

    def _begin(self, *, is_late: bool) -> None:
        if self._lead is not None and self._spec is not None and self._spec.command:
            guard, report = self._lead
            self._term = _Messenger(
                self._spec, self._store, self._key, guard, self._now, self._heard, report, is_late
            )

    @asynccontextmanager
    async def leading(self, guard: Guard | None, report: Report) -> AsyncIterator[None]:
        """Send messages during the block, and `report` the commands that fail."""
        self._lead = guard, report
        self._begin(is_late=False)
        try:
            yield
        finally:
            term = self._term
            self._term = self._lead = None
            if term is not None:
                await term.close()
            self._heard.clear()

    async def after_files(
        self, finish: Finish, writing: Awaitable[Finish], is_in_a_hurry: Callable[[], bool]
    ) -> Finish:
        """Tell of the end that `writing` the last files returns, or of `finish` if that is slow."""
        if self._term is None:
            return await writing
        written = asyncio.ensure_future(writing)
        try:
            await asyncio.wait([written], timeout=FILE_SECONDS)
            await self.tell_end(written.result() if written.done() else finish, is_in_a_hurry)
            return await written
        finally:
            await cancel(written)

    async def tell_end(self, finish: Finish, is_in_a_hurry: Callable[[], bool]) -> None:
        """Send the last messages, for a limited time. Raises GuardFailed or LeaseLost."""
        if self._term is None:
            return
        self._term.end(finish, is_in_a_hurry)
        try:
            await self._term.running
        except (GuardFailed, LeaseLost):
            raise
        except Exception as error:
            # The job's outcome must not depend on its messages.
            log_failure(NotifyFailedEntry(about="the job's end", problem=one_line(error)))


async def has_told_end(store: Store, job: str) -> bool:
    """Return whether a leader has sent the message of the job's end."""
    with suppress(TimeoutError):
        value = await asyncio.wait_for(store.get(notified_key(job)), FILE_SECONDS)
        return bool(value and msgspec.json.decode(value, type=Notified).ended_at is not None)
    return False


def tell_of_failure(spec: NotifySpec | None, reason: str, began_at: float) -> None:
    """Tell that a launch from the Unix time `began_at` has failed, unless a leader has done so.

    This is for a launcher whose job has lost its controllers or its store.
    """
    if spec is not None:
        asyncio.run(_tell_alone(spec, Finish("failed", reason), began_at))


async def _tell_alone(spec: NotifySpec, finish: Finish, began_at: float) -> None:
    reading = in_thread(read_notified, spec.run_dir)
    journal = in_thread(read_brief_journal, spec.run_dir)
    both: list[asyncio.Future[Any]] = [reading, journal]
    await asyncio.wait(both, timeout=FILE_SECONDS)
    if journal.done() and not journal.exception():
        spec = spec.updated(operating_in(journal.result().entries))
    if reading.done() and (record := reading.result()) and (record.ended_at or 0.0) >= began_at:
        return
    notifier = Notifier(spec, MemoryStore(), "", HostClocks("").wall)
    async with notifier.leading(None, log_failure):
        await notifier.tell_end(finish, lambda: False)


def log_failure(entry: NotifyFailedEntry | NotifyTriedEntry) -> None:
    """Report a command's failure where there is no journal."""
    _log.warning("%s", entry)


class _Messenger:
    """The notifications of one term, which are `running` until the job's end is told.

    One that `is_late` begins with the job's first command, and tells nothing from before.
    """

    def __init__(
        self,
        spec: NotifySpec,
        store: Store,
        key: str,
        guard: Guard | None,
        now: Callable[[], float],
        heard: deque[JournalEntry | StepLine],
        report: Report,
        is_late: bool,
    ) -> None:
        self._spec = spec
        self._begins_at = now() if is_late else None
        self._revealed: dict[str, str] = {}
        self._trials: dict[str, asyncio.Future[str] | UserRequestEntry] = {}
        """Each request for a trial message by its identifier, and then its command's result."""
        self._is_repaired = False
        self.change(spec)
        self._store = store
        self._key = key
        self._guard = guard
        self._now = now
        self._heard = heard
        self._report = report
        self._errors = ErrorLog(spec.run_dir / "logs")
        self._live = LiveStatus(spec.name, spec.steps, spec.secrets, now())
        self._live.resume_command = spec.resume_command
        self._live.hide_texts(spec.arguments, f"{spec.name} {spec.run_dir} {spec.save}")
        self._history: asyncio.Future[CachedStats] | None = None
        self._stored: Notified | None = None
        self._copied: Notified | None = None
        self._copying: asyncio.Future[None] | None = None
        self._commands: dict[Message, tuple[asyncio.Future[str], float]] = {}
        """The result of each command that runs, and the time at which it has started."""
        self._is_cut_off = threading.Event()
        self._wakes = asyncio.Event()
        self._finish: Finish | None = None
        self._ended_at = 0.0
        self._is_in_a_hurry: Callable[[], bool] = lambda: False
        self.has_failed = False
        self.running = asyncio.create_task(self._run())

    def change(self, spec: NotifySpec) -> None:
        self._is_repaired |= spec.command != self._spec.command
        self._spec = spec
        if spec.command is not None:
            # The storage may fail later, which is just when the command is needed.
            Threads().submit(self._reveal, spec.command)

    def _reveal(self, given: str) -> str | None:
        """Return the command behind a placeholder. This runs in a thread."""
        if given not in self._revealed and (found := revealed_command(given, self._spec.run_dir)):
            self._revealed[given] = found
        return self._revealed.get(given)

    def end(self, finish: Finish, is_in_a_hurry: Callable[[], bool]) -> None:
        self._finish = finish
        self._ended_at = self._now()
        self._is_in_a_hurry = is_in_a_hurry
        self._wakes.set()

    async def close(self) -> None:
        self._is_cut_off.set()
        await cancel(self.running)

    async def _run(self) -> None:
        news = None
        while not (self._finish and self._is_out_of_time(self._finish)):
            # An error in here must cost neither the job nor the later messages.
            try:
                news = news or self._from_now(await self._begin())
                if await self._turn(news):
                    break
            except (GuardFailed, LeaseLost):
                raise
            except Exception as error:
                if line := self._errors.add(error):
                    self._report(NotifyFailedEntry(about="the job", problem=line))
                if self._finish:
                    return
            await self._pause()
        if news is not None and not news.record.is_closed:
            await self._conclude(news)

    async def _begin(self) -> News:
        """Continue the record of the previous leader, or else that of the previous launch."""
        if value := await self._store.get(self._key):
            self._stored = msgspec.json.decode(value, type=Notified)
            if self._stored.is_closed:
                return News(self._stored)
        run_dir = self._spec.run_dir
        began_at = self._now()
        self._history = history = in_thread(read_history, run_dir, began_at)
        earlier = in_thread(read_notified, run_dir)
        history.add_done_callback(lambda _: self._wakes.set())
        earlier.add_done_callback(lambda _: self._wakes.set())
        while not (history.done() and earlier.done()):
            if self._now() - began_at > (FILE_SECONDS if self._finish else HISTORY_SECONDS):
                break
            await self._pause()
        if self._stored is not None:
            return News(self._stored)
        return News(for_launch(earlier.result() if earlier.done() else None, self._look()))

    def _from_now(self, news: News) -> News:
        if (at := self._begins_at) is not None and not news.record.is_closed:
            news.record = replace(news.record, incidents_until=at, checkpoints_until=at, awaited=())
        return news

    async def _turn(self, news: News) -> bool:
        """Decide, record and start what is due. Return whether the last command has ended."""
        if news.record.is_closed:
            return True
        self._collect(news)
        finish = self._finish
        sight = self._look()
        self._advance_trials(sight)
        if self._is_repaired:
            self._is_repaired = False
            news.record = replace(news.record, problem="")
        if finish is not None and finish.relaunch is None:
            if sight.status.condition != finish.outcome:
                self._live.add(_entry_of(finish, self._now()))
                sight = self._look()
            news.end(sight, self._now())
        elif finish is not None or sight.status.condition in ENDED:
            news.add_checkpoints(sight, self._now())
        else:
            news.look(sight, self._now())
        for message in news.surplus(self._now()):
            problem = "it was skipped, because checkpoints come faster than the command ends"
            news.finish(message, self._fail(message, problem), self._now())
        await self._save(news.record)
        self._start_due(news.record, sight, has_ended=finish is not None)
        return finish is not None and not news.record.outbox

    def _look(self) -> Sight:
        while self._heard:
            entry = self._heard.popleft()
            self._live.add(entry)
            if isinstance(entry, UserRequestEntry) and entry.command == TRIAL:
                self._trials.setdefault(entry.subject, entry)
        if (history := self._history) is not None and history.done():
            self._history = None
            with self._errors.contained("Reading the run's history for notify.command"):
                self._live.add_history(history.result())
        return self._live.sight(self._now())

    def _advance_trials(self, sight: Sight) -> None:
        """Send trial messages past the outbox, so that they neither wait nor delay real ones."""
        now = self._now()
        for id, trial in list(self._trials.items()):
            if isinstance(trial, UserRequestEntry):
                summary = f"{self._spec.name}: trial message from {trial.user}, no action needed"
                # A pager takes only the highest urgency.
                message = Message(now, Event.TRIAL, Urgency.NOW, summary)
                self._trials[id] = in_thread(self._deliver, message, sight, now)
            elif trial.done():
                del self._trials[id]
                problem = one_line(error) if (error := trial.exception()) else trial.result()
                self._is_repaired |= not problem
                self._report(NotifyTriedEntry(request=id, problem=problem))

    def _start_due(self, record: Notified, sight: Sight, *, has_ended: bool) -> None:
        now = self._now()
        for message in record.outbox:
            is_busy = any(it.event is Event.CHECKPOINT for it in self._commands)
            if message.event is Event.CHECKPOINT and is_busy:
                continue
            if message not in self._commands and is_due(message, now, has_ended=has_ended):
                result = in_thread(self._deliver, message, sight, now)
                result.add_done_callback(lambda _: self._wakes.set())
                self._commands[message] = result, now

    def _deliver(self, message: Message, sight: Sight, now: float) -> str:
        """Run the command, and return how it has failed. This runs in a thread."""
        spec = self._spec
        if spec.command is None:
            return ""
        if (command := self._reveal(spec.command)) is None:
            return "its file in the run directory is missing; set it again with `everstep update`"
        iteration = message.iteration
        environment = without_place_in_job(os.environ) | {
            "EVERSTEP_EVENT": message.event.value,
            "EVERSTEP_URGENCY": message.urgency.value,
            "EVERSTEP_ROUTINE": "1" if message.is_routine else "",
            "EVERSTEP_SUMMARY": self._live.public(message.summary),
            "EVERSTEP_RUN": spec.name,
            "EVERSTEP_RUN_DIR": str(spec.run_dir),
            "EVERSTEP_CHECKPOINT": str(folder_of(spec.save, iteration)) if iteration else "",
            "EVERSTEP_ITERATION": str(iteration or ""),
        }
        text = self._live.public(spec.render(sight.status, sight.attention, now))
        problem = run_command(command, text, environment, spec.timeout_seconds, self._is_cut_off)
        return gist(without_quotes_of(command, redacted(problem, {*spec.secrets, command})))

    def _collect(self, news: News) -> None:
        now = self._now()
        for message, (result, began_at) in list(self._commands.items()):
            deadline = began_at + self._spec.timeout_seconds
            if result.done():
                error = result.exception()
                problem = one_line(error) if error else result.result()
            elif now > deadline + GRACE_SECONDS:
                problem = "it hangs and cannot be killed, as on storage that does not answer"
            else:
                continue
            del self._commands[message]
            line = problem and self._fail(message, problem)
            # A command that has timed out may have delivered its message.
            news.finish(message, line, now, retry=now < deadline)

    def _fail(self, message: Message, problem: str) -> str:
        """Report a problem, and return its line for the status."""
        about = f"the {message.event} event"
        if message.iteration is not None:
            about += f" with iteration {message.iteration}"
        entry = NotifyFailedEntry(about=about, problem=problem)
        self._report(entry)
        self.has_failed = True
        return str(entry)

    async def _save(self, record: Notified) -> None:
        if record != self._stored:
            await self._store.put(self._key, msgspec.json.encode(record), guard=self._guard)
            self._stored = record
        if record != self._copied and (self._copying is None or self._copying.done()):
            self._copied = record
            self._copying = in_thread(write_notified, self._spec.run_dir, record)

    def _is_out_of_time(self, finish: Finish) -> bool:
        seconds = self._spec.timeout_seconds + FILE_SECONDS + 2 * GRACE_SECONDS
        # Only a user's stop has `stopped_by`. A scheduler's signal shows in the outcome.
        is_stopped = finish.stopped_by or finish.outcome in (Condition.SAVED, Condition.INTERRUPTED)
        if is_stopped or finish.relaunch or self._is_in_a_hurry():
            seconds = min(seconds, HURRY_SECONDS)
        return self._now() - self._ended_at > seconds

    async def _conclude(self, news: News) -> None:
        """Give up the commands that are left, and keep the record for the next launch."""
        self._collect(news)
        self._is_cut_off.set()
        if results := [result for result, _ in self._commands.values()]:
            # They need a moment to clean up, before the job's processes are ended.
            await asyncio.wait(results, timeout=GRACE_SECONDS)
        if left := news.record.outbox:
            problem = (
                f"the job has ended before it finished for {counted(len(left), 'message')}. "
                "The next launch repeats those with a checkpoint"
            )
            line = self._fail(left[0], problem)
            news.record = replace(news.record, problem=line, failed_at=self._now())
        news.record = replace(news.record, is_closed=True)
        # An earlier copy may still be on its way.
        for _ in range(2):
            await self._save(news.record)
            if self._copying is not None:
                await asyncio.wait([self._copying], timeout=FILE_SECONDS / 2)

    async def _pause(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOK_SECONDS):
                await self._wakes.wait()
        self._wakes.clear()


def _entry_of(finish: Finish, at: float) -> FinishEntry:
    return FinishEntry(
        at=at, outcome=finish.outcome, reason=finish.reason, stopped_by=finish.stopped_by
    )
