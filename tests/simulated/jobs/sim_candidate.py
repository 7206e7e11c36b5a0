"""A simulated host for controllers: processes in which `elastic.leader.candidate` runs.

The candidate, its terms, its controllers and the writing of the run's files are the product's, on
virtual time and over the simulated store. Here are the processes that it runs in, the connections
to agents, and an observer between each controller and its term, for the oracle.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Mapping
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from clock import Clock
from msgspec import structs
from sim_clocks import SimClocks
from sim_loop import SimLoop
from sim_process import Process
from store_port import JOB, StorePort

from everstep.elastic.checkpoint.retries import StorageUnreadable
from everstep.elastic.controller.base.events import (
    AgentGone,
    Effect,
    Event,
    NodeLost,
    Send,
)
from everstep.elastic.controller.controller import Controller
from everstep.elastic.controller.takeover import JobSnapshot
from everstep.elastic.leader.agent_connections import Contact
from everstep.elastic.leader.candidate import Candidate
from everstep.elastic.leader.term import Term
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry, QuarantinedEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, QuiesceEntry
from everstep.elastic.protocol.messages import Adopt, Failed, WholePlan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.run_files.journal import Listener, Recorder

if TYPE_CHECKING:
    from world import World


class SimCandidate:
    """One host for controllers; each time it is started there is a new process on it.

    `known` is the revision up to which the last controller here knew the store.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.shape = world.shape
        self.known = 0
        self.raises_until = 0.0
        """The time until which its controllers raise now and then."""
        self.clocks = SimClocks(world.clock, name)
        self.process = Process(world.clock, name)
        self.process.dead = True
        self._starts = 0
        self._candidate: Candidate | None = None

    def start(self) -> None:
        """A process stands by, where there is none."""
        assert self.process.dead, self.process.name
        self._starts += 1
        clock = self.world.clock
        self.process = process = Process(clock, f"{self.name}.{self._starts}")
        self._candidate = None
        self._loop = SimLoop(clock, self.clocks, process, self._run(), self.world.disk)

    def kill(self) -> None:
        """The process dies, if there is one."""
        if not self.process.dead:
            self.process.dead = True
            self.world.store.falter(self.process)
            self._loop.close()

    @property
    def term(self) -> Term | None:
        """The term that is under way; None while the process stands by, or where there is none."""
        return None if self.process.dead or self._candidate is None else self._candidate._term

    async def _run(self) -> None:
        store = StorePort(self.world.store, self.process)
        self._candidate = _Strict(
            self.world.clock,
            store,
            JOB,
            self.process.name,
            self.world.limits.leader_lease_seconds,
            self._make_controller,
            self._open_recorder,
            await self.clocks.join(store, JOB),
            agent_refuses=self._agent_refuses,
            agent_lease_seconds=self.world.agent_health.lease_seconds,
            save=self.world.save,
            open_journal=lambda: self._open_recorder(SimpleNamespace(plans={})),
        )
        self.world.finish(await self._candidate.run(), self.known)

    def _make_controller(self, recorded: JobSnapshot, now: float) -> Controller:
        world = self.world
        world.clock.log("%s leads from generation %d on", self.process.name, recorded.generation)
        self.known = 0
        world.oracle.avoidance.leads(self.process.name)
        return _Observed(self, recorded, now)

    def _open_recorder(self, controller: Controller) -> Recorder:
        world, process = self.world, self.process

        def listen(entry: JournalEntry | Mapping[str, Any]) -> None:
            if not isinstance(entry, JournalEntry):
                world.clock.log("%s: step %s", process.name, entry)
                world.oracle.step_written(entry["step"], entry["generation"], entry["seconds"])
                return
            world.clock.log("%s: %s %s", process.name, entry.event, entry)
            if isinstance(entry, QuarantinedEntry):
                ahead = self.clocks.now() - world.clock.now
                entry = structs.replace(entry, release_at=entry.release_at - ahead)
            world.oracle.noted(process, entry)

        recorder = self._new_recorder(controller, listen)
        for kind in FailureEntry, QuiesceEntry, PlanEntry:
            world.oracle.finds(recorder.journaled.of(kind))
        return recorder

    def _new_recorder(self, controller: Controller, listen: Listener) -> Recorder:
        world = self.world
        return Recorder(world.run_dir, JOB, controller.plans, listen, open_file=world.disk.open)

    async def _agent_refuses(self, address: str, contact: Contact) -> None:
        """Keep asking an agent, and notice its end some time later, unless a cut is between."""
        world, process, gone = self.world, self.process, asyncio.Event()
        node, life = world.agent_at(address)

        def close() -> None:
            if not world.network.is_isolated(node):
                process.after(world.clock.delay(), gone.set)

        def ask() -> None:
            contact.record_question()
            listen()

        def listen() -> None:
            nonlocal timer
            if world.agents[node].serves(life) and not world.network.is_isolated(node):
                contact.record_answer()
                timer = loop.call_later(contact.pause_seconds, ask)
            else:
                timer = loop.call_later(contact.pause_seconds / 3, listen)

        loop = asyncio.get_running_loop()
        timer = loop.call_soon(ask)
        world.agents[node].when_gone(life, close)
        try:
            await gone.wait()
        finally:
            timer.cancel()
        contact.record_failure()


class PlantedError(RuntimeError):
    """A bug in the controller that the job must survive."""


class _Strict(Candidate):
    """A candidate whose real bugs end the run, although the product would survive them."""

    def __init__(self, clock: Clock, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._sim_clock = clock

    async def _after_error(self, error: Exception, *args: Any) -> Any:
        if not isinstance(error, PlantedError | StorageUnreadable):
            self._sim_clock.log("%s", "".join(traceback.format_exception(error))[-3000:])
            self._sim_clock.fail(error)
        return await super()._after_error(error, *args)


class _Observed(Controller):
    """A controller of `host`; the oracle sees what it decides, the fault injector its phases."""

    def __init__(self, host: SimCandidate, recorded: JobSnapshot, now: float) -> None:
        world = host.world
        settings = world.limits, now, recorded, world.checkpoints, world.reruns
        super().__init__(host.shape, world.devices, *settings)
        self._host = host
        self._process = host.process

    def begin(self, *args: Any) -> list[Effect]:
        effects = super().begin(*args)
        self._host.world.entered(self.phase)
        return self._observed(effects)

    def handle(self, event: Event, now: float) -> list[Effect]:
        clock, generation, phase = self._host.world.clock, self.generation, self.phase
        if isinstance(event, Failed | NodeLost | AgentGone):
            clock.log("%s learns of %s", self._process.name, event)
        effects = super().handle(event, now)
        if clock.now < self._host.raises_until and clock.rng.random() < (0.5 if effects else 0.1):
            # The controller has changed its state, but nothing is done about it.
            raise PlantedError(f"it cannot handle {type(event).__name__}")
        clock.check(self.generation >= generation, "the generation went back")
        if self.phase is not phase:
            self._host.world.entered(self.phase)
        return self._observed(effects)

    def _observed(self, effects: list[Effect]) -> list[Effect]:
        term, oracle = self._host.term, self._host.world.oracle
        assert term is not None
        self._host.known = term.known
        if max(self.plans, default=0) == max(oracle.plans, default=0):
            oracle.counts(self._process, self._job.commits.steps)
        for effect in effects:
            match effect:
                case Send(Adopt() | PlanChange()):
                    assert self.plan is not None
                    oracle.planned(self._process, self.plan, term.known)
                case Send(WholePlan()):
                    continue
                case Send(message):
                    oracle.commands(self._process, message, term.known)
        return effects
