"""Injected numerical faults: NaNs, loss spikes and bit flips.

NaNs and spikes fire in the middle of the model. Everything that this GPU passes on from there is
wrong, and so is everything that its replica computes from that. Reruns therefore locate the GPU as
they would locate a really faulty one. A bit flips in memory between two uses of its tensor.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import nan

import torch
from torch import Tensor

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.faults.schema import NUMERICAL_FAULTS, Fault, FaultInjection
from everstep.trainer.own_loop.step.optim import Optimizer


class NumericalFaults:
    """Injects NaNs, loss spikes and bit flips on this GPU, to test fault tolerance.

    ``take(kinds)`` returns a scheduled fault of one of these kinds if it is due, or else None.
    """

    def __init__(self, take: Callable[[Collection[FaultInjection]], Fault | None]) -> None:
        self._take = take
        self._persistent: Fault | None = None
        self.loss_factor = 1.0
        """The factor that multiplies the loss that this GPU reports for the current run."""

    @property
    def is_persistent(self) -> bool:
        """Whether an injected fault permanently corrupts the results of this GPU."""
        return self._persistent is not None

    def begin(self) -> None:
        """Reset the injected multiplier of the loss to 1, before a step is run or rerun."""
        self.loss_factor = 1.0

    def spoil(self, hidden: Tensor) -> Tensor:
        """Return the hidden states of a microbatch, corrupted if a fault is active."""
        fault = self._take(NUMERICAL_FAULTS)
        if fault is not None and fault.is_persistent:
            self._persistent = fault
        fault = fault or self._persistent
        if fault is None:
            return hidden
        if fault.kind is FaultInjection.NAN_LOSS:
            return hidden * nan
        factor = fault.argument("factor")
        assert factor is not None, "A spike without a factor is rejected when it is parsed."
        self.loss_factor = factor
        if hidden.requires_grad:
            hidden.register_hook(lambda gradient: gradient * factor)
        return hidden

    def flip(self, optimizer: Optimizer) -> None:
        """Inject any scheduled bit flip into the weights, Adam moments or reduced gradients."""
        fault = self._take((FaultInjection.BITFLIP,))
        if fault is None:
            return
        kinds = dict(zip(map(str, StateKind), optimizer.state.kinds, strict=True))
        kind, bit = fault.text("state") or StateKind.MASTER, fault.argument("bit")
        # The tensors with gradients are those with moments.
        shards, flat = kinds.get(kind, kinds[StateKind.FIRST_MOMENT])
        # Choose the middle of the TP-sharded elements, or the next tensor if that is padding.
        middle = shards.sharded // 2
        found = next((p for p in shards.placements if middle < p.stop and p.elements), None)
        if found is None:
            return
        flat = flat[found.offset :]
        if kind not in kinds:
            flat = optimizer.gradient(found.spec.name)[found.elements.start :]
        # In float64, flip the upper word, because the lowest bits may vanish in any sum.
        word = 1 if flat.dtype is torch.float64 else 0
        index = max(0, middle - found.offset) * (word + 1) + word
        flat.view(torch.int32)[index] ^= 1 << int(20 if bit is None else bit)
        optimizer.publish()
