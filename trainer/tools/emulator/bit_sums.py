"""Stands in for everstep's own Triton kernel, which sums the bits of the optimizer's state."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from everstep.trainer.tools.emulator.imports import EARLIER_LOOP, after_import

_WORDS = {1: torch.int8, 2: torch.int16, 4: torch.int32}


def install() -> None:
    present = "everstep.trainer.features.numerics.sums.bit_sums"
    for module in present, f"{EARLIER_LOOP}.adapter.sums.bit_sums":
        after_import(module, lambda it: setattr(it.Layout, "launch", launch))


def launch(layout: Any, tensors: Mapping[int, Tensor], values: Tensor) -> None:
    """Read the chunks through their tensors, whose use the emulator follows, and not by address."""
    places = torch.arange(max(it.length for it in layout.chunks), device=values.device)
    weights = torch.stack([torch.ones_like(places), places * places], 1)
    for (number, start, length), row in zip(layout.chunks, values.unbind(), strict=True):
        if tensors[number].data_ptr() != layout.places[0][number]:
            # A GPU would sum whatever has taken the tensor's place.
            row.fill_(random.Random().getrandbits(48))
            continue
        words = tensors[number].view(_WORDS[tensors[number].itemsize])
        column = words.as_strided((length, 1), (1, 1), words.storage_offset() + start)
        mask = (1 << 8 * words.itemsize) - 1
        # The real kernel needs no memory, so this makes only one temporary tensor.
        torch.sum(column.expand(-1, 2).long().bitwise_and_(mask).mul_(weights[:length]), 0, out=row)
