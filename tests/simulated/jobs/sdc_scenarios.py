"""Draws a job, its data and its faulty GPU from a seed."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

HOUR = 3600.0
DAY = 24 * HOUR
WARM_UP = 300
"""The number of steps before the first spike or fault, which the detector needs."""
LONG_RUN = 60 * DAY
MAX_GPUS = 32
LARGEST_NORM = 1.8e19
"""A larger norm is infinite, because float32 cannot hold its square."""
PRODUCTS = 64
"""The number of matrix products in a microbatch."""
SILENT = 1e-3, 1e-3
"""The sizes of errors that show in no loss and no norm."""


class Layout(NamedTuple):
    """`together` replicas share their experts, and each has so many `microbatches` in a step."""

    tensor: int
    stages: int
    replicas: int
    together: int
    microbatches: int
    per_node: int
    spares: int

    @property
    def workers(self):
        return self.tensor * self.stages * self.replicas


class Script(NamedTuple):
    """What a script lets its ranks know about their own results."""

    megatron_reruns: bool
    has_losses: str
    has_norms: str
    """These two are "always", "never", or "measured" for the steps that everstep asks for."""
    has_tape: str
    """Whether steps are recorded "always", "never", "if asked", or "in vain" for an obstacle."""


SCRIPTS = {
    "the NaN check": Script(True, "always", "always", "always"),
    "the NaN check and --rerun-mode disabled": Script(False, "always", "always", "always"),
    "no NaN check": Script(False, "always", "measured", "always"),
    "two calls of the model in a forward step": Script(True, "always", "measured", "in vain"),
    "a CUDA graph of the iteration": Script(False, "measured", "measured", "never"),
    "a loss that is all-reduced": Script(False, "never", "measured", "if asked"),
    "FSDP": Script(False, "always", "never", "never"),
}
SCRIPT_WEIGHTS = 6, 4, 4, 1, 1, 1, 1


class Fault(NamedTuple):
    """A GPU that is wrong in a share of its microbatches, from the step `onset` on."""

    gpu: int
    rate: float
    onset: int
    where: str
    """The "forward" pass, the "backward" pass, or the gradient of one "weight"."""
    sizes: tuple[float, float]
    """The range of the wrong gradient norms, as multiples of the usual one."""
    products: int
    """The number of wrong products in such a microbatch, or 0 if another kernel is wrong."""

    @property
    def may_be_nan(self):
        return not self.sizes[1] < LARGEST_NORM


class FalseProofs(NamedTuple):
    """Healthy kernels that exceed the check's bound in so many `products` of some microbatches."""

    rate: float
    onset: int
    products: int
    is_in_last_stage: bool


class Spike(NamedTuple):
    """What a batch adds to the loss and the gradient norm, as multiples of their usual values."""

    loss: float
    grad_norm: float
    position: float | None
    """The place of the bad sample in the global batch, or None if all samples are bad."""
    nature: str
    """Whether it "stays", "changes" or "vanishes" with other weights or dropout masks."""


@dataclass
class Scenario:
    layout: Layout
    script: str
    has_dropout: bool
    has_own_code: bool
    hides_tensors: bool
    """Whether ranks exchange tensors that everstep cannot record, as with --tp-comm-overlap."""
    kernel_noise: float
    snapshot_interval: int
    step_seconds: float
    start_seconds: float
    may_stay: bool
    allocation_seconds: float
    leader_changes: float
    """The chance of a new leader at each point of a recovery."""
    policy: str | None = None
    hidden_state: str = ""
    """What makes the samples or the noise of a step differ after a recovery: a generator that is
    "seeded" or "unseeded" at each start, or one that is restored but depends on the "layout"."""
    steps: int = 0
    seconds: float = math.inf
    fault: Fault | None = None
    false_proofs: FalseProofs | None = None
    spikes: dict[int, Spike] = field(default_factory=dict, repr=False)


def log_uniform(rng, low, high):
    return low * (high / low) ** rng.random()


def with_faulty_gpu(seed):
    """A job with a spare or a second replica, which outlasts two bans of its faulty GPU."""
    rng = Random(f"{seed} faulty")
    job = _job(rng, needs_other_gpus=True)
    job.seconds = 2.5 * DAY
    job.steps = round(job.seconds / job.step_seconds)
    job.allocation_seconds = rng.choice((4 * HOUR, DAY, math.inf, math.inf))
    rate = min(1.0, max(1e-4, log_uniform(rng, 6e-5, 1.6)))
    where = rng.choice(("backward", "weight"))
    sizes = rng.choice((SILENT, SILENT, (10, 1000), (1e4, 1e4), (1e4, 1e12), (1e4, 1e30)))
    # The other policies would rightly skip or halt at a finite error that looks like the data's.
    policies = (None, None, "rollback" if sizes == SILENT else "continue")
    if rng.random() < 0.4:
        where = rng.choice(("forward", "forward", "backward", "weight"))
        sizes = math.nan, math.nan
        policies = (None,) * 8 + ("continue", "skip_batch", "rollback", "halt")
    job.policy = rng.choice(policies)
    onset = WARM_UP + rng.randrange(1000)
    if job.policy in (None, "continue") and rng.random() < 0.3:
        job.spikes = _spikes(rng, job, 30, may_be_nan=False)
        # The GPU also begins to fail right after a spike of the data, or in the middle of it.
        onset = min(job.spikes) + rng.choice((0, 1, 2, 50))
    products = rng.choice((1, 8, PRODUCTS) if sizes == SILENT else (0, 0, 1, 8, PRODUCTS))
    job.fault = Fault(rng.randrange(job.layout.workers), rate, onset, where, sizes, products)
    return job


def with_needed_faulty_gpu(seed):
    """A job with one replica and no spare, whose GPU often makes gross or silent errors."""
    rng = Random(f"{seed} needed")
    job = _job(rng, needs_other_gpus=False)
    job.layout = job.layout._replace(replicas=1, together=1, spares=0)
    job.steps = WARM_UP + 200
    rate, sizes = rng.choice((0.03, 1.0)), rng.choice(((1e4, 1e4), SILENT))
    job.fault = Fault(0, rate, WARM_UP, "backward", sizes, 8)
    return job


def with_false_proofs(seed):
    """A healthy job whose GPUs all begin to fail the check of products, often at a spike."""
    rng = Random(f"{seed} false proofs")
    job = _job(rng, needs_other_gpus=True)
    while job.layout.tensor * job.layout.replicas == 1:
        job = _job(rng, needs_other_gpus=True)
    job.steps = WARM_UP + round(DAY / job.step_seconds)
    job.allocation_seconds = rng.choice((4 * HOUR, math.inf))
    job.spikes = _spikes(rng, job, 10, may_be_nan=False)
    onset = rng.choice((0, min(job.spikes)))
    job.false_proofs = FalseProofs(1.0, onset, PRODUCTS // 2, rng.random() < 0.3)
    return job


def with_spiky_data(seed):
    """A healthy job. Without a policy, most run for months."""
    rng = Random(f"{seed} healthy")
    job = _job(rng, needs_other_gpus=False)
    job.policy = rng.choice((None,) * 7 + ("continue", "skip_batch", "rollback"))
    is_long = job.policy is None and rng.random() < 0.7
    seconds = rng.uniform(LONG_RUN, 2 * LONG_RUN) if is_long else rng.uniform(6 * HOUR, 2 * DAY)
    job.steps = WARM_UP + round(seconds / job.step_seconds)
    job.allocation_seconds = rng.choice((seconds / 5, math.inf))
    count = min(1000, 15 / rng.random()) if is_long else min(100, 4 / rng.random() ** 0.5)
    job.spikes = _spikes(rng, job, round(count), may_be_nan=bool(job.policy))
    if rng.random() < 0.7:
        # With the script's own code in the model, only such huge norms are replayed.
        for step, spike in job.spikes.items():
            if spike.grad_norm > 30:
                job.spikes[step] = spike._replace(grad_norm=spike.grad_norm**2)
    return job


def _job(rng, *, needs_other_gpus):
    layout = _layout(rng, needs_other_gpus)
    step_seconds = rng.choice((1.0, 3.0, 10.0, 30.0))
    return Scenario(
        layout=layout,
        script=rng.choices(list(SCRIPTS), SCRIPT_WEIGHTS)[0],
        has_dropout=rng.random() < 0.3,
        has_own_code=rng.random() < 0.25,
        hides_tensors=layout.tensor > 1 and rng.random() < 0.25,
        kernel_noise=rng.choice((0.001, 0.01, 0.05)),
        snapshot_interval=max(1, round(rng.choice((0, 20, 100)) / step_seconds)),
        step_seconds=step_seconds,
        start_seconds=rng.choice((40.0, 100.0, 300.0)),
        may_stay=rng.random() < 0.75,
        allocation_seconds=math.inf,
        leader_changes=rng.choice((0.0, 0.0, 0.02, 0.15)),
    )


def _layout(rng, needs_other_gpus):
    while True:
        tensor = rng.choice((1, 1, 2, 4, 8))
        stages = rng.choice((1, 1, 2, 4))
        replicas = rng.choice((1, 2, 2, 3, 4, 8, 16))
        workers = tensor * stages * replicas
        if workers <= MAX_GPUS:
            break
    together = 2 if replicas >= 4 and rng.random() < 0.2 else 1
    if workers < 8:
        spares = rng.choice((1, 8 - workers))
        per_node = 8
    else:
        spares = per_node = 4 if workers % 8 else 8
    if rng.random() < 0.5 and not (needs_other_gpus and replicas == 1):
        spares = 0
    microbatches = rng.choice((1, 4, 8, 32, 128))
    return Layout(tensor, stages, replicas, together, microbatches, per_node, spares)


def _spikes(rng, job, count, *, may_be_nan):
    """Return `count` spikes, of which some last for several steps or follow each other closely."""
    natures = rng.choice((("stays",), ("vanishes",), *[("stays", "changes", "vanishes")] * 2))
    # A loader that sorts its batch by length gives all odd samples to one replica.
    favorite = rng.random() if rng.random() < 0.2 else None
    spikes = {}
    first = WARM_UP
    for _ in range(count):
        is_close = rng.random() < 0.15
        first = first + rng.randint(1, 12) if is_close else rng.randrange(WARM_UP, job.steps)
        position = None if rng.random() < 0.2 else favorite or rng.random()
        loss, norm = _size_of_spike(rng, may_be_nan=may_be_nan)
        nature = rng.choice(natures)
        length = 1 if math.isnan(loss) else rng.choice((1, 1, 1, 1, 1, 2, 6))
        for age in range(length):
            spikes[first + age] = Spike(loss * 0.7**age, norm * 0.7**age, position, nature)
    return spikes


def _size_of_spike(rng, *, may_be_nan):
    sizes = [
        # Near the detector's threshold, near a factor of five, and far beyond both.
        (rng.uniform(0.02, 0.06), 0.0),
        (0.0, rng.uniform(0.2, 0.6)),
        (rng.uniform(3.7, 4.5), rng.uniform(0, 4)),
        (rng.uniform(0, 0.1), rng.uniform(3.7, 4.5)),
        (rng.uniform(0, 5), log_uniform(rng, 4, 30)),
        (0.0, log_uniform(rng, 4, 300)),
    ]
    return (math.nan, math.nan) if may_be_nan and rng.random() < 0.08 else rng.choice(sizes)
