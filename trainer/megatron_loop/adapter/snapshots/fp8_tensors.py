"""Gives snapshots the bytes and scales within Transformer Engine's FP8 tensors.

Most FP8 weights are cast again from their master weights. A snapshot holds only those that are
frozen or that the precision-aware optimizer updates directly, and that optimizer's FP8 moments.
Such a tensor pretends to have a wider dtype, and a copy into it would quantize it a second time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from everstep.trainer.megatron_loop.state.snapshot_layout import WEIGHT, Form, Region, Source

INVERSE_SCALE: Final = "scale of FP8 "


def parts(kind: str, value: Any) -> dict[str, Tensor]:
    """Return an FP8 tensor's bytes and inverse scales by name, or nothing for any other value."""
    if hasattr(value, "_scale_inv"):
        return {kind: value._data, INVERSE_SCALE + kind: value._scale_inv}
    if getattr(value, "_is_2D_scaled", False):
        return {kind: value._rowwise_data, INVERSE_SCALE + kind: value._rowwise_scale_inv}
    return {}


def create_moments(optimizer: Any, weight: Tensor, saved: Mapping[str, Form]) -> None:
    """Make FusedAdam allocate those FP8 moments of a snapshot that it does not have yet."""
    for kind in saved:
        if kind != WEIGHT and INVERSE_SCALE + kind in saved and kind not in optimizer.state[weight]:
            optimizer._initialize_state(weight, kind, zero_buffer=True)


@dataclass(frozen=True)
class WithFp8Weights:
    """A snapshot from which the FP8 `weights`, by their parameters' names, are read whole."""

    source: Source
    weights: Mapping[str, Any]

    def forms(self, parameter: str) -> dict[str, Form]:
        """Return the dtype and layout of each of a parameter's tensors in the snapshot."""
        return self.source.forms(parameter)

    def read(self, regions: Sequence[Region]) -> None:
        """Fill the `regions`, and update the transposes that the backward pass reads."""
        # The snapshots of everstep 0.4 have these weights dequantized.
        kinds = WEIGHT, INVERSE_SCALE + WEIGHT
        wide = {name for name in self.weights if kinds[1] not in self.forms(name)}
        self.source.read([it for it in regions if not (it.parameter in wide and it.kind in kinds)])
        for region in regions:
            if region.parameter in wide and region.kind == WEIGHT:
                self._quantize(region.parameter, region.start)
        for weight in self.weights.values():
            if getattr(weight, "_transpose", None) is not None:
                weight._create_transpose()
            elif getattr(weight, "_columnwise_data", None) is not None:
                weight._create_columnwise()

    def _quantize(self, name: str, start: int) -> None:
        weight, form = self.weights[name], self.forms(name)[WEIGHT]
        values = torch.empty(weight.shape, dtype=form.torch_dtype, device=weight.device)
        self.source.read([Region(name, WEIGHT, form, start, values.view(-1))])
        weight.copy_(values)
