"""A candidate for the leadership of a job, which stands by until it is elected.

A term (one period of leadership) begins by reading the job's keys at one revision and building a
controller from them. If a failed write or the end of the lease shows that the leadership is lost,
the candidate stands by again. `run` returns when the job has ended, whichever candidate ended it.

If the job has already ended when a term begins, the term only completes the run's files. A job
whose files cannot be written at its end has failed, whatever its outcome was.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.events import DomainLabels, Finish, PodTrouble
from everstep.elastic.controller.takeover import JobSnapshot, read_snapshot
from everstep.elastic.leader.agent_connections import until_connection_refused
from everstep.elastic.leader.background_writes import BackgroundWrites
from everstep.elastic.leader.checkpoint_location import FolderLocation, SaveLocation
from everstep.elastic.leader.election import Leadership, elected
from everstep.elastic.leader.term import AwaitRefusal, Term, is_foreign
from everstep.elastic.protocol.keys import decode, job_prefix, position_key
from everstep.elastic.protocol.messages import StopRequested
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import GuardFailed, LeaseLost, Store

MakeController = Callable[[JobSnapshot, float], Controller]
"""A function that builds a controller from the job's stored state and the current time."""
OpenRecorder = Callable[[Controller], Recorder]

RETRY_SECONDS = 5.0
"""The pause after failing to read the run's files, in which another candidate may take over."""

_log = logging.getLogger(__name__)


class Candidate:
    """A controller process that may be elected as the job's leader.

    `name` is unique among the candidates. If the leader dies, another can be elected after
    `lease_seconds`. `agent_refuses` is a function that waits until an agent has exited.
    A job saves to `checkpoints` on everstep's loop, and to `save` on Megatron's. `clock` measures
    deadlines. `faults` has the ids of the faults that may be injected, and other faults in the
    store are rejected. `stop` may be called from the event loop at any time.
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
        checkpoints: FolderLocation | None = None,
        save: SaveLocation | None = None,
        faults: Collection[int] = (),
    ) -> None:
        self._store = store
        self._job = job
        self._name = name
        self._lease_seconds = lease_seconds
        self._make_controller = make_controller
        self._open_recorder = open_recorder
        self._agent_refuses = agent_refuses
        self._clock = clock
        self._checkpoints = checkpoints
        self._save = save
        self._faults = faults
        self.leads = False
        """Whether this candidate leads the job, or led it until its end."""
        self._stop: StopRequested | None = None
        self._labels: DomainLabels | None = None
        self._troubles: dict[int, PodTrouble] = {}
        self._term: Term | None = None

    def stop(self, request: StopRequested) -> None:
        """End the job now if this controller is the leader, or else as soon as it is elected."""
        self._stop = request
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
            try:
                async with elected(
                    self._store, self._job, self._name, self._lease_seconds
                ) as leadership:
                    return await self._lead(leadership)
            except asyncio.CancelledError:
                self.leads = False
                raise
            except StorageUnreadable as error:
                self.leads = False
                if self._stop is not None:
                    return Finish("failed", f"{self._stop.reason}, and {error}")
                _log.warning("%s cannot lead yet, and will try again: %s", self._name, error)
                await asyncio.sleep(RETRY_SECONDS)
            except (GuardFailed, LeaseLost) as error:
                self.leads = False
                _log.warning(
                    "%s has lost the leadership and is now a standby: %s", self._name, error
                )

    async def _lead(self, leadership: Leadership) -> Finish:
        self.leads = True
        snapshot = await self._store.get_prefix(job_prefix(self._job))
        found = [decode(self._job, key, value) for key, value in snapshot.values.items()]
        recorded = read_snapshot(
            message
            for message in found
            if message is not None and not is_foreign(message, self._faults)
        )
        controller = self._make_controller(recorded, self._clock.now())
        position = snapshot.values.get(position_key(self._job))
        written_to = int(position) if position is not None else snapshot.revision
        recorder = self._open_recorder(controller)
        recorder.record_findings(self._clock.now())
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
            agent_refuses=self._agent_refuses,
            clock=self._clock,
            checkpoints=self._checkpoints,
            save=self._save,
            faults=self._faults,
        )
        try:
            if recorded.stop is None:
                finish = await self._run(term, recorded)
            else:
                finish = Finish(recorded.stop.outcome, recorded.stop.reason)
                if recorder.is_concluded:
                    return finish
                await term.conclude(finish)
            if self._save is not None:
                await self._save.finish(recorder.journaled)
            problem = await writes.conclude()
        finally:
            recorder.abandon()
        if problem is None:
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
