"""The global batch size of each step, and the number of samples that earlier steps deferred.

The controller's plans always split the job's largest global batch among the replicas. A position is
an index into that batch. The samples of a smaller batch, in a ramp or a training stage, are spread
evenly over these positions. So any split of the positions still covers each sample once, and the
replicas keep their proportions, although a replica may get no sample. With fixed microbatches, each
microbatch goes entirely to the replica that has its last sample.
"""

from __future__ import annotations

from everstep.elastic.protocol.kept_gradients import LocalBatch
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.ranges import Range
from everstep.trainer.config.run import TrainConfig
from everstep.trainer.config.stages import stage_at


def samples_before(train: TrainConfig, step: int) -> int:
    """Return the number of samples in the steps before `step`."""
    return stage_at(train, step).samples_until(step)


def batch_size(train: TrainConfig, step: int) -> int:
    """Return the global batch size of a step."""
    return samples_before(train, step + 1) - samples_before(train, step)


def deferred_samples(train: TrainConfig, plan: Plan, step: int) -> int:
    """Return the number of samples that the steps before `step` have deferred to later ones."""
    first = plan.first_of(step)
    return 0 if first is None else samples_before(train, step) - first


def thinned(share: LocalBatch, train: TrainConfig, step: int, places: int = 0) -> LocalBatch:
    """Scale a replica's part of the job's largest global batch down to the batch size of `step`.

    `places` is the size of the largest batch. 0 means `train.global_batch_size`.
    """
    size, full = batch_size(train, step), places or train.global_batch_size
    # With a tolerance a step may end anywhere, and a failure may change its loss anyway.
    unit = train.micro_batch_size if train.fixed_microbatches and not train.batch_tolerance else 1

    def sample(place: int) -> int:
        return size if place == full else (place * size + full // 2) // full // unit * unit

    def samples(places: tuple[Range, ...]) -> tuple[Range, ...]:
        bounds = ((sample(span.start), sample(span.stop)) for span in places)
        return tuple(Range(start, stop) for start, stop in bounds if start < stop)

    is_same = size == full and unit == 1
    return share if is_same else LocalBatch(samples(share.kept), samples(share.fresh))
