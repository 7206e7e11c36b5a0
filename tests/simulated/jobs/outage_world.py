"""One start of an `OutageRun`, from the look at --save until the last agent is gone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import TYPE_CHECKING
from unittest.mock import patch

from clock import Clock
from outage_faults import OutageInjector
from outage_oracle import OutageOracle
from repeated_errors import CrashingScript
from sim_agent import SimAgent
from sim_candidate import SimCandidate
from sim_process import Body, Wait
from sim_ranks import SimRank, SimWorker
from sim_save import Outage, Shard
from sim_snapshots import SimMemory
from store_port import JOB
from world import World

from everstep.elastic.agent.events import Departure
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.controller.controller import Controller
from everstep.elastic.launch.run_spec import RunSpec, make_candidate
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.journal import Listener, Recorder
from everstep.elastic.run_files.moved_dir import FollowedDir
from everstep.elastic.snapshots.held_shards import SlotId
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.launch.resuming.resume import look_at_save
from everstep.trainer.launch.resuming.start import NotResumable

if TYPE_CHECKING:
    from outage_run import OutageRun

STUCK_SECONDS = 1500.0
"""After the last fault, a job may wait ten minutes for absent snapshots, and as long for GPUs."""


class OutageWorld(World):
    """`is_calm`: nothing new goes wrong. `is_canceled`: no process is started any more."""

    grids = ((1, 1, 2, 1, 1), (1, 1, 3, 1, 1), (1, 1, 3, 1, 1), (1, 1, 4, 1, 1), (2, 1, 2, 1, 1))

    def __init__(self, run: OutageRun, *, is_calm: bool) -> None:
        self.config, self.run_dir, self.kept = run.config, run.run_dir, run.kept
        self.is_calm, self.is_canceled, self._run = is_calm, False, run
        self.rng = Random(f"{run.clock.seed} start {run.save.start}")
        self.limits = self.agent_health = run.config.health
        # Only the fault injector reports lost heartbeats.
        rare = {"heartbeat_seconds": 10.0, "heartbeat_timeout_seconds": 1e6}
        self.watch_settings = self.limits.model_copy(update=rare)
        super().__init__(run.clock.seed)
        self.save = run.save
        self.pace = self._rng.choice((2.0, 6.0, 16.0))
        """How many times longer than in the other worlds ranks take to start, compute and save."""
        self.script = CrashingScript(self)
        self.agents = {node: Node(self, node, old.devices) for node, old in self.agents.items()}
        self.candidates = [StartingCandidate(self, f"controller {name}") for name in "AB"]

    def new_clock(self, seed: int) -> Clock:
        return self._run.clock

    def draw_shape(self) -> JobShape:
        returns = self._rng.choice((None, None, 120.0))
        return replace(super().draw_shape(), steps=self._rng.randint(8, 10), return_seconds=returns)

    def draw_checkpoints(self) -> CheckpointConfig:
        return self.config.checkpoint

    def new_oracle(self) -> OutageOracle:
        return OutageOracle(self)

    def new_injector(self, *, sets_clocks: bool) -> OutageInjector:
        return OutageInjector(self)

    def new_memory(self, node: int, _: str, notify: Callable[..., None]) -> SimMemory:
        return WatchedMemory(self.agents[node], notify)

    def new_rank(self, worker: SimWorker, plan: Plan, place: Coordinate) -> SimRank:
        return PacedRank(worker, plan, place)

    def finish(self, finish: Finish, seen: int) -> None:
        self.finished, self.is_canceled = self.finished or finish, True

    def play(self) -> str:
        """Return the outcome, which is "killed" if no leader ended the job, and "lost" if no state
        is left to start from."""
        clock, agents, began_at = self.clock, self.agents.values(), self.clock.now
        hosts = (*self.candidates, *agents)
        delay = max(0.0, self.save.seconds_left(*Outage)) if self.is_calm else 0.0
        for host in hosts:
            clock.after(delay + clock.rng.random(), host.start)
        self.injector.begin()
        try:
            while not (self.is_canceled and all(agent.process.dead for agent in agents)):
                clock.play()
                if clock.now > STUCK_SECONDS + max(began_at, self.injector.last_fault_at):
                    raise clock.violation("stuck")
            return self.oracle.outcome()
        finally:
            for host in hosts:
                host.kill()
            clock.cancel_all()


class Node(SimAgent):
    """A node whose agent tells `KeptState` how it ends."""

    def start(self) -> None:
        if self.process.dead and not self.world.is_canceled:
            super().start()

    def expect_kill(self) -> None:
        self._agent.expect_kill()

    def kill(self) -> None:
        self.world.kept.destroyed(self.process)
        super().kill()

    def end_notice(self) -> None:
        """The agent is killed, as it was told."""
        self.world.clock.log("the notice of agent %d is over", self.node)
        self.world.kept.terminated(self.process)
        self._left()

    def _exits(self, departure: Departure) -> None:
        self.world.kept.exited(self.process, self.world.checkpoints.timeout_seconds)
        self.process.after(0.0, self._left)


class StartingCandidate(SimCandidate):
    """A controller that first finds the state to start from, as `everstep controller` does."""

    def start(self) -> None:
        if self.process.dead and not self.world.is_canceled:
            super().start()

    async def _run(self) -> None:
        world, unreadable = self.world, set(Outage) - {Outage.FULL}
        while (seconds := world.save.seconds_left(*unreadable)) > 0.0:
            await asyncio.sleep(seconds + 0.01)
        try:
            self._found = look_at_save(world.config, world.run_dir, new=None, seconds=0.0)
        except NotResumable as error:
            world.finish(Finish("halted", str(error)), 0)
            for agent in world.agents.values():
                world.clock.after(0.0, agent.kill)
            return
        world.clock.log("%s finds iteration %d", self.process.name, self._found.iteration)
        self.shape = self._found.shaped(world.shape)
        await super()._run()

    def _new_recorder(self, controller: Controller, listen: Listener) -> Recorder:
        """The product's own, which journals that the job was started again."""
        world = self.world
        given = JOB, self.shape, world.config.cluster, world.limits, (), world.run_dir, None, (), ""
        run = RunSpec(*given, restart=self._found.restart({}))
        with patch.object(FollowedDir, "open_file", world.disk.open):
            return make_candidate(run, None, "", listen, self.clocks.job)._open_recorder(controller)


class WatchedMemory(SimMemory):
    def add(self, slot: SlotId, world_size: int, shard: Shard) -> None:
        super().add(slot, world_size, shard)
        if slot in self.shards:
            self._world.kept.copied(self, slot, world_size, shard)


class PacedRank(SimRank):
    """A rank whose steps take seconds, and which tidies --save as a real one does."""

    def _sleep(self, mean: float) -> Wait:
        return super()._sleep(mean * self._world.pace)

    def _load(self) -> list[Shard]:
        shards, plan = super()._load(), self.plan
        abandons = plan.megatron.abandoned > plan.resume_step
        if self.number == 0 and (abandons or plan.rolls_back or not plan.megatron.holders):
            self._world.save.go_back_for(plan)
        return shards

    def _complete_checkpoint(self) -> None:
        super()._complete_checkpoint()
        self._world.kept.saved(self.plan.generation, self.state.step)

    def _finalize(self) -> Body:
        yield from super()._finalize()
        if self.number == 0:
            self._world.save.remove_snapshots_up_to(self._saved)
