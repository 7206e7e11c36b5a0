"""Simulated jobs whose data has a stretch of bad batches.

The real table of verdicts and the real policy have the ranks ask for a skip, or train on and ask
for a rollback. In most jobs Megatron rejects the first bad step, which the real diagnosis then
reruns on the same and on other GPUs. In some, a user asks for a rollback too. The faults and
invariants are those of a job that recovers in place, and these hold as well:

- No rank loads a state with a step that a rollback has abandoned or that the job skips.
- A skip is never forgotten, and the journal has it, so the run can be reproduced.
- A rerun ends with its step, and is never a failed recovery in place.
- No leader exceeds rerun.max_rollbacks, or serves a request again.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from clock import Clock
from in_place_world import Staying
from oracle import Oracle
from sim_process import Process, Task
from sim_ranks import SimRank, Stopped
from store_port import JOB
from world import World

from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.journal.recovery import InPlaceFailedEntry
from everstep.elastic.protocol.journal.requests import RollbackRefusedEntry
from everstep.elastic.protocol.journal.training import RollbackEntry, StepsCorruptEntry
from everstep.elastic.protocol.keys import key_of
from everstep.elastic.protocol.messages import Anomaly, RollbackRequested
from everstep.elastic.snapshots.commits import Commits
from everstep.ntp.layout.ranges import Range
from everstep.trainer.features.numerics.diagnosis import RerunVerdict, Run, diagnose
from everstep.trainer.features.numerics.judging.loss_curve import Point, Reading
from everstep.trainer.features.numerics.judging.verdict import Evidence, Replay, Verdict, verdict_on
from everstep.trainer.features.numerics.policy import Policy
from everstep.trainer.features.numerics.rerun_hooks.machine import Finding

PATIENCE = 2
IN_RERUN = "the loss was high in the rerun too"


def steps_in(ranges):
    return {step for part in ranges for step in range(part.start, part.stop)}


class SpikingRank(SimRank):
    """A rank whose state remembers its steps."""

    def __init__(self, worker, plan, place):
        super().__init__(worker, plan, place)
        self._commits = Commits(worker.world.older_every, plan.resume_step)

    def _training_begins(self):
        self._world.oracle.trains_on(self.state, self.plan)
        yield from ()

    def _step(self, step):
        trained = self.state.trained
        if step in self._world.bad_steps and (found := self._diagnosis(step)):
            yield from self._commit_what_was_taken()
            self._world.oracle.avoidance.is_calm = False
            self._world.injector.last_fault_at = max(
                self._world.injector.last_fault_at, self._clock.now
            )
            raise Stopped(found if self._speaks_for_all else None)
        yield from super()._step(step)
        self.state = replace(self.state, trained=(*trained, (self.plan.generation, step)))

    def _diagnosis(self, step):
        """The report on a bad step, or None if the ranks train on it."""
        plan, world, now = self.plan, self._world, self._worker.clocks.now()
        spike = [each for _, each in self.state.trained if each in world.bad_steps] + [step]
        rerun = plan.pending_rerun
        rerun = rerun if rerun and rerun.step == step else None
        policy = Policy(world.reruns, PATIENCE)
        if step == world.bad_steps.start and world.is_rejected:
            found = policy.applied_to(diagnose(self._rejected(), rerun), step, may_apply=False)
        else:
            reading = Reading(Point(step, 9.0, 1.0), AnomalyKind.SPIKE, in_a_row=len(spike))
            found = policy.at_first_sight(reading, can_repeat=True, replayed=_replayed())
        if found is None:
            return None
        found = found._replace(reason=IN_RERUN if rerun else "the loss was high")
        which = plan.generation, self.member, step, 0, AnomalyKind.SPIKE
        return Anomaly(*which, *found, now, now, spike[0], has_stopped=True)

    def _rejected(self):
        replicas = [tuple(member for _, member in row) for row in self.plan.rows.values()]
        return Run(AnomalyKind.SPIKE, replicas, None, Finding.REPEATED, replicas[-1][-1:])


def _replayed():
    """Return what a replay finds that has the spike again."""
    verdict = verdict_on(Evidence(9.0, (Replay(9.0, from_first=0.0, from_previous=0.0),)))
    assert verdict is Verdict.DATA
    return RerunVerdict(Diagnosis.CORRECT, Remedy.CONTINUE, (), verdict.value)


class SpikeOracle(Oracle):
    def __init__(self, world):
        super().__init__(world)
        self._planned = set()
        """The decisions that a plan has carried out."""
        self._skipped, self._journaled_skips = set(), set()

    def trains_on(self, state, plan):
        steps = [step for _, step in state.trained]
        expected = [step for step in range(plan.resume_step) if not plan.skips(step)]
        self._clock.check(steps == expected, "a state with the steps %s is loaded", steps)
        for entry in (it for it in self._planned if it.generation < plan.generation):
            kept = [s for g, s in state.trained if g <= entry.generation and s >= entry.resume_step]
            self._clock.check(not kept, "the abandoned steps %s are loaded", kept)

    def noted(self, process, note):
        super().noted(process, note)
        match note:
            case RollbackEntry():
                self._journaled_skips |= steps_in(note.skipped)
            case StepsCorruptEntry() if note.generation == max(self.plans):
                self.rule_out(note.step)
            case RollbackRefusedEntry():
                self._world.seen["refused"] += 1
            case InPlaceFailedEntry():
                self._clock.check(IN_RERUN not in note.reason, "a rerun counts as a failed attempt")

    def _check_plan(self, plan):
        check, world, skipped = self._clock.check, self._world, steps_in(plan.left_out)
        for entry in set(plan.megatron.rollbacks) - self._planned:
            self._planned.add(entry)
            self._skipped |= steps_in(entry.skipped)
            self.rule_out(entry.resume_step)
            source = "from memory" if plan.megatron.holders else "from disk"
            kind = "skip" if entry.resume_step == entry.step else source
            world.seen["request" if entry.request else kind] += 1
        super()._check_plan(plan)
        check(skipped == self._skipped, "the plan skips %s instead of %s", skipped, self._skipped)
        rerun = plan.pending_rerun
        check(rerun is None or rerun.step not in skipped, "a skipped step is to be rerun")
        check(sum(bool(it.request) for it in self._planned) <= 1, "a request is served twice")
        rollbacks = sum(not (it.request or it.only_skips) for it in self._planned)
        check(rollbacks <= world.reruns.max_rollbacks, "the job rolls back %d times", rollbacks)

    def _may_halt(self, reason):
        if "rerun.max_rollbacks" not in reason:
            return super()._may_halt(reason)
        self._world.seen["halt"] += 1
        return len(self._planned) >= self._world.reruns.max_rollbacks

    def expected_steps(self):
        return [step for step in super().expected_steps() if step not in self._skipped]

    def ended(self, finished, seen):
        super().ended(finished, seen)
        self._clock.check(self._skipped <= self._journaled_skips, "the journal lacks a skip")


class _BadDataWorld(World):
    def __init__(self, seed):
        super().__init__(seed)
        rng, steps = Random(f"{seed} spikes"), self.shape.steps
        self.script.trouble = self.kept_flaw = ""
        self.reruns = RerunConfig(
            on_correct_result=rng.choice(("skip_batch", "rollback", "rollback")),
            rollback_steps=rng.choice((1, 1, 3)),
            max_rollbacks=rng.choice((1, 3)),
        )
        first = rng.randrange(2, steps - 5)
        self.bad_steps = range(first, first + rng.randint(2, 4))
        self.older_every = rng.choice((0, 2, 3))
        self._asks_at = rng.randrange(2, 2 * steps)
        skip = rng.randrange(steps - 2)
        skips = rng.choice(((), (Range(skip, skip + 2),)))
        self.is_rejected = seed % 3 > 0
        self._request = RollbackRequested("r", rng.randrange(self._asks_at), skips)

    def new_rank(self, worker, plan, place):
        return SpikingRank(worker, plan, place)

    def new_oracle(self):
        return SpikeOracle(self)

    def reached(self, worker, point):
        super().reached(worker, point)
        if self._request is not None and worker.step >= self._asks_at:
            request, self._request = self._request, None
            Task(user := Process(self.clock, "user"), self._ask(user, request)).start()

    def _ask(self, user, request):
        self.injector.last_fault_at = max(self.injector.last_fault_at, self.clock.now)
        yield self.store.put(user, key_of(JOB, request), request)


class SpikeWorld(Staying, _BadDataWorld):
    """A job with bad data and all kinds of faults."""

    def new_clock(self, seed):
        return Clock(seed, test="test_spike_simulation.py")
