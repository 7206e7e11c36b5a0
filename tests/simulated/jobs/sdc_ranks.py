"""The ranks of one plan, which decide by the real `Reruns` and the real loss curve.

All ranks reach the same verdict, so only rank 0 is played. Stand-ins give it what Megatron, the
GPUs and the other ranks would tell it.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from contextlib import contextmanager
from functools import cache
from random import Random
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
from builders import STEP_METRICS, step_done
from msgspec.structs import replace
from sdc_numbers import Numbers, quiet_result
from sdc_scenarios import SCRIPTS, WARM_UP

from everstep.elastic.config.numerics import SpikeConfig
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.megatron_loop.adapter import hooks, repeatability
from everstep.trainer.megatron_loop.adapter.reruns.machine import Checked, Finding
from everstep.trainer.megatron_loop.base.assignment import RankContext
from everstep.trainer.megatron_loop.metrics.step_reports import StepReports
from everstep.trainer.megatron_loop.reruns import evidence, reruns
from everstep.trainer.megatron_loop.reruns.culprits import Culprits, Sender, Sign
from everstep.trainer.numerics.backoff import Rise
from everstep.trainer.numerics.culprit import FirstWrong
from everstep.trainer.numerics.loss_curve import LossCurve, Point, Reading
from everstep.trainer.numerics.rank_result import RankResult

SETTLING_STEPS = 16
"""The number of quiet steps after a spike that the loss curve gets to see one by one."""
SNAPSHOT_COST = 0.05
NORMS_COST = 0.002
"""The shares of a step that a close watch costs, for what the job would not do anyway."""


class Abandoned(Exception):
    """The ranks wait for another plan."""


class State(NamedTuple):
    """The job before `step`. `weights` is the generation that made the last update."""

    step: int
    weights: int
    curve: LossCurve
    quiet_steps: int = WARM_UP
    """The number of steps since the last spike."""


@cache
def quiet_curve():
    """Return a curve after its warm-up, or after so many steps that it has forgotten all spikes."""
    curve = LossCurve(SpikeConfig())
    rng = Random(0)
    for step in range(WARM_UP):
        curve.add(step, *quiet_result(rng))
    return curve


def _copy_of(part):
    """Copy a curve, many times as fast as `deepcopy`."""
    if isinstance(part, deque | list | dict | np.ndarray):
        return part.copy()
    if not hasattr(part, "__dict__") or type(part) is SpikeConfig:
        return part
    other = object.__new__(type(part))
    vars(other).update({name: _copy_of(value) for name, value in vars(part).items()})
    return other


@contextmanager
def stand_ins(world):
    """Replace the parts of `Reruns` that need Megatron or a GPU."""
    with (
        patch.object(hooks, "attach", lambda *_: None),
        patch.object(repeatability, "precision", lambda: "float32"),
        patch.object(reruns, "RerunMachine", lambda *_: None),
        patch.object(reruns, "Culprits", lambda assignment, *_: _Culprits(world, assignment)),
        patch.object(evidence, "LocalResults", lambda asked, *_, **__: _Local(world, asked)),
    ):
        yield


class Ranks:
    """Trains from `state`. For `Reruns`, this is also the rank's steps, watch and votes."""

    def __init__(self, world, plan, state):
        self._world = world
        self._job = job = world.job
        self.plan = plan
        self.state = state
        place, member = plan.placement[0]
        spec = SimpleNamespace(member=member, clock=SimpleNamespace(now=lambda: world.clock.now))
        assignment = RankContext(spec, world.config, plan, place)
        self.groups = assignment.replica_groups
        self._numbers = Numbers(world, plan, self.groups)
        self.faulty = next((at for at, it in plan.placement if it.device == world.faulty), None)
        self.step_seconds = job.step_seconds * max(plan.batch_split) / job.layout.microbatches
        self._microbatches = job.layout.microbatches
        if self.faulty:
            self._microbatches = plan.batch_split[list(plan.rows).index(self.faulty.replica)]
        self.run = None
        self._reading = None
        self._rejections = set()
        self._uncommitted = []
        self.votes = self
        self.step_began = 0.0
        self._reports = _Reports(assignment, world)
        self._reruns = reruns.Reruns(assignment, world, self, self, lambda _: [])

    def train(self, most):
        """Pass up to `most` uneventful steps at once, or else run one. Raises `Abandoned`."""
        step = self.state.step
        rerun = self.plan.pending_rerun
        if rerun and rerun.step >= step:
            most = min(most, rerun.step - step)
        if self.plan.megatron.known_step and step == self.plan.resume_step:
            most = 0
        ahead = [part for part in self.plan.left_out if part.stop > step]
        if self.plan.skips(step):
            self.state = self.state._replace(step=ahead[0].stop)
            return
        sound = self._world.gpu.sound_steps(step, self._microbatches) if self._may_fail else most
        count = min(most, sound, *(part.start - step for part in ahead))
        if count:
            since_snapshot = (step + count - self.plan.resume_step) % self._job.snapshot_interval
            # The snapshot before the newest one must exist too, for a rerun's control.
            later = since_snapshot or self._job.snapshot_interval
            self._pass(count - later if count > later else count)
        else:
            self._run(step)
        if self._needs_snapshot(self.state.step - 1):
            self._world.snapshot(self.state)
            while self._uncommitted:
                self._reruns.step_committed(*self._uncommitted.pop(0))

    @property
    def _may_fail(self):
        return bool(self.faulty) or self._world.oracle.counts_avoided_errors

    def _needs_snapshot(self, step):
        rerun = self.plan.pending_rerun
        return (
            (step + 1 - self.plan.resume_step) % self._job.snapshot_interval == 0
            or (rerun is not None and rerun.step - 1 <= step <= rerun.step)
            or self._world.clock.now < self.plan.megatron.watch_until
        )

    def _spend(self, seconds):
        clock = self._world.clock
        watched = min(seconds, max(0.0, self.plan.megatron.watch_until - clock.now))
        cost = SNAPSHOT_COST * (1 - 1 / self._job.snapshot_interval)
        cost += NORMS_COST * (SCRIPTS[self._job.script].has_norms == "measured")
        clock.now += seconds + cost * watched

    def _pass(self, count):
        step, _, before, quiet_steps = self.state
        if self._may_fail:
            self._world.gpu.compute(step, count * self._microbatches)
        if quiet_steps + count >= WARM_UP:
            curve = copy.copy(quiet_curve())
        else:
            curve = _copy_of(before)
            for each in range(step, step + min(count, SETTLING_STEPS - quiet_steps)):
                curve.add(each, *quiet_result(self._world.clock.rng))
        curve.backoff = before.backoff.after(Rise(1.0, 1.0), count * self.step_seconds)
        self._spend(count * self.step_seconds)
        self._reading = None
        self.state = State(step + count, self.plan.generation, curve, quiet_steps + count)

    def _run(self, step):
        clock = self._world.clock
        self.step_began = clock.now
        self._compute(step)
        if SCRIPTS[self._job.script].megatron_reruns:
            self._check_as_megatron(step)
        curve = _copy_of(self.state.curve)
        done = step_done(
            *(self.plan.generation, self.plan.placement[0].member, step, clock.now),
            step_metrics=replace(STEP_METRICS, loss=self.run.loss, grad_norm=self.run.grad_norm),
            compute_seconds=self.step_seconds,
        )
        self._reading = reading = self._reports.add_to(curve, done)
        self._reruns.step_logged(step)
        if found := self._reruns.objection_to(reading, can_repeat=True):
            # The ranks learn a step's loss only during the next one.
            clock.now += self.step_seconds
            self._reruns.carry_out(found, reading)
        self._world.oracle.trains_on(step, self.run)
        self._uncommitted.append((done, reading))
        quiet_steps = 0 if step in self._job.spikes else self.state.quiet_steps + 1
        self.state = State(step + 1, self.plan.generation, curve, quiet_steps)

    def _compute(self, step):
        world = self._world
        self._spend(self.step_seconds)
        self.run = self._numbers.of_data(step, self.state.weights)
        wrong = world.gpu.compute(step, self._microbatches) if self._may_fail else []
        if wrong and self.faulty:
            self._numbers.spoil(self.run, self.faulty, wrong)
        if wrong:
            world.oracle.gpu_fails(step)

    def _check_as_megatron(self, step):
        """Rerun a rejected step in place. Each rank compares only the check that failed first."""
        failed = {place: checks[0] for place, checks in self._failed_checks().items() if checks}
        finding = Finding.PASSED
        if failed:
            self._compute(step)
            again = self._failed_checks()
            repeated = {place: check for place, check in failed.items() if check in again[place]}
            finding = Finding.REPEATED if repeated else Finding.TRANSIENT
            failed = repeated or failed
        self._rejections = {str(self.plan.megatron_rank(place)) for place in failed}
        self._rejections |= {kind.value for kind, _ in failed.values()}
        self._reruns.step_checked(Checked(step, finding, None))

    def _failed_checks(self):
        run = self.run
        failed = {place: [] for place in run.norms}
        for place, norm in run.norms.items():
            if place.stage == self.plan.stages - 1 and math.isnan(run.losses[place.replica]):
                failed[place] += [(AnomalyKind.NAN, microbatch) for microbatch in run.nan_losses]
            if not math.isfinite(norm):
                failed[place].append((AnomalyKind(str(norm)), "gradients"))
        return failed

    # What `Reruns` calls.

    def cast(self, name, own=()):
        flags = {*own, *self._rejections} if name.startswith("rerun") else set(own)
        return SimpleNamespace(result=lambda: SimpleNamespace(flags=flags))

    def newest_reading(self):
        return self._reading

    takes_snapshots = True

    def uncommitted(self):
        for state in self._world.returnable_states():
            if state.step not in self._job.spikes and not self.plan.skips(state.step):
                run = self._numbers.of_data(state.step, state.weights)
                yield Reading(Point(state.step, run.loss, run.grad_norm))

    def commit_pending(self):
        self._world.commit()

    def complete_snapshots(self):
        """A simulated snapshot is complete at once."""

    def await_end(self):
        raise Abandoned


class _Reports(StepReports):
    def add_to(self, curve, done):
        """Update a curve and its backoff as the last rank does, and return the step's reading."""
        self._has_loss = True
        self._curve = curve
        self._judged(done, has_loss=True, is_skipped=False)
        return self._unsent.pop(done.step)


class _Local:
    """The ranks' own results of the newest run, as far as the script lets them know these."""

    def __init__(self, world, is_measured):
        self._world = world
        self._is_measured = is_measured

    def of_ranks(self, step):
        script = SCRIPTS[self._world.job.script]
        plan, run = self._world.ranks.plan, self._world.ranks.run
        known = ("always", "measured") if self._is_measured(step) else ("always",)
        results = []
        for place in sorted(run.norms, key=plan.megatron_rank):
            has_loss = script.has_losses in known and place.stage == plan.stages - 1
            loss = (run.losses[place.replica], 1.0) if has_loss else (0.0, 0.0)
            norm = run.norms[place] if script.has_norms in known else None
            results.append(RankResult(*loss, norm))
        return results


class _Culprits(Culprits):
    """The real search for the first wrong tensor, with signs that need no checksums."""

    def __init__(self, world, assignment):
        self._world = world
        self._assignment = assignment
        self._signs = []
        self._root = "checksums"
        self.recorder = SimpleNamespace(trace=[], is_random=world.job.has_dropout)

    def narrow(self, kind, seen_on):
        has_overflow = kind in (AnomalyKind.NAN, AnomalyKind.INF)
        self._signs = [it for it in self._signs_of_run() if has_overflow and it.first.number]
        return super().narrow(kind, seen_on)

    def _signs_of_run(self):
        plan, run = self._assignment.plan, self._world.ranks.run
        for group in self._assignment.replica_groups:
            ranks = [each for replica in group for each in plan.rows[replica]]
            is_reached = any(place.replica in group for place in run.first_senders)
            for place, member in ranks:
                first = FirstWrong(2, is_foreign=True) if is_reached else FirstWrong(None)
                rank = plan.megatron_rank(place)
                where = Coordinate(group[0], place.stage, rank)
                sender = Sender(str(member.device), where, len(ranks), 3)
                yield Sign(sender, FirstWrong(1) if place in run.first_senders else first, rank, 1)

    def _sender(self):
        return None

    def _gather(self, _):
        if self._world.job.hides_tensors:
            return [], "--tp-comm-overlap hides what the ranks send"
        return self._signs, ""

    def _store(self, suspects):
        devices = {str(member.device) for member in suspects}
        signs = [it for it in self._signs_of_run() if it.sender.device in devices]
        self._world.checksums = {self._world.ranks.state.step: signs}

    def _compare(self):
        self._signs = self._world.checksums.get(self._world.ranks.state.step, [])

    def _clear(self):
        self._world.checksums = {}
