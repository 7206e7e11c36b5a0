"""A candidate for the leadership of a job, which stands by until it is elected.

A term (one period of leadership) begins by reading the job's keys at one revision and building a
controller from them. If a failed write or the end of the lease shows that the leadership is lost,
the candidate stands by again. `run` returns when the job has ended, whichever candidate ended it.

An unexpected error ends only the term, as if the process had been killed. The candidate reports it,
resigns, and stands again after a pause (`elastic.leader.last_resort`).

A leader cannot act without the journal. If its storage hangs, it resigns in favor of a candidate
whose storage may work, and stands again once its own answers.

If the job has already ended when a term begins, the term only completes the run's files. A job
whose journal or steps cannot be written at its end has failed, whatever its outcome was.
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Callable, Collection
from contextlib import aclosing, suppress
from pathlib import Path

import msgspec

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.base.events import DomainLabels, Finish, PodTrouble
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.takeover import JobSnapshot, read_snapshot
from everstep.elastic.leader.agent_connections import AwaitRefusal, until_connection_refused
from everstep.elastic.leader.background_writes import BackgroundWrites
from everstep.elastic.leader.election import Leadership, elected
from everstep.elastic.leader.last_resort import LastResort
from everstep.elastic.leader.notifier import Notifier, log_failure
from everstep.elastic.leader.roll_call import RollCall
from everstep.elastic.leader.save_location import SaveLocation
from everstep.elastic.leader.term import Term, is_foreign
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.job import ControllerErrorEntry
from everstep.elastic.protocol.keys import decode, error_key, position_key
from everstep.elastic.protocol.messages import Stop, StopRequested
from everstep.elastic.run_files.debug_log import DebugLog
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.lines import lines_backward
from everstep.elastic.run_files.own_errors import ErrorLog, one_line
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import GuardFailed, LeaseLost, Store, StoreRefused

MakeController = Callable[[JobSnapshot, float], Controller]
"""A function that builds a controller from the job's stored state and the current time."""
OpenRecorder = Callable[[Controller], Recorder]

AGENT_LEASE_SECONDS = HealthConfig().lease_seconds
MAX_CHARACTERS = 8000
"""The length to which an error's message and traceback are cut for the store."""
OPEN_SECONDS = 5.0
"""The time after which a new leader tests its storage, and the time allowed for that test."""

_log = logging.getLogger(__name__)


class Candidate:
    """A controller process that may be elected as the job's leader.

    `name` is unique among the candidates. If the leader dies, another can be elected after
    `lease_seconds`. `agent_refuses` is a function that waits until an agent has exited, and
    `agent_lease_seconds` the length of an agent's lease.
    `save` is where the job saves, if it does. `clock` measures deadlines. `faults` has the ids of
    the faults that may be injected, and other faults in the store are rejected. `stop` may be
    called from the event loop at any time.

    Tracebacks go to `logs`. `open_journal` opens the run's files without a controller, to record
    an error at once. Otherwise the next leader records it. The recorders must pass all that they
    record to the `notifier`.
    """

    def __init__(
        self,
        store: Store,
        job: str,
        name: str,
        lease_seconds: float,
        make_controller: MakeController,
        open_recorder: OpenRecorder,
        clock: JobClock,
        *,
        agent_refuses: AwaitRefusal = until_connection_refused,
        agent_lease_seconds: float = AGENT_LEASE_SECONDS,
        save: SaveLocation | None = None,
        faults: Collection[int] = (),
        logs: Path | None = None,
        open_journal: Callable[[], Recorder] | None = None,
        last_write_seconds: float = 0.0,
        notifier: Notifier | None = None,
    ) -> None:
        self.last_write_seconds = last_write_seconds
        """How long the job's end waits for a blocked write. It may be lowered at any time."""
        self._store = store
        self._job = job
        self._name = name
        self._lease_seconds = lease_seconds
        self._make_controller = make_controller
        self._open_recorder = open_recorder
        self._agent_refuses = agent_refuses
        self._agent_lease_seconds = agent_lease_seconds
        self._clock = clock
        self._save = save
        self._faults = faults
        self.leads = False
        """Whether this candidate leads the job, or led it until its end."""
        self._open_journal = open_journal
        self._errors = ErrorLog(logs)
        self._last_resort = LastResort(store, job, name)
        self._stop: StopRequested | None = None
        self._labels: DomainLabels | None = None
        self._troubles: dict[int, PodTrouble] = {}
        self._term: Term | None = None
        self._late_opening: asyncio.Future[Recorder] | None = None
        self._logs = logs
        self._notifier = notifier or Notifier(None, store, job, clock.now)

    def stop(self, request: StopRequested) -> None:
        """End the job now if this controller is the leader, or else as soon as it is elected."""
        self.last_write_seconds = 0.0
        self._stop = self._last_resort.request = request
        if self._term is not None:
            self._term.enqueue(self._stop)

    def note(self, event: PodTrouble | DomainLabels) -> None:
        """Pass an event to the controller's state machine, if this process is the leader."""
        if isinstance(event, DomainLabels):
            # They come only once, and perhaps while a new leader is still reading the store.
            self._labels = event
        elif self._term is None:
            self._troubles[event.node] = event
        if self._term is not None:
            self._term.enqueue(event)

    async def run(self) -> Finish:
        """Stand by or lead until the job has ended, and return how it ended."""
        while True:
            finish = None
            try:
                await self._last_resort.pause()
                if self._late_opening is not None:
                    await asyncio.gather(self._late_opening, return_exceptions=True)
                    self._late_opening = None
                finish = await self._stand()
            except (GuardFailed, LeaseLost) as error:
                _log.warning(
                    "%s has lost the leadership and is now a standby: %s", self._name, error
                )
            except StoreRefused:
                raise
            except Exception as error:
                finish = await self._after_error(error, None)
            finally:
                self.leads &= finish is not None
            if finish is not None:
                return finish

    async def _stand(self) -> Finish | None:
        """Wait to be elected, and lead. Returns None if the job continues after an error."""
        async with elected(self._store, self._job, self._name, self._lease_seconds) as leadership:
            asking = self._agent_lease_seconds, self._agent_refuses
            try:
                async with aclosing(
                    RollCall(self._store, self._job, leadership.guard, *asking)
                ) as roll:
                    return await self._lead(leadership, roll)
            except (GuardFailed, LeaseLost):
                raise
            except Exception as error:
                return await self._after_error(error, leadership)

    async def _after_error(self, error: Exception, leadership: Leadership | None) -> Finish | None:
        """Report an error. Return the job's end if nothing is left to try."""
        guard = leadership.guard if leadership else None
        if line := self._errors.add(error):
            entry = ControllerErrorEntry(
                controller=self._name,
                raised_at=self._clock.now(),
                error=line[:MAX_CHARACTERS],
                traceback="".join(traceback.format_exception(error))[-MAX_CHARACTERS:],
            )
            await self._store.put(error_key(self._job), encode_entry(entry), guard=guard)
            if not await self._record_alone(entry, leadership):
                _log.error("%s failed, and will try again: %s", self._name, line, exc_info=error)
        line = one_line(error)[:MAX_CHARACTERS].encode(errors="replace").decode()
        stop = await self._last_resort.after_error(line, guard)
        if stop is None:
            return None
        finish = Finish.of(stop)
        is_recorded = await self._record_alone(finish, leadership)
        async with self._notifier.leading(guard, log_failure):
            await self._notifier.tell_end(finish, self._is_in_a_hurry)
        if is_recorded:
            return finish
        ended = f"{stop.outcome}: {stop.reason}"
        return Finish("failed", f"{ended}; but the run's files could not be written: {line}")

    def _is_in_a_hurry(self) -> bool:
        return not self.last_write_seconds

    async def _record_alone(
        self, news: ControllerErrorEntry | Finish, leadership: Leadership | None
    ) -> bool:
        """Write to the run's files without a controller, and return whether that has worked."""
        if leadership is None or self._open_journal is None:
            return False
        # The error may be in this very code, and the caller then reports it in another way.
        with suppress(Exception):
            recorder = await self._open(self._open_journal)
            try:
                recorder.record(self._clock.now(), news)
                writes = BackgroundWrites(recorder, self._clock.now)
                if isinstance(news, Finish):
                    return await writes.conclude(leadership.claim_files) is None
                await writes.write(await leadership.claim_files())
                return not recorder.waiting
            finally:
                recorder.abandon()
        return False

    async def _open(self, open_files: Callable[[], Recorder]) -> Recorder:
        """Read the run's files in a thread. Raises LeaseLost, to resign, if the storage hangs."""
        opening = in_thread(open_files)
        probe = None
        while not opening.done() and not (await asyncio.wait([opening], timeout=OPEN_SECONDS))[0]:
            if probe is not None and not probe.done():
                self._late_opening = opening
                raise LeaseLost(f"The run directory has not answered for {OPEN_SECONDS:g} s.")
            # The journal may only be long.
            probe = in_thread(_read_last_lines, self._logs.parent) if self._logs else None
        return opening.result()

    async def _lead(self, leadership: Leadership, roll: RollCall) -> Finish:
        self.leads = True
        snapshot = await roll.read_job()
        found = [decode(self._job, key, value) for key, value in snapshot.values.items()]
        recorded = read_snapshot(
            message
            for message in found
            if message is not None and not is_foreign(message, self._faults)
        )
        controller = self._make_controller(recorded, self._clock.now())
        position = snapshot.values.get(position_key(self._job))
        written_to = int(position) if position is not None else snapshot.revision
        recorder = await self._open(lambda: self._open_recorder(controller))
        recorder.record_findings(self._clock.now())
        if error := snapshot.values.get(error_key(self._job)):
            entry = msgspec.json.decode(error, type=ControllerErrorEntry)
            if entry not in recorder.journaled:
                recorder.add_entry(self._clock.now(), entry)
        writes = BackgroundWrites(recorder, self._clock.now)
        term = Term(
            self._store,
            self._job,
            leadership,
            controller,
            recorder,
            writes,
            agents=recorded.nodes,
            begins_at=snapshot.revision,
            written_to=written_to,
            roll=roll,
            clock=self._clock,
            save=self._save,
            faults=self._faults,
            debug_log=DebugLog.open(self._logs, "controller"),
            on_settings=self._notifier.change,
        )
        self._notifier.change(controller.operating)
        try:
            async with self._notifier.leading(
                leadership.guard, lambda entry: recorder.add_entry(self._clock.now(), entry)
            ):
                stop = recorded.stop
                finish = Finish.of(stop) if stop else await self._run(term, recorded)
                completing = self._complete_files(finish, term, recorder, writes, leadership, stop)
                finish = await self._notifier.after_files(finish, completing, self._is_in_a_hurry)
                if recorder.waiting and self._notifier.has_failed:
                    await writes.write(await leadership.claim_files())
                return finish
        finally:
            recorder.abandon()

    async def _complete_files(
        self,
        finish: Finish,
        term: Term,
        recorder: Recorder,
        writes: BackgroundWrites,
        leadership: Leadership,
        earlier_stop: Stop | None,
    ) -> Finish:
        """Write the last files of a job, which an earlier leader may have ended. Return its end."""
        lacks_only_summary = False
        if earlier_stop is not None:
            if await in_thread(lambda: recorder.is_concluded):
                return finish
            lacks_only_summary = recorder.has_recorded(finish)
            await term.conclude(finish)
        if self._save is not None:
            await self._save.finish(recorder.journaled)
        problem = await writes.conclude(leadership.claim_files, lambda: self.last_write_seconds)
        if problem is None or lacks_only_summary:
            return finish
        return Finish(
            "failed",
            f"{finish.outcome}: {finish.reason}; but the files in {recorder.run_dir} could not be "
            f"written: {problem}",
        )

    async def _run(self, term: Term, recorded: JobSnapshot) -> Finish:
        if self._stop is not None:
            term.enqueue(self._stop)
        elif recorded.stop_requested is not None:
            term.enqueue(recorded.stop_requested)
        self._term = term
        if self._labels is not None:
            term.enqueue(self._labels)
        while self._troubles:
            term.enqueue(self._troubles.popitem()[1])
        try:
            return await term.run()
        finally:
            self._term = None


def _read_last_lines(run_dir: Path) -> None:
    for name in JOURNAL, STEPS:
        with suppress(OSError), (run_dir / name).open("rb") as file:
            next(lines_backward(file), None)
