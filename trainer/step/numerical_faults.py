"""Injected faults with which a device computes wrongly, or forgets.

Those of a computation strike in the middle of the model: what this device hands on from there is
wrong, and all that others in its replica compute with it. So reruns find a device as they would
find a real one. A bit flips in memory between two uses of what it belongs to.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import nan

import torch
from torch import Tensor

from everstep.elastic.checkpoint.manifest import StateKind
from everstep.elastic.faults.schema import NUMERICAL_FAULTS, Fault, FaultInjection
from everstep.trainer.step.optim import Optimizer


class NumericalFaults:
    """What is wrong with this device. `take` gives the fault of some kinds that is due now."""

    def __init__(self, take: Callable[[Collection[FaultInjection]], Fault | None]) -> None:
        self._take = take
        self._persistent: Fault | None = None
        self.loss_factor = 1.0
        """By what the loss that this device reports of the run in flight is multiplied."""

    @property
    def is_persistent(self) -> bool:
        """Whether all that this device computes is wrong."""
        return self._persistent is not None

    def begin(self) -> None:
        """A run of a step begins."""
        self.loss_factor = 1.0

    def spoil(self, hidden: Tensor) -> Tensor:
        """The hidden states of a microbatch, as this device computes them."""
        fault = self._take(NUMERICAL_FAULTS)
        if fault is not None and fault.is_persistent:
            self._persistent = fault
        fault = fault or self._persistent
        if fault is None:
            return hidden
        if fault.kind is FaultInjection.NAN_LOSS:
            return hidden * nan
        factor = fault.argument("factor")
        assert factor is not None, "a spike without a factor is refused when read"
        self.loss_factor = factor
        if hidden.requires_grad:
            hidden.register_hook(lambda gradient: gradient * factor)
        return hidden

    def flip(self, optimizer: Optimizer) -> None:
        """Change a bit of the state, or of the summed gradients, if that is due."""
        fault = self._take((FaultInjection.BITFLIP,))
        if fault is None:
            return
        kinds = dict(zip(map(str, StateKind), optimizer.state.kinds, strict=True))
        kind, bit = fault.text("state") or StateKind.MASTER, fault.argument("bit")
        # The tensors with gradients are those with moments.
        shards, flat = kinds.get(kind, kinds[StateKind.FIRST_MOMENT])
        # In the middle, where a tensor is cut over the slots. The middle itself may be padding.
        middle = shards.sharded // 2
        found = next((p for p in shards.placements if middle < p.stop and p.elements), None)
        if found is None:
            return
        flat = flat[found.offset :]
        if kind not in kinds:
            flat = optimizer.gradient(found.spec.name)[found.elements.start :]
        # Of float64 the upper half, as its lowest bits may vanish in any sum.
        word = 1 if flat.dtype is torch.float64 else 0
        place = max(0, middle - found.offset) * (word + 1) + word
        flat.view(torch.int32)[place] ^= 1 << int(20 if bit is None else bit)
        optimizer.publish()
