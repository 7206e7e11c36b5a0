"""Compares the order of samples with that of Megatron's samplers, over several epochs."""

from functools import partial
from itertools import islice, product, repeat

from megatron.training.datasets.data_samplers import (
    MegatronPretrainingRandomSampler,
    MegatronPretrainingSampler,
)
from megatron.training.training import cyclic_iter

from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.features.fewer_replicas.sampler import DealtSampler

FULL, FEWER, STEPS = 4, 3, 9


def sampler(sharding, total, consumed, size, replica, replicas):
    if sharding is None:
        return MegatronPretrainingSampler(total, consumed, size, replica, replicas)
    return MegatronPretrainingRandomSampler(
        None, total, consumed, size, replica, replicas, data_sharding=sharding
    )


def steps(loaders, microbatches):
    """The microbatches that all of `loaders` give in each step. A last partial step is left out."""
    drawn = [list(islice(each, STEPS * microbatches)) for each in loaders]
    return [
        {tuple(batch) for each in drawn for batch in each[at : at + microbatches]}
        for at in range(0, len(drawn[0]) - microbatches + 1, microbatches)
    ]


cases = list(product((None, True, False), (15, 31, 32, 45), (1, 2, 3), (0, 1), (1, 2, 3)))
for case in cases:
    sharding, total, size, done, microbatches = case
    start = sharding, total, done * size * FULL, size
    theirs = [sampler(*start, replica, FULL) for replica in range(FULL)]
    theirs = theirs if sharding is None else map(cyclic_iter, theirs)
    ours = [
        DealtSampler(
            sampler(*start, own, FEWER),
            partial(sampler, *start, replicas=FULL),
            Replicas(FULL, FEWER, own),
            partial(repeat, microbatches),
        )
        for own in range(FEWER)
    ]
    ours = ours if sharding is None else map(cyclic_iter, ours)
    padded = Replicas(FULL, FEWER, 0).padded_count(microbatches)
    expected = steps(theirs, microbatches)
    assert steps(ours, padded)[: len(expected)] == expected, case
print(len(cases), "loaders are the same")
