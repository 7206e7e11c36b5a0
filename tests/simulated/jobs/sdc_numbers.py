"""What each rank computes in one run of a step, from the data and the faulty GPU.

Two runs from the same weights and dropout masks differ by the kernels' noise. A plan that repeats
earlier steps arrives at other weights, on which a spike may have another size, or be gone.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from random import Random

from sdc_scenarios import LARGEST_NORM, log_uniform

from everstep.ntp.layout.coordinate import Coordinate

LOSS = 2.0
CHANCE_OF_SPIKE = {"layout": 0.5, "seeded": 0.5, "unseeded": 0.01}
"""How likely a spike is to come again with another hidden state."""


def quiet_result(rng):
    """Return a loss and a norm. The noise is bounded, so that only planted spikes raise alarms."""
    return LOSS * rng.uniform(0.99, 1.01), rng.uniform(0.9, 1.1)


@dataclass
class Computed:
    """A run's result, with the loss of each replica and the gradient norm of each place."""

    loss: float
    grad_norm: float
    losses: dict[int, float]
    norms: dict[Coordinate, float]
    nan_losses: list[int] = field(default_factory=list)
    """The microbatches whose loss is a NaN."""
    first_senders: set[Coordinate] = field(default_factory=set)
    """The places that were the first to send a wrong tensor, or the data's NaN."""
    is_wrong: bool = False
    is_outvoted: bool = False
    """Whether it was replayed, and all replays were right."""


class FaultyGpu:
    """Decides in which of its microbatches a GPU has a `Fault` or `FalseProofs`."""

    def __init__(self, fault, rng):
        self.fault = fault
        self._rng = rng
        self._sound = self._draw()
        """The number of microbatches before the next wrong one."""
        self._has_begun = False

    def _draw(self):
        rate = self.fault.rate
        return 0 if rate == 1 else int(self._rng.expovariate(-math.log1p(-rate)))

    def sound_steps(self, step, microbatches):
        """Return the number of steps from `step` on that will have no error."""
        return self._sound // microbatches if self._has_begun else max(0, self.fault.onset - step)

    def compute(self, step, microbatches):
        """Return those of the next `microbatches` that go wrong."""
        self._has_begun |= step >= self.fault.onset
        if not self._has_begun:
            return []
        wrong = []
        while self._sound < microbatches:
            wrong.append(self._sound)
            self._sound += 1 + self._draw()
        self._sound -= microbatches
        return wrong


class Numbers:
    """The results of one plan, whose `groups` of replicas exchange activations."""

    def __init__(self, world, plan, groups):
        self._job = world.job
        self._clock = world.clock
        self._plan = plan
        self._groups = groups
        self._places = [place for place, _ in plan.placement]
        self._first_draws = world.first_draws
        self._draw = {
            "": 0,
            "layout": hash(plan.batch_split),
            "seeded": hash((plan.resume_step, plan.batch_split)),
            "unseeded": plan.generation,
        }[self._job.hidden_state]

    def of_data(self, step, weights, *, has_untracked_state=False):
        """Return the right result of a step, whose weights the generation `weights` has made."""
        draw = self._clock.rng.getrandbits(32) if has_untracked_state else self._draw
        rng = Random(draw << 64 | self._clock.seed << 32 | step)
        loss, norm = quiet_result(rng)
        # No kernel is deterministic.
        norm *= 1 + 1e-9 * self._plan.generation
        losses = {replica: loss * rng.uniform(0.97, 1.03) for replica in self._plan.rows}
        # A replica's gradient has more noise than the mean of all.
        own = {replica: norm * rng.uniform(0.8, 1.2) * len(losses) ** 0.5 for replica in losses}
        run = Computed(loss, norm, losses, {place: own[place.replica] for place in self._places})
        spike = self._job.spikes.get(step)
        if spike and (strength := self._strength(spike, step, weights, draw)):
            self._add_spike(run, spike, strength)
        return run

    def _strength(self, spike, step, weights, draw):
        if self._first_draws.setdefault(step, draw) != draw:
            chance = CHANCE_OF_SPIKE[self._job.hidden_state]
            if Random(hash((self._clock.seed, step, draw))).random() > chance:
                return 0.0
        masks = self._plan.batch_split if self._job.has_dropout else ()
        rng = Random(hash((self._clock.seed, step, weights, masks)))
        noise = self._clock.rng.lognormvariate(0, self._job.kernel_noise)
        if spike.nature == "changes":
            return noise * log_uniform(rng, 1 / 3, 3)
        return noise * (spike.nature == "stays" or rng.random() < 0.5)

    def _add_spike(self, run, spike, strength):
        hit = list(run.losses)
        if spike.position is not None:
            hit = [hit[int(spike.position * len(hit))]]
        weight = strength * len(run.losses) / len(hit)
        run.loss += LOSS * spike.loss * strength
        run.grad_norm += spike.grad_norm * strength
        for replica in hit:
            run.losses[replica] += LOSS * spike.loss * weight
        for place in self._places:
            if place.replica in hit:
                run.norms[place] += spike.grad_norm * weight
        if math.isnan(spike.loss):
            run.nan_losses = [0]
            # As from a bad row of the embedding, which only one TP rank has.
            run.first_senders = {Coordinate(replica, 0, 0) for replica in hit}

    def spoil(self, run, source, microbatches):
        """Add the errors that the GPU at the place `source` makes in these microbatches."""
        fault = self._job.fault
        size = max(log_uniform(self._clock.rng, *fault.sizes) for _ in microbatches)
        group = next(it for it in self._groups if source.replica in it)
        reached = [place for place in self._places if place.replica in group]
        if fault.where == "forward":
            run.loss = math.nan
            run.losses |= dict.fromkeys(group, math.nan)
            run.nan_losses = microbatches
        elif fault.where == "backward":
            reached = [place for place in reached if place.stage <= source.stage]
        else:
            reached = [source]
        run.grad_norm += _in_float32(size)
        for place in reached:
            run.norms[place] += _in_float32(size * len(run.losses))
        if len(reached) > 1:
            run.first_senders.add(source)
        run.is_wrong = True


def _in_float32(norm):
    return math.inf if norm > LARGEST_NORM else norm
