"""Sums the optimizer's state after each update. Nothing of Megatron's changes it until the next."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.run_files.output import say
from everstep.trainer.megatron_loop.adapter import torch_names
from everstep.trainer.megatron_loop.adapter.hooks import Feature
from everstep.trainer.megatron_loop.adapter.sums.bit_sums import Layout, Sums, places_of
from everstep.trainer.megatron_loop.adapter.wrapping import Call
from everstep.trainer.megatron_loop.base.errors import describe
from everstep.trainer.script.tracebacks import is_device_error

MOST_MOVES: Final = 3
"""The check ends if the state has moved in so many steps in a row, as it does with offloading."""


class OptimizerSums:
    """The newest sums of those `tensors` that are on `device`. Nothing here waits for the GPU."""

    def __init__(self, tensors: Callable[[], list[Tensor]], device: str = "cuda") -> None:
        self._tensors = tensors
        self._device = device
        self._layout = Layout([], device)
        self._newest: Sums | None = None
        self._moves = 0

    def train(self, call: Call) -> Any:
        self.renew()
        return call()

    def train_step(self, call: Call) -> Any:
        result = call()
        self.renew()
        return result

    def renew(self) -> None:
        """Accept the state as it is now."""
        self._newest = None
        if self._moves >= MOST_MOVES:
            return
        tensors = self._tensors()
        with self._or_do_without():
            if places_of(tensors) != self._layout.places:
                self._layout = Layout(tensors, self._device)
            if self._layout.chunks:
                self._newest = self._layout.sum(tensors)

    def again(self) -> tuple[Tensor, Sums, Sums] | None:
        """Sum the state again, and return the difference with the earlier sums and the new ones.

        Returns None if there are no earlier sums, or if tensors have been replaced or offloaded.
        """
        before, self._newest = self._newest, None
        if before is None:
            return None
        if places_of(tensors := self._tensors()) != before.layout.places:
            self._moves += 1
            debug_log.debug("no check of the optimizer's state, which has moved")
            if self._moves == MOST_MOVES:
                say(f"Stopped the {SUMS.name}, which moves between updates. {SUMS.without}")
            return None
        self._moves = 0
        with self._or_do_without():
            after = self._newest = before.layout.sum(tensors)
            return after.values - before.values, before, after
        return None

    @contextmanager
    def _or_do_without(self) -> Iterator[None]:
        """Keep a lack of memory, of Triton or of its compiler from ending the job."""
        try:
            yield
        except torch.OutOfMemoryError:
            pass
        except Exception as error:
            if is_device_error(error):
                raise
            self._tensors = list
            say(f"WARNING: Switched off {SUMS.name}, because of {describe(error)}. {SUMS.without}")


SUMS: Final = Feature(
    "checksums of the optimizer's state",
    without="A bit that flips in a master weight or a moment goes unnoticed.",
    hooks={OptimizerSums: {"train": OptimizerSums.train, "train_step": OptimizerSums.train_step}},
    of_torch=torch_names.FOR_SUMS,
)
