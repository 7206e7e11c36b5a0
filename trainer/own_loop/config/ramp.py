"""Each replica's samples in a step with a smaller batch, and the samples deferred to later steps.

The controller always divides the job's largest global batch among the replicas. In a step with a
smaller batch, such as during a ramp, each replica's range of samples is scaled down in proportion.
Every sample still goes to exactly one replica, although a replica may get none. With
train.fixed_microbatches, each microbatch goes entirely to the replica that has its last sample.
"""

from __future__ import annotations

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.ramp import batch_size, samples_before
from everstep.trainer.config.train import TrainConfig


def deferred_samples(train: TrainConfig, plan: OwnLoopPlan, step: int) -> int:
    """Return the number of samples that the steps before `step` have deferred to later ones."""
    first = plan.first_of(step)
    return 0 if first is None else samples_before(train, step) - first


def thinned(share: LocalBatch, train: TrainConfig, step: int, places: int = 0) -> LocalBatch:
    """Scale down a replica's local batch for a step with a smaller global batch, as in a ramp.

    `share` has the replica's sample ranges within the job's largest global batch. That largest
    batch has `places` samples, or `train.global_batch_size` if `places` is 0.
    """
    size = batch_size(train, step)
    full = places or train.global_batch_size
    # With a tolerance a step may end anywhere, and a failure may change its loss anyway.
    unit = train.micro_batch_size if train.fixed_microbatches and not train.batch_tolerance else 1

    def sample(place: int) -> int:
        return size if place == full else (place * size + full // 2) // full // unit * unit

    def samples(places: tuple[Range, ...]) -> tuple[Range, ...]:
        bounds = ((sample(span.start), sample(span.stop)) for span in places)
        return tuple(Range(start, stop) for start, stop in bounds if start < stop)

    is_same = size == full and unit == 1
    return share if is_same else LocalBatch(samples(share.kept), samples(share.fresh))
