"""The batch size of each step, and how far a step lags behind full ones.

Plans always deal the places of the job's largest batch. The batch of a ramp or of a stage has its
samples spread evenly over these places. So whatever is dealt or kept of a step still has each
sample once, and replicas keep their proportions; one may get none. Fixed microbatches go whole to
the share that has their last sample.
"""

from __future__ import annotations

from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.run import TrainConfig
from everstep.trainer.config.stages import stage_at


def samples_before(train: TrainConfig, step: int) -> int:
    """How many samples the steps before `step` take."""
    return stage_at(train, step).samples_until(step)


def batch_size(train: TrainConfig, step: int) -> int:
    """How many samples a step takes."""
    return samples_before(train, step + 1) - samples_before(train, step)


def lag_of(train: TrainConfig, plan: Plan, step: int) -> int:
    """How many samples the steps before `step` have left to later ones."""
    first = plan.first_of(step)
    return 0 if first is None else samples_before(train, step) - first


def thinned(share: LocalBatch, train: TrainConfig, step: int, places: int = 0) -> LocalBatch:
    """The samples of `step` that lie in a share of so many `places`; 0: of a full batch's."""
    size, full = batch_size(train, step), places or train.global_batch_size
    # With a tolerance a step may end anywhere, and a failure may change its loss anyway.
    unit = train.micro_batch_size if train.fixed_microbatches and not train.batch_tolerance else 1

    def sample(place: int) -> int:
        return size if place == full else (place * size + full // 2) // full // unit * unit

    def samples(places: tuple[Range, ...]) -> tuple[Range, ...]:
        bounds = ((sample(each.start), sample(each.stop)) for each in places)
        return tuple(Range(start, stop) for start, stop in bounds if start < stop)

    is_same = size == full and unit == 1
    return share if is_same else LocalBatch(samples(share.kept), samples(share.fresh))
