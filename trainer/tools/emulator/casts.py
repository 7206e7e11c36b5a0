"""Stands in for everstep's own Triton kernel, which compares weights with their masters."""

from __future__ import annotations

from typing import Any

import torch

from everstep.trainer.tools.emulator.imports import EARLIER_LOOP, after_import


def install() -> None:
    present = "everstep.trainer.features.snapshots.training_state.casts"
    for module in present, f"{EARLIER_LOOP}.adapter.snapshots.casts":
        after_import(module, lambda it: setattr(it.Table, "launch", launch))


def launch(table: Any) -> None:
    """Read the pairs through their tensors, whose use the emulator follows, and not by address."""
    expected = torch.cat([master.to(cast.dtype).view(torch.int16) for master, cast in table.pairs])
    actual = torch.cat([cast.view(torch.int16) for _, cast in table.pairs])
    table.differs |= expected.ne(actual).any()
