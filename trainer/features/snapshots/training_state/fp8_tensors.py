"""Gives snapshots the bytes and scales within Transformer Engine's FP8 and FP4 tensors.

Most such weights are cast again from their master weights. A snapshot holds only those that are
frozen or that the precision-aware optimizer updates directly, and that optimizer's FP8 moments.
Such a tensor pretends to have a wider dtype, and a copy into it would quantize it a second time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from everstep.trainer.features.snapshots.shards.snapshot_layout import WEIGHT, Form, Region, Source
from everstep.trainer.features.snapshots.shards.state_entries import StateUnsupported

INVERSE_SCALE: Final = "scale of FP8 "
_CAST_TWICE: Final = frozenset({"MXFP8Tensor", "NVFP4Tensor", "Float8BlockwiseQTensor"})
"""The classes whose column-wise bytes may be rounded separately, so that both must be saved."""
_PREFIXES: Final = {
    "_rowwise_data": "",
    "_rowwise_scale_inv": INVERSE_SCALE,
    "_amax_rowwise": "amax of ",
    "_columnwise_data": "column-wise ",
    "_columnwise_scale_inv": "column-wise scale of ",
    "_amax_columnwise": "column-wise amax of ",
}
_OF_WEIGHT: Final = frozenset(prefix + WEIGHT for prefix in _PREFIXES.values())


def parts(kind: str, value: Any) -> dict[str, Tensor]:
    """Return a quantized tensor's bytes and scales by name, or nothing for any other value."""
    if hasattr(value, "_scale_inv"):
        return {kind: value._data, INVERSE_SCALE + kind: value._scale_inv}
    if getattr(value, "_is_2D_scaled", False):
        return {kind: value._rowwise_data, INVERSE_SCALE + kind: value._rowwise_scale_inv}
    # A new model would read swizzled scales in the wrong order.
    if _is_cast_twice(value) and not getattr(value, "_with_gemm_swizzled_scales", False):
        held = {prefix + kind: getattr(value, name, None) for name, prefix in _PREFIXES.items()}
        return {name: tensor for name, tensor in held.items() if tensor is not None}
    return {}


def of_weight(name: str, weight: Tensor) -> dict[str, Tensor]:
    """Return the plain tensors that hold a weight's values. Raises StateUnsupported."""
    if found := parts(WEIGHT, weight):
        return found
    # A subclass of Parameter passes. The views of any other might be copies of its real state.
    if type(weight) is not Tensor and type(weight.detach()) is not Tensor:
        raise StateUnsupported(
            f"the weight {name} is a {type(weight).__name__}, whose layout in memory everstep does "
            "not know"
        )
    return {WEIGHT: weight}


def _is_cast_twice(value: Any) -> bool:
    # Generalized tensor parallelism derives its own classes from them.
    is_known = type(value).__name__.removeprefix("GTP_") in _CAST_TWICE
    return is_known and not getattr(value, "_is_2D_scaled", False)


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
        self.source.read([it for it in regions if not self._is_dequantized(it)])
        for region in filter(self._is_dequantized, regions):
            if region.kind == WEIGHT:
                self._quantize(region.parameter, region.start)
        for weight in self.weights.values():
            if _is_cast_twice(weight):
                continue
            if getattr(weight, "_transpose", None) is not None:
                weight._create_transpose()
            elif getattr(weight, "_columnwise_data", None) is not None:
                weight._create_columnwise()

    def differing(self, regions: Sequence[Region]) -> list[Region]:
        """Return the `regions` that lack the snapshot's bits, if it has their bits."""
        return self.source.differing([it for it in regions if not self._is_dequantized(it)])

    def _is_dequantized(self, region: Region) -> bool:
        """The snapshots of earlier versions have some of these weights in the model's dtype."""
        is_quantized = region.parameter in self.weights and region.kind in _OF_WEIGHT
        return is_quantized and INVERSE_SCALE + WEIGHT not in self.forms(region.parameter)

    def _quantize(self, name: str, start: int) -> None:
        weight = self.weights[name]
        form = self.forms(name)[WEIGHT]
        values = torch.empty(weight.shape, dtype=form.torch_dtype, device=weight.device)
        self.source.read([Region(name, WEIGHT, form, start, values.view(-1))])
        weight.copy_(values)
