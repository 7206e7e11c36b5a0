"""Simulated jobs whose ranks keep their processes, and whose spares warm up.

Besides the faults of any job, ranks fail to leave their step, and spares and new ranks fail to warm
up. In some jobs, a process that runs the script again always has a flaw. The invariants of those
jobs still hold, and so do these:

- A process runs only one command. Only a plan in place uses it again, or the one it warmed up for.
- Trouble with a kept process never ends a worker, counts as an error, or costs a committed step.
- After a failed attempt all ranks are new, and after two in a row they stay so for four recoveries,
  under any leader, unless an error that repeats in new processes explains those failures.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

from clock import Clock
from guest_world import GuestWorld
from outage_world import OutageWorld
from sim_ranks import Stopped
from update_world import CheckingWorker, UpdateWorld
from world import World

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.journal.failures import AttemptFailedEntry
from everstep.elastic.protocol.journal.recovery import InPlaceFailedEntry, RanksKeptEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    ConnectionLost,
    Fence,
    GpuDraining,
    GuestsRefused,
    Left,
    NodeProgress,
    ScriptRaised,
)
from everstep.elastic.worker import restarts
from everstep.elastic.worker.restarts import Stage

MISHAPS = ("is stuck", "crashes", "cannot stay")
"""What may happen to a process that leaves the script or warms up."""
FLAWS = ("raises", "crashes", "hangs", "never starts", "disconnects", "refuses guests", "finds NaN")
STALE = "stale state of the first run"


class KeepingWorker(CheckingWorker):
    """A worker whose process outlives its `rank`. `_commands` are those that it has run."""

    def __init__(self, *args):
        super().__init__(*args)
        self._commands = []
        self._leaving = None
        """The identity of the leaving or warm-up that is under way."""
        self._warms_for = None

    @property
    def warm_up_seconds(self):
        return 3.0 if getattr(self.world, "warms_new_ranks", False) else 0.0

    def _decide(self, event, **options):
        super()._decide(event, **options)
        if self._restarts.stage is Stage.LEAVING and self._leaving is None:
            self.rank.die()
            self._finish_after(0.3)
            self.hear(GpuDraining(is_busy=True))

    def _perform(self, effect):
        match effect:
            case restarts.StartWarmUp(command, then):
                self._warms_for = then and then.plan
                self._run(command)
                self._finish_after(1.0)
            case restarts.StartRank(plan):
                is_kept = bool(self._commands)
                may_be_kept = plan.is_in_place or plan is self._warms_for
                self.world.clock.check(may_be_kept or not is_kept, "an old process is used")
                self._run(plan.megatron.command)
                super()._perform(effect)
                if is_kept and self.world.kept_flaw and plan.is_in_place:
                    self._spoil(self.rank)
            case restarts.KillRank():
                self._leaving = None
                super()._perform(effect)
            case restarts.RestAsSpare():
                self.world.clock.check(self.rank is None, "%s rests with a rank", self.member)
            case _:
                super()._perform(effect)

    def _run(self, command):
        self._commands.append(command)
        self.world.clock.check(command == self._commands[0], "a process runs a second command")

    def _finish_after(self, seconds):
        self._leaving = object()
        self.process.after(self.world.clock.delay(seconds), self._finish, self._leaving)

    def _finish(self, leaving):
        if leaving is not self._leaving:
            return
        rng = self.world.staying
        mishap = rng.choice(MISHAPS) if rng.random() < self.world.mishap_rate else ""
        if self.rank and not self.rank.is_stuck:
            self.hear(GpuDraining(is_busy=False))
        if mishap == "is stuck" or (self.rank and self.rank.is_stuck):
            self.world.clock.log("the process of %s is stuck", self.member)
            if self._restarts.stage is Stage.WARMING and self._warms_for:
                # The other ranks wait for it, and the simulation gives a first step no extra time.
                self.world.oracle.avoidance.is_calm = False
        elif mishap == "crashes":
            self._crash()
        else:
            self.rank = self._leaving = None
            self.hear(Left(mishap))

    def _crash(self):
        ended = restarts.RankEnded("CUDA error: an illegal memory access")
        is_blamed = self._restarts.is_failure(ended)
        self.world.clock.check(not is_blamed, "%s dies with a kept process", self.member)
        if self.rank is not None:
            self.rank.die()
        self._rank_ended(ended)

    def _rank_ended(self, ended):
        self._commands, self._leaving = [], None
        super()._rank_ended(ended)

    def _spoil(self, rank):
        """Make a rank show the job's flaw before it completes a step."""
        flaw, sender = self.world.kept_flaw, (rank.plan.generation, self.member)
        self.world.oracle.avoidance.is_calm = False
        if flaw == "never starts":
            rank.task.cancel()

        def compute(step):
            self.world.clock.log("the kept process of %s %s", self.member, flaw)
            if flaw == "hangs":
                rank.get_stuck()
                yield self.process.sleep(1.0)
            elif flaw == "crashes":
                self._crash()
                raise Stopped(None)
            elif flaw == "disconnects":
                raise Stopped(ConnectionLost(*sender, STALE))
            elif flaw == "refuses guests" and rank.plan.guests:
                raise Stopped(GuestsRefused(*sender, STALE))
            elif flaw == "finds NaN":
                found = AnomalyKind.NAN, Diagnosis.PERSISTENT, Remedy.ROLLBACK, (), STALE
                raise Stopped(Anomaly(*sender, step, 0, *found, 0.0, 0.0))
            raise Stopped(ScriptRaised(*sender, step, STALE, "Traceback"))

        rank._compute = compute


class AttemptsOracle:
    """The checks that are added to a world's oracle."""

    def __init__(self, world):
        super().__init__(world)
        self._failed_by = {}
        """The newest plan that each leader knew when it journaled a failed attempt."""
        self._in_a_row = self._restarts = 0
        self._errors = set()

    def observe(self, process, change, before):
        super().observe(process, change, before)
        for note in change.value.reports if isinstance(change.value, NodeProgress) else ():
            if isinstance(note, ScriptRaised | GuestsRefused | Anomaly):
                self._clock.check(STALE not in repr(note), "a kept process's error is the job's")

    def commands(self, leader, message, seen):
        super().commands(leader, message, seen)
        if isinstance(message, Fence) and self._world.only_loses_gpus:
            raise self._clock.violation(f"{message.member} is blamed for a failed attempt")

    def noted(self, process, note):
        super().noted(process, note)
        seen = self._world.seen
        if isinstance(note, InPlaceFailedEntry):
            self._failed_by[process.name] = max(self.plans)
            seen.update(failed=1, given_up=note.recoveries > 1)
        elif isinstance(note, AttemptFailedEntry) and self._world.kept_flaw:
            is_attempt = self.plans[note.generation].is_in_place
            self._clock.check(not is_attempt, "a failed attempt counts toward a halt")
            if note.kind in self._errors:
                self._in_a_row = 0
            self._errors.add(note.kind)
        elif isinstance(note, RanksKeptEntry):
            seen.update(ranks=note.ranks, kept=note.kept_ranks, spares=note.warm_spares)

    def _check_plan(self, plan):
        super()._check_plan(plan)
        check = self._clock.check
        before = max((number for number in self.plans if number < plan.generation), default=0)
        if self._failed_by.get(self._leader) == before:
            check(not plan.is_in_place, "a failed attempt is followed by another")
            self._in_a_row += bool(self._world.kept_flaw)
            self._restarts = 0
        may_stay = self._in_a_row < 2 or self._restarts >= 4
        check(may_stay or not plan.is_in_place, "a third attempt follows two failed ones too soon")
        self._restarts += not plan.is_in_place

    def ended(self, finished, seen):
        super().ended(finished, seen)
        is_done = finished.outcome == "completed" or not self._world.only_loses_gpus
        self._clock.check(is_done, "only GPUs were lost, but %s", finished.reason)


class Staying:
    """Lets the ranks of a world stay. `seen` counts what its recoveries did."""

    only_loses_gpus = False

    def __init__(self, seed):
        self.staying = rng = Random(f"{seed} in place")
        self.kept_flaw = rng.choice(FLAWS) if rng.random() < 0.4 else ""
        self.mishap_rate = rng.choice((0.0, 0.1, 0.3))
        self.warms_new_ranks = Random(f"{seed} warm-up").random() < 0.3
        self.seen = Counter()
        super().__init__(seed)

    def new_clock(self, seed):
        return Clock(seed, test="test_in_place_simulation.py")

    def draw_shape(self):
        shape = super().draw_shape()
        return replace(shape.with_megatron(why_new_processes=""), steps=shape.steps + 4)

    def new_worker(self, *args):
        return KeepingWorker(self, *args)

    def new_oracle(self):
        return type("Oracle", (AttemptsOracle, type(super().new_oracle())), {})(self)


class InPlaceWorld(Staying, World):
    """A job with all kinds of faults."""


class InPlaceGuestWorld(Staying, GuestWorld):
    """A job that may run guests."""


class InPlaceUpdateWorld(Staying, UpdateWorld):
    """A job whose command is updated."""


class LosingWorld(InPlaceWorld):
    """A job that loses a worker every five steps, and has no other fault."""

    only_loses_gpus = True

    def __init__(self, seed):
        super().__init__(seed)
        self.injector._faults, self.script.trouble, self.script.step = [], "", 1
        self._next_loss = 1

    def reached(self, worker, point):
        if worker.step >= self._next_loss and point == "voted":
            self._next_loss, self.injector.last_fault_at = worker.step + 5, self.clock.now
            self.oracle.avoidance.is_calm = False
            self.kill(worker, returns=("at once",))


class InPlaceOutageWorld(OutageWorld):
    """One start of a run with real deadlines, through outages and terminations."""

    kept_flaw, mishap_rate = "", 0.2

    def draw_shape(self):
        self.staying = Random(f"{self.clock.seed} in place")
        return super().draw_shape().with_megatron(why_new_processes="")

    def new_worker(self, *args):
        return KeepingWorker(self, *args)


WORLDS = InPlaceWorld, InPlaceGuestWorld, InPlaceUpdateWorld, LosingWorld
