"""Simulated jobs that train on while a process warms up, and then take its replica back.

Besides the invariants of jobs whose ranks stay, these hold:

- A plan that does without some GPUs for their warm-up starts no new process.
- A job that only loses workers and leaders repeats no step at a rejoin, and takes back no process
  that is still warming up.
"""

from __future__ import annotations

from dataclasses import replace

from clock import Clock
from guest_world import GuestWorld
from in_place_world import InPlaceOutageWorld, KeepingWorker, Staying
from scaling_world import ScaledWorld
from spike_world import SpikeWorld
from update_world import UpdateWorld
from world import World

from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.worker import restarts

TEST = "test_rejoin_simulation.py"
WARM_UP_SECONDS = 3.0


class RejoiningWorker(KeepingWorker):
    def _perform(self, effect):
        world = self.world
        match effect:
            case restarts.StartWarmUp(then=None):
                world.disturb_in("warm-up", self)
            case restarts.StartRank(plan) if plan.megatron.awaited:
                world.clock.check(bool(self._commands), "all wait for %s after all", self.member)
            case restarts.StartRank(plan) if plan.generation in world.rejoins:
                world.joins(self, is_warm=bool(self._commands))
                world.disturb_in("rejoin", self)
        super()._perform(effect)

    def _finish_after(self, seconds):
        """A warm-up outlasts a pause, so that faults and a hasty rejoin meet it."""
        is_spare = self._restarts.stage is restarts.Stage.WARMING and not self._warms_for
        self._leaving = object()
        delay = self.world.clock.delay(seconds) + (WARM_UP_SECONDS if is_spare else 0.0)
        self.process.after(delay, self._finish, self._leaving)


class RejoinOracle:
    """The checks that are added to a world's oracle."""

    def commands(self, leader, message, seen):
        super().commands(leader, message, seen)
        plan = self.plans[max(self.plans)] if self.plans else None
        if isinstance(message, Quiesce) and "can join" in message.cause and plan.megatron.awaited:
            self._world.rejoins.add(message.generation)

    def step_begins(self, plan, step):
        # A guest need not grow back before the GPUs for that are warm.
        if any(it._restarts.stage is restarts.Stage.WARMING for it in self._world.workers()):
            self._steps_with_all = 0
        super().step_begins(plan, step)

    def noted(self, process, note):
        super().noted(process, note)
        world = self._world
        if isinstance(note, PlanEntry):
            world.seen.update(trained_on="the job trains on" in note.reason)
            if note.generation in world.rejoins and world.is_orderly:
                self._clock.check(not (note.lost_steps or note.redone), "a rejoin repeats a step")


class LosesAWorker:
    """Adds a kill in the fourth step to a world's own faults, which then meet a smaller job."""

    _has_lost = False

    def reached(self, worker, point):
        super().reached(worker, point)
        if worker.step == 3 and point == "voted" and not self._has_lost:
            self._has_lost = True
            self._lose(worker)

    def _lose(self, worker):
        self.injector.last_fault_at = max(self.injector.last_fault_at, self.clock.now)
        self.oracle.avoidance.is_calm = False
        self.kill(worker, returns=("at once",))


class TrainingOn(Staying):
    """Lets a world train on. `rejoins` are the generations that take an awaited GPU back."""

    is_orderly = False
    more_steps = 12

    def __init__(self, seed):
        self.rejoins = set()
        super().__init__(seed)

    def new_clock(self, seed):
        return Clock(seed, test=TEST)

    def draw_shape(self):
        shape = super().draw_shape()
        return replace(shape.with_megatron(may_train_on=True), steps=shape.steps + self.more_steps)

    def new_worker(self, *args):
        return RejoiningWorker(self, *args)

    def new_oracle(self):
        return type("Oracle", (RejoinOracle, type(super().new_oracle())), {})(self)

    def joins(self, worker, *, is_warm):
        """A worker begins its rank in a rejoin."""
        self.seen.update(joined_warm=is_warm)
        self.clock.check(is_warm or not self.is_orderly, "%s joins cold", worker.member)

    def disturb_in(self, moment, worker):
        """A warm-up or a rejoin begins on this worker."""


class AnyFaultsWorld(TrainingOn, World):
    """A job with all kinds of faults."""


class WithGuestsWorld(TrainingOn, GuestWorld):
    """A job that may run guests. One whose guests keep failing must still end in time."""

    more_steps = 4


class WithUpdatesWorld(TrainingOn, UpdateWorld):
    """A job whose command is updated."""


class WithSpikesWorld(LosesAWorker, TrainingOn, SpikeWorld):
    """A job with reruns and rollbacks."""


class WithScalingWorld(TrainingOn, ScaledWorld):
    """A job that changes its size."""

    more_steps = 0


class WithOutagesWorld(LosesAWorker, InPlaceOutageWorld):
    """One start of a run that is stopped, saves and resumes."""

    def draw_shape(self):
        self._has_lost = self.is_calm
        return super().draw_shape().with_megatron(may_train_on=True)


class RejoinWorld(LosesAWorker, AnyFaultsWorld):
    """A job that loses a worker, and then another or its leader in the warm-up or the rejoin."""

    is_orderly = only_loses_gpus = True

    def __init__(self, seed):
        super().__init__(seed)
        self.injector._faults, self.script.trouble, self.script.step = [], "", 1
        self.kept_flaw, self.mishap_rate, self.warms_new_ranks = "", 0.0, False
        self._moment = ("warm-up", "rejoin")[seed % 2]
        self._victim = ("that worker", "a rank", "the leader")[seed % 3]

    def disturb_in(self, moment, worker):
        if moment == self._moment and self._has_lost:
            self._moment = None
            self.seen[moment, self._victim] += 1
            self.clock.after(self.clock.delay(0.2), self._strike, worker)

    def _strike(self, worker):
        if self._victim == "the leader":
            for leader in (each for each in self.candidates if each.term is not None):
                leader.kill()
        elif self._victim == "a rank":
            self._lose(self.staying.choice([each for each in self.workers() if each.rank]))
        else:
            self._lose(worker)


WORLDS = (
    *(RejoinWorld, AnyFaultsWorld, WithGuestsWorld, RejoinWorld, WithUpdatesWorld),
    *(WithSpikesWorld, WithScalingWorld),
)
