"""The ranks of one plan, which decide by the real `Replays`, `Reruns`, `Proofs` and loss curve.

All ranks reach the same verdict, so only rank 0 is played, and it gets the readings of all.
Stand-ins give it what Megatron, the GPUs and the other ranks would tell it.
"""

from __future__ import annotations

import math
from collections import deque
from contextlib import contextmanager, nullcontext
from functools import cache
from itertools import islice
from random import Random
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
from builders import STEP_METRICS, step_done
from msgspec.structs import replace
from sdc_numbers import LOSS, Numbers, quiet_result
from sdc_scenarios import SCRIPTS, WARM_UP

from everstep.elastic.config.numerics import SpikeConfig
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.proofs import Proof, ProofKind
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.numerics import evidence, reruns
from everstep.trainer.features.numerics.culprits import Culprits, Sender, Sign
from everstep.trainer.features.numerics.guard import NumericsGuard
from everstep.trainer.features.numerics.judging.culprit import FirstWrong
from everstep.trainer.features.numerics.judging.levels import INTERVAL
from everstep.trainer.features.numerics.judging.loss_curve import LossCurve
from everstep.trainer.features.numerics.judging.rank_result import RankResult
from everstep.trainer.features.numerics.judging.trigger import HUGE_RISE
from everstep.trainer.features.numerics.loss_watch import LossWatch
from everstep.trainer.features.numerics.named_ranks import NamedRanks
from everstep.trainer.features.numerics.proofs import Proofs
from everstep.trainer.features.numerics.replay.step import Run
from everstep.trainer.features.numerics.replays import Replays
from everstep.trainer.features.numerics.rerun_hooks.machine import Checked, Finding
from everstep.trainer.hooks import hooks

SETTLING_STEPS = 16
"""The number of quiet steps after a spike that the loss curve gets to see one by one."""
REPLAY_COST = 1.1
"""The time of a replay with all products checked, in steps."""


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
        patch.object(reruns, "RerunMachine", lambda *_: None),
        patch.object(reruns, "Culprits", lambda assignment, *_: _Culprits(world, assignment)),
        patch.object(evidence, "LocalResults", lambda asked, *_, **__: _Local(world, asked)),
    ):
        yield


class Ranks:
    """Trains from `state`. For the real parts, this is also the rank's steps, watch and votes."""

    def __init__(self, world, plan, state):
        self._world = world
        self._job = job = world.job
        self._script = SCRIPTS[job.script]
        self.plan = plan
        self.state = state
        assignment = self._assignment(*plan.placement[0])
        self.groups = assignment.replica_groups
        self._numbers = Numbers(world, plan, self.groups)
        self.faulty = next((at for at, it in plan.placement if it.device == world.faulty), None)
        self.step_seconds = job.step_seconds * max(plan.batch_split) / job.layout.microbatches
        self._erring = [
            _Erring(gpu, self._assignment(place, member), world)
            for place, member in plan.placement
            if (gpu := world.errors_of(place, member.device))
        ]
        self.run = None
        self._reading = None
        self._flags_of_others = set()
        self._uncommitted = []
        self.votes = self
        self.step_began = 0.0
        self._losses = _Losses(assignment)
        self._reruns = reruns.Reruns(assignment, world, self, self, lambda _: [])
        self._rerun = plan.pending_rerun
        self._replays = Replays(assignment, self, self, self, self._reruns, self.newest_reading)

    def _assignment(self, place, member):
        world = self._world
        spec = SimpleNamespace(member=member, clock=SimpleNamespace(now=lambda: world.clock.now))
        return RankContext(spec, world.config, self.plan, place)

    def receive(self, order):
        for each in self._erring:
            each.proofs.receive(order)

    def train(self, most):
        """Pass up to `most` uneventful steps at once, or else run one. Raises `Abandoned`."""
        step = self.state.step
        rerun = self.plan.pending_rerun
        if rerun and rerun.step >= step:
            most = min(most, rerun.step - step)
        ahead = [part for part in self.plan.left_out if part.stop > step]
        if self.plan.skips(step):
            self.state = self.state._replace(step=ahead[0].stop)
            return
        sound = (it.gpu.sound_steps(step, it.microbatches) for it in self._noticed())
        if count := min([most, *sound, *(part.start - step for part in ahead)]):
            since_snapshot = (step + count - self.plan.resume_step) % self._job.snapshot_interval
            # The snapshot before the newest one must exist too, since commits are late.
            later = since_snapshot or self._job.snapshot_interval
            self._pass(count - later if count > later else count)
        else:
            self._run(step)
        is_due = (self.state.step - self.plan.resume_step) % self._job.snapshot_interval == 0
        if is_due or self._needs_snapshot(self.state.step - 1):
            self._world.snapshot(self.state)
            while self._uncommitted:
                done, reading = self._uncommitted.pop(0)
                self._reruns.step_committed(done, reading)
                self._world.oracle.commits(done.step)

    _needs_snapshot = NumericsGuard.needs_snapshot

    def _noticed(self):
        """Return the GPUs whose errors have any effect."""
        return [it for it in self._erring if it.place == self.faulty or it.proofs.share]

    def _pass(self, count):
        step, _, before, quiet_steps = self.state
        for each in self._noticed():
            each.gpu.compute(step, count * each.microbatches)
        if quiet_steps + count >= WARM_UP:
            curve = quiet_curve()
        else:
            curve = _copy_of(before)
            for each in range(step, step + min(count, SETTLING_STEPS - quiet_steps)):
                curve.add(each, *quiet_result(self._world.clock.rng))
        self._world.clock.now += count * self.step_seconds
        self._world.oracle.passes(count)
        self._reading = None
        self.state = State(step + count, self.plan.generation, curve, quiet_steps + count)

    def _run(self, step):
        clock = self._world.clock
        self.step_began = clock.now
        self.run = self.compute()
        if self._is_taped(step):
            taped = _Step(self._world, self)
            if self._replays.fires(step, taped.first.rise, has_own_code=taped.has_own_code):
                self._replays.step_rose(taped)
        if self._script.megatron_reruns:
            self._check_as_megatron(step)
        curve = _copy_of(self.state.curve)
        done = step_done(
            *(self.plan.generation, self.plan.placement[0].member, step, clock.now),
            step_metrics=replace(STEP_METRICS, loss=self.run.loss, grad_norm=self.run.grad_norm),
            compute_seconds=self.step_seconds,
        )
        self._reading = reading = self._losses.add_to(curve, done)
        self._reruns.step_logged(step)
        if found := self._reruns.objection_to(reading):
            # The ranks learn a step's loss only during the next one.
            clock.now += self.step_seconds
            self._reruns.carry_out(found, reading)
        # The next step sees this reading, even if it is passed at once.
        self._replays.may_wait(step + 1)
        self._world.oracle.trains_on(step, self.run)
        self._uncommitted.append((done, reading))
        quiet_steps = 0 if step in self._job.spikes or reading.kind else self.state.quiet_steps + 1
        self.state = State(step + 1, self.plan.generation, curve, quiet_steps)

    def _is_taped(self, step):
        tape = self._script.has_tape
        if tape == "never" or step == self.plan.resume_step:
            return False
        return tape != "if asked" or self._replays.may_wait(step)

    def compute(self, *, is_replay=False, has_untracked_state=False):
        """Run the passes of the present step, and check a share of its products or all."""
        step, weights, *_ = self.state
        self._world.clock.now += self.step_seconds * (REPLAY_COST if is_replay else 1)
        run = self._numbers.of_data(step, weights, has_untracked_state=has_untracked_state)
        for each in self._noticed():
            wrong = each.gpu.compute(step, each.microbatches)
            if wrong and each.place == self.faulty:
                self._numbers.spoil(run, self.faulty, wrong)
                self._world.oracle.gpu_fails(step)
            proofs = each.check(step, len(wrong), checks_all=is_replay)
            if is_replay:
                self._flags_of_others |= {f"proof {each.rank} {it}" for it in range(proofs)}
        return run

    def _check_as_megatron(self, step):
        """Rerun a rejected step in place. Each rank compares only the check that failed first."""
        failed = {place: checks[0] for place, checks in self._failed_checks().items() if checks}
        finding = Finding.PASSED
        if failed:
            self.run = self.compute()
            again = self._failed_checks()
            repeated = {place: check for place, check in failed.items() if check in again[place]}
            finding = Finding.REPEATED if repeated else Finding.TRANSIENT
            failed = repeated or failed
        for place, (kind, _) in failed.items():
            self._flags_of_others.update(NamedRanks.ballot(self.plan.megatron_rank(place), kind))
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

    # What `Replays` and `Reruns` call.

    def cast(self, name, own=()):
        flags, self._flags_of_others = {*own, *self._flags_of_others}, set()
        return SimpleNamespace(result=lambda: SimpleNamespace(flags=flags))

    def newest_reading(self):
        return self._reading

    takes_snapshots = True
    replaying = all_checked = staticmethod(nullcontext)

    def wait_for_proofs(self):
        """The next vote brings those of all ranks."""
        return []

    def commit_pending(self):
        self._world.commit()

    def complete_snapshots(self):
        """A simulated snapshot is complete at once."""

    def await_end(self):
        raise Abandoned


class _Erring:
    """A rank whose `gpu` fails the check of some products."""

    def __init__(self, gpu, assignment, world):
        self._rng = world.clock.rng
        self.gpu = gpu
        self.place = assignment.place
        self.rank = assignment.rank
        plan = assignment.plan
        self.microbatches = plan.batch_split[list(plan.rows).index(self.place.replica)]
        link = SimpleNamespace(send=world.send_proofs)
        self.proofs = Proofs(assignment, link, SimpleNamespace(has_come=False))

    def check(self, step, wrong_microbatches, *, checks_all):
        """Report the wrong products that are checked, and return their number, up to two."""
        if not self.proofs.share:
            return 0
        share = 1.0 if checks_all else self.proofs.share
        wrong = range(wrong_microbatches * self.gpu.fault.products)
        found = [*islice((it for it in wrong if self._rng.random() < share), 2)]
        for _ in found:
            self.proofs.report(Proof(ProofKind.PRODUCT, step, "a product", 2.0, 1.0))
        return len(found)


class _Step:
    """The recorded step that `ranks` have just run."""

    def __init__(self, world, ranks):
        job = world.job
        self._world = world
        self._ranks = ranks
        self._has_untracked_state = job.has_own_code and job.hidden_state in ("seeded", "unseeded")
        self._wrong_replays = 0
        self.number = ranks.state.step
        self.first = self._measured(ranks.run)
        self.has_own_code = job.has_own_code
        is_in_vain = SCRIPTS[job.script].has_tape == "in vain"
        self.why_impossible = "the script has an obstacle" if is_in_vain else ""

    def _measured(self, run):
        level = len(run.losses) ** 0.5
        readings = (
            *(it / LOSS for it in run.losses.values()),
            *(it / level for it in run.norms.values()),
        )
        known = self.number - self._ranks.plan.resume_step - 1
        has_levels = known >= INTERVAL or (known > 0 and max(readings) >= HUGE_RISE)
        rise = max(readings) * has_levels if math.isfinite(sum(readings)) else math.inf
        return Run(readings, rise, self._has_untracked_state)

    def replay(self):
        run = self._ranks.compute(is_replay=True, has_untracked_state=self._has_untracked_state)
        self._wrong_replays += run.is_wrong
        self._ranks.run.is_outvoted = not (self._wrong_replays or self._has_untracked_state)
        self._world.oracle.figures["replays"] += 1
        return self._measured(run)

    def redo(self):
        run = self._ranks.compute(has_untracked_state=self._has_untracked_state)
        if math.isinf(self._measured(run).rise):
            self._ranks.run.is_outvoted = False
            return False
        self._world.oracle.replaces(self.number, self._ranks.run)
        self._ranks.run = run
        return True


class _Losses(LossWatch):
    def add_to(self, curve, done):
        """Update a curve as the last rank does, and return the step's reading."""
        self._has_curve = True
        self._curve = curve
        self.judged(done, has_loss=True, may_overflow=False)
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
