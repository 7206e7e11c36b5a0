"""Fewer replicas get their samples from the job's own samplers, whatever a fork has put in them."""

import random
from functools import partial
from itertools import chain, islice, repeat
from types import SimpleNamespace

import pytest

from everstep.elastic.protocol.deferral import Deferral, TwoSizes
from everstep.trainer.features.fewer_replicas.batch import BatchPlan, Replicas
from everstep.trainer.features.fewer_replicas.data import Loaders
from everstep.trainer.features.fewer_replicas.sampler import DealtSampler, DealtSteps
from everstep.trainer.hooks.wrapping import wrap


class Forked:
    """Each replica has its own seed, and tells the data set when an epoch of 5 rounds begins."""

    micro_batch_size = 1

    def __init__(self, dataset, data_parallel_rank, data_parallel_size):
        self.dataset, self.consumed_samples, self.offset = dataset, 0, 0
        self.samples = range(data_parallel_rank, 5 * data_parallel_size, data_parallel_size)

    def __iter__(self):
        self.dataset.epoch = epoch = self.consumed_samples // 5
        for sample in random.Random(epoch + self.samples[0]).sample(self.samples, 5):
            self.consumed_samples += 1
            yield [sample + self.offset]


def steps_of(sampler, dataset, microbatches):
    read = ((dataset.epoch, *batch) for batch in chain.from_iterable(repeat(sampler)))
    return [set(islice(read, microbatches)) for _ in range(6)]


def loader_on(replicas, kind, count, monkeypatch):
    loaders = Loaders(lambda: replicas, lambda: count)
    with monkeypatch.context() as patches:
        patches.setattr(Forked, "__init__", wrap(Forked.__init__, loaders.create_sampler))
        dataset = SimpleNamespace()
        loader = SimpleNamespace(batch_sampler=kind(dataset, replicas.own, replicas.remaining))
    loader.batch_sampler.offset = 100
    loaders.build_loaders(lambda: (None, [loader], None))
    return loader.batch_sampler, dataset


@pytest.mark.parametrize("count", [1, 3, 12])
@pytest.mark.parametrize("remaining", [1, 3, 5])
def test_each_step_has_the_samples_and_epochs_of_the_full_job(monkeypatch, remaining, count):
    theirs, ours = [], []
    for replica in range(4):
        sampler = Forked(SimpleNamespace(), replica, 4)
        sampler.offset = 100
        theirs.append(steps_of(sampler, sampler.dataset, count))
    for own in range(remaining):
        replicas = Replicas(4, remaining, own)
        loader = loader_on(replicas, Forked, count, monkeypatch)
        ours.append(steps_of(*loader, replicas.padded_count(count)))
    assert [*map(set.union, *ours)] == [*map(set.union, *theirs)]


def test_a_subclass_with_its_own_constructor_is_not_guessed_at(monkeypatch):
    class Derived(Forked):
        def __init__(self, *args):
            super().__init__(*args)

    with pytest.raises(TypeError, match="cannot build a Derived for each"):
        loader_on(Replicas(4, 3, 0), Derived, 1, monkeypatch)


def test_an_iteration_ends_with_each_epoch_so_that_a_loader_restarts_its_workers(monkeypatch):
    sampler, _ = loader_on(Replicas(2, 1, 0), Forked, 2, monkeypatch)
    assert [sorted(chain(*sampler)) for _ in range(3)] == [[*range(100, 110)]] * 3


class InOrder:
    """Of 12 samples, it gives a replica of 3 so many `rounds` at a time."""

    micro_batch_size = 1

    def __init__(self, consumed, rounds, replica):
        self.consumed_samples, self.rounds, self.replica = consumed, rounds, replica

    def __iter__(self):
        stride = 3 * self.rounds
        for first in range(self.consumed_samples, 12 - stride + 1, stride):
            yield [*range(first + self.replica, first + stride, 3)]


def test_a_job_that_has_deferred_samples_reaches_the_last_one():
    plan = BatchPlan(deferral=Deferral(TwoSizes(1, 1)), largest_batch=6, steps=2, last_sample=12)
    replicas = Replicas(3, 1, 0, plan=plan, step=1, consumed=5)
    build = partial(InOrder, 5, 1)
    assert [*chain(*DealtSampler(build(0), build, replicas, lambda: repeat(2)))] == [*range(5, 12)]


def test_a_sampler_of_whole_steps_is_divided_by_microbatches():
    build = partial(InOrder, 0, 2)
    ours = [DealtSteps(build(0), build, Replicas(3, 2, own), lambda: repeat(2)) for own in (0, 1)]
    assert [*map(list, ours)] == [[[0, 1, 3], [6, 7, 9]], [[2, 4, 5], [8, 10, 11]]]
