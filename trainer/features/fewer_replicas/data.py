"""Makes Megatron's data loaders divide the global batch among fewer replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import deepcopy
from functools import partial
from inspect import unwrap
from itertools import repeat
from typing import Any

from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.features.fewer_replicas.sampler import DealtSampler
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.wrapping import Call


class Loaders:
    """The hooks that replace the samplers of the data loaders that Megatron builds.

    `evaluation_count` returns the microbatches per replica in an evaluation step, at the job's
    original size.
    """

    def __init__(
        self, replicas: Callable[[], Replicas], evaluation_count: Callable[[], int]
    ) -> None:
        self._replicas = replicas
        self._evaluation_count = evaluation_count
        self._builders: dict[int, Callable[[int, int], Any]] = {}
        """By the id of a sampler, what builds it again for another rank and number of replicas."""

    def create_sampler(self, call: Call) -> None:
        call()
        sampler = call.arguments["self"]
        # The constructor of a subclass may derive more from the rank, and would not run again.
        if unwrap(type(sampler).__init__) is unwrap(call.function):
            self._builders[id(sampler)] = partial(_rebuilt, call, sampler, dict(vars(sampler)))

    def build_loaders(self, call: Call) -> Any:
        train, validation, test = loaders = call()
        if train is not None:
            replicas = self._replicas()
            self._deal(train, replicas, partial(_training_counts, train.batch_sampler, replicas))
        for loader in [*(validation or ()), test]:
            if loader is not None:
                count = self._evaluation_count()
                self._deal(loader, self._replicas().evaluating, partial(repeat, count))
        return loaders

    def skip_iteration(self, call: Call) -> Any:
        """Make --iterations-to-skip discard as many microbatches as this replica runs in a step."""
        name = Name.parse("get_num_microbatches")
        full_count = name.in_use()
        with name.replaced(lambda: self._replicas().skipping.padded_count(full_count())):
            return call()

    def _deal(self, loader: Any, replicas: Replicas, counts: Callable[[], Iterator[int]]) -> None:
        sampler = loader.batch_sampler
        if id(sampler) not in self._builders:
            raise TypeError(
                f"The job cannot run on {replicas.remaining} of its {replicas.full} data-parallel "
                f"replicas: everstep cannot build a {type(sampler).__name__} for each. Use "
                "Megatron's single or cyclic data loader, or give the job spare GPUs."
            )
        if hasattr(sampler, "data_sharding") and not replicas.plan.deferral.is_exact:
            raise ValueError(
                "The script builds a cyclic data loader, which cannot resume after a smaller "
                "batch. Set train.batch_tolerance to 0."
            )
        build = partial(self._builders[id(sampler)], replicas.full)
        # A DataLoader forbids this assignment to protect running iterators. This one has none yet.
        vars(loader)["batch_sampler"] = DealtSampler(sampler, build, replicas, counts)


def _rebuilt(init: Call, sampler: Any, initial: dict[str, Any], replicas: int, replica: int) -> Any:
    """Repeat the call that gave `sampler` its `initial` attributes, and the changes since."""
    other = object.__new__(type(sampler))
    init.arguments.update(self=other, data_parallel_rank=replica, data_parallel_size=replicas)
    init()
    vars(other).update(
        {name: it for name, it in vars(sampler).items() if it is not initial.get(name)}
    )
    return other


def _training_counts(sampler: Any, replicas: Replicas) -> Iterator[int]:
    """Yield each training step's number of microbatches per replica, at the job's original size.

    A loader reads ahead of training, so it follows its own copy of the batch size schedule.
    Deferred samples do not affect that, because only the schedule's last size defers any.
    """
    from megatron.core import num_microbatches_calculator

    calculator = deepcopy(num_microbatches_calculator._GLOBAL_NUM_MICROBATCHES_CALCULATOR)
    consumed = sampler.consumed_samples
    while True:
        calculator.update(consumed, consistency_check=False)
        yield calculator.get()
        consumed += calculator.get() * sampler.micro_batch_size * replicas.full
