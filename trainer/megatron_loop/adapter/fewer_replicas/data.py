"""Makes Megatron's data loaders divide the global batch among fewer replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache, partial
from importlib import import_module
from itertools import repeat
from typing import Any

import torch

from everstep.trainer.megatron_loop.adapter.fewer_replicas import audit
from everstep.trainer.megatron_loop.adapter.fewer_replicas.batch import Replicas, SampleOrder
from everstep.trainer.megatron_loop.adapter.names import Name
from everstep.trainer.megatron_loop.adapter.steps.feature import SAMPLER
from everstep.trainer.megatron_loop.adapter.wrapping import Call


@dataclass(frozen=True)
class Loaders:
    """The hooks that replace the samplers of the data loaders that Megatron builds."""

    replicas: Callable[[], Replicas]
    evaluation_count: Callable[[], int]
    """The microbatches per replica in an evaluation step, at the job's original size."""

    def build_loaders(self, call: Call) -> Any:
        train, validation, test = loaders = call()
        if train is not None:
            _replace_sampler(train, self.replicas(), _training_counts)
        for loader in [*(validation or ()), test]:
            if loader is not None:
                _replace_sampler(
                    loader, self.replicas().evaluating, lambda _: repeat(self.evaluation_count())
                )
        return loaders

    def skip_iteration(self, call: Call) -> Any:
        """Make --iterations-to-skip discard as many microbatches as this replica runs in a step."""
        name = Name.parse("get_num_microbatches")
        full_count = name.in_use()
        with name.replaced(lambda: self.replicas().skipping.padded_count(full_count())):
            return call()


StepCounts = Callable[[SampleOrder], Iterator[int]]
"""A function that yields, for each step of a data loader, the number of microbatches per replica at
the job's original data-parallel size."""


class DealtSampler:
    """A batch sampler for fewer replicas, which starts where Megatron's `sampler` would."""

    def __init__(self, sampler: Any, replicas: Replicas, step_counts: StepCounts) -> None:
        data_samplers = import_module(Name.parse(SAMPLER).module)
        if type(sampler) is data_samplers.MegatronPretrainingRandomSampler:
            if not replicas.plan.deferral.is_exact:
                raise ValueError(
                    "The script builds a cyclic data loader, which cannot resume after a smaller "
                    "batch. Set train.batch_tolerance to 0."
                )
            self._samples = partial(self._cyclic, sampler.data_sharding)
        elif type(sampler) is data_samplers.MegatronPretrainingSampler:
            self._samples = partial(self._single)
        else:
            raise TypeError(
                f"The job cannot run on {replicas.remaining} of its {replicas.full} data-parallel "
                f"replicas: everstep does not know which samples {type(sampler).__name__} gives "
                "to each. Use Megatron's single or cyclic data loader, or give the job spare GPUs."
            )
        self._replicas = replicas
        self._step_counts = step_counts
        self._note = partial(audit.note_dealt, sampler.micro_batch_size)
        self._order = SampleOrder(
            sampler.total_samples, sampler.consumed_samples, sampler.micro_batch_size, replicas.full
        )

    def __len__(self) -> int:
        return self._order.total

    def __iter__(self) -> Iterator[list[int]]:
        return self._samples()

    def _single(self) -> Iterator[list[int]]:
        loaders = [self._order.single()]
        return map(list, self._replicas.deal(loaders, self._step_counts(self._order), self._note))

    def _cyclic(self, data_sharding: bool) -> Iterator[list[int]]:
        """Yield shuffled microbatches without end, because a step may span two epochs."""
        cyclic = partial(self._order.cyclic, data_sharding=data_sharding)
        loaders = [cyclic(replica) for replica in range(self._replicas.full)]
        permutation = lru_cache(maxsize=2)(_permutation)
        for taken in self._replicas.deal(loaders, self._step_counts(self._order), self._note):
            samples = permutation(taken.size, taken.epoch)[list(taken.positions)]
            yield (samples + taken.first).tolist()


def _permutation(size: int, epoch: int) -> torch.Tensor:
    return torch.randperm(size, generator=torch.Generator().manual_seed(epoch))


def _replace_sampler(loader: Any, replicas: Replicas, step_counts: StepCounts) -> None:
    # A DataLoader forbids this assignment to protect running iterators. This one has none yet.
    vars(loader)["batch_sampler"] = DealtSampler(loader.batch_sampler, replicas, step_counts)


def _training_counts(order: SampleOrder) -> Iterator[int]:
    """Yield each training step's number of microbatches per replica, at the job's original size.

    A loader reads ahead of training, so it follows its own copy of the batch size schedule.
    Deferred samples do not affect that, because only the schedule's last size defers any.
    """
    from megatron.core import num_microbatches_calculator

    calculator = deepcopy(num_microbatches_calculator._GLOBAL_NUM_MICROBATCHES_CALCULATOR)
    consumed = order.consumed
    while True:
        calculator.update(consumed, consistency_check=False)
        yield calculator.get()
        consumed += calculator.get() * order.micro_batch_size * order.replicas
