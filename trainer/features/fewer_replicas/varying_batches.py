"""Makes Megatron count the samples of a step that defers some of its batch, or catches up.

Megatron only knows batches that its replicas share evenly, and never lets a batch shrink. So it
keeps the global batch size of its flags, and these hooks correct what it derives from that: the
learning rate schedule, the consumed samples, the FLOPs and the logged batch size. A checkpoint thus
has the true position in the data, and needs nothing else to resume under torchrun.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.hooks import library
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.wrapping import Call


class VaryingBatches:
    """The hooks that replace the global batch size with the samples that a step really had.

    They leave other values alone, such as the count of a script that reports `_samples_seen`.
    """

    def __init__(self, replicas: Callable[[], Replicas]) -> None:
        self._replicas = replicas
        self._library = library.current()
        self._nominal = self._real = 0
        """The samples of the latest step, by Megatron's flags and in fact."""
        self._first: int | None = None
        """That step's first sample, until the consumed samples are corrected."""

    def train_step(self, call: Call) -> Any:
        from megatron.core import num_microbatches_calculator as batches

        self._correct_consumed()
        microbatches = self._replicas().total_count(batches.get_num_microbatches())
        self._nominal = batches.get_current_global_batch_size()
        self._real = microbatches * batches.get_micro_batch_size()
        self._first = self._library.counters().consumed_train_samples
        return call()

    def advance_schedule(self, call: Call) -> Any:
        call.arguments["increment"] = self._corrected(call.arguments["increment"])
        return call()

    def count_flops(self, call: Call) -> Any:
        call.arguments["batch_size"] = self._corrected(call.arguments["batch_size"])
        return self.after_step(call)

    def log(self, call: Call) -> Any:
        name = Name.parse(self._library.LOGGED_MICROBATCHES)
        count = _Microbatches(name.in_use()())
        count.corrected = self._corrected
        with name.replaced(lambda: count):
            return self.after_step(call)

    def after_step(self, call: Call) -> Any:
        """Correct the consumed samples in the loop's first call after it has added the batch."""
        self._correct_consumed()
        return call()

    def _correct_consumed(self) -> None:
        counters = self._library.counters()
        first = self._first
        if first is not None and (added := counters.consumed_train_samples - first):
            counters.consumed_train_samples = first + self._corrected(added)
            self._first = None

    def _corrected(self, samples: int) -> int:
        return self._real if samples == self._nominal else samples


class _Microbatches(int):
    """The number of microbatches per replica, as `training_log` sees it.

    That function logs `micro_batch_size * replicas * microbatches` as the batch size, which no
    integer makes right. It also divides the auxiliary losses by this number, which must not change.
    """

    corrected: Callable[[int], int]

    def __rmul__(self, other: int) -> int:
        return self.corrected(other * int(self))
