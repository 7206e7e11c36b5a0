"""Sums the optimizer's state after each update. Nothing of Megatron's changes it until the next."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.run_files.output import say
from everstep.trainer.base.errors import describe
from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import unmappings
from everstep.trainer.features.numerics.sums.bit_sums import Layout, Sums, Versions, places_of
from everstep.trainer.hooks import torch_names
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call
from everstep.trainer.script.tracebacks import is_device_error

MOST_MOVES: Final = 3
"""The check ends if the state has moved in so many steps in a row, as it does with offloading."""


class OptimizerSums:
    """The newest sums of those `tensors` that are on `device`. Nothing here waits for the GPU.

    All tensors are read once per round, which has a step for each `WATCHED` of them. So a step's
    average cost does not grow with their number, and a new tensor is summed from the next round on.
    """

    def __init__(self, tensors: Callable[[], list[Tensor]], device: str = "cuda") -> None:
        self._tensors = tensors
        self._device = device
        self._layout = Layout([], device)
        self._newest: Sums | None = None
        self._moves = self._part = self._renewals = 0
        self._why_ended = ""
        self._versions: Versions = {}
        self._unmappings: int | None = None
        """Their count when all tensors were last seen at the layout's places."""

    @property
    def why_off(self) -> str:
        """Why the state has no sums, or "". Ask right after a step."""
        if self._why_ended or self._newest:
            return self._why_ended
        return "the state is not on the GPU, or no memory is left for its sums"

    def train(self, call: Call) -> Any:
        self.renew()
        return call()

    def train_step(self, call: Call) -> Any:
        result = call()
        self.renew()
        return result

    def swap_tensors(self, call: Call) -> Any:
        """Let go of the tensors, since torch refuses to swap one that has a weak reference."""
        if any(map(self._layout.has, call.arguments.values())):
            self._layout.release()
            self._newest = None
        return call()

    def renew(self) -> None:
        """Accept the state as it is now, and watch the next part of it."""
        self._newest = None
        if self._why_ended:
            return
        with self._or_do_without():
            self._part += 1
            self._renewals += 1
            # The optimizer makes its state in the first update, which overflows may postpone.
            is_due = self._part >= self._layout.parts or self._renewals.bit_count() == 1
            buffer = None if is_due else self._layout.allocate()
            if is_due or (watched := self._watch()) is None:
                buffer = None
                watched = self._begin_round()
            if self._layout.chunks:
                self._newest = Sums(self._layout, self._layout.sum(buffer), watched, self._versions)

    def again(self) -> tuple[Tensor, Sums, Sums] | None:
        """Sum the state again, and return the difference with the earlier sums and the new ones.

        Returns None if there are no earlier sums, or if tensors have been replaced or offloaded.
        """
        before, self._newest = self._newest, None
        if before is None:
            return None
        with self._or_do_without():
            buffer = self._layout.allocate()
            if (watched := self._watch()) is None:
                self._note_move()
                return None
            self._moves = 0
            after = Sums(self._layout, self._layout.sum(buffer), watched, self._versions)
            self._newest = after
            return after.values - before.values, before, after
        return None

    def _watch(self) -> Versions | None:
        """Read this part's tensors, or all if the kernel might find the memory of one unmapped."""
        count = unmappings()
        is_mapped = count is not None and count == self._unmappings
        watched = self._layout.versions(self._part if is_mapped else None)
        self._unmappings = None if watched is None else count
        return watched

    def _begin_round(self) -> Versions:
        """Read all tensors, of which the optimizer may have new ones."""
        self._part = 0
        self._unmappings = unmappings()
        tensors = self._tensors()
        is_same = places_of(tensors) == self._layout.places
        if not is_same or (versions := self._layout.versions()) is None:
            # After a lack of memory, the old layout must not pass for checked.
            self._layout = Layout([], self._device)
            self._layout = Layout(tensors, self._device)
            versions = self._layout.versions() or {}
        self._versions = versions
        return versions

    def _note_move(self) -> None:
        self._moves += 1
        debug_log.debug("no check of the optimizer's state, which has moved")
        if self._moves == MOST_MOVES:
            self._why_ended = "the state moves between updates, as with offloading"
            say(f"Stopped the {SUMS.name}, which moves between updates. {SUMS.without}")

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
            name = type(error).__name__
            self._why_ended = f"its kernel, which needs Triton and a C compiler, raised {name}"
            say(f"WARNING: Switched off {SUMS.name}, because of {describe(error)}. {SUMS.without}")


SUMS: Final = Feature(
    "checksums of the optimizer's state",
    without="A bit that flips in a master weight or a moment goes unnoticed.",
    hooks={
        OptimizerSums: {
            "train": OptimizerSums.train,
            "train_step": OptimizerSums.train_step,
            "torch.utils:swap_tensors": OptimizerSums.swap_tensors,
        }
    },
    of_torch=torch_names.FOR_SUMS,
)
