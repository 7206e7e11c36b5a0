"""Dropout whose masks are the same at any layout, in any microbatch and in any rerun.

No random generator is involved. A hash decides whether an element is dropped. It covers the
sample's key, the *site* in the model, the position in the whole sequence, and the channel. In
attention, the global head number and the key's position replace the channel. The hash combines a
row hash with a column hash, so only a few operations work on tensors as large as the mask.

These functions determine the training result. Changing them gives resumed runs different masks.
"""

from __future__ import annotations

from enum import IntEnum
from functools import lru_cache, partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from everstep.ntp.layout.atoms import KV_GROUP, QUERY_HEAD
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.slot import Slot

_FACTORS: Final = 0x85EBCA6B - 2**32, 0xC2B2AE35 - 2**32
"""The multipliers of MurmurHash3's finalizer (Appleby 2011), as signed 32-bit integers."""
_STRIDE: Final = 0x9E3779B9
"""2**32 divided by the golden ratio. Its multiples are spread evenly."""


class DropoutSite(IntEnum):
    """The points in a layer at which dropout is applied."""

    EMBEDDING = 0
    SCORES = 1
    AFTER_ATTENTION = 2
    AFTER_MLP = 3

    def of(self, layer: int) -> int:
        """Return a model-wide ID for this dropout in `layer`, a global layer number from 0."""
        return layer * len(DropoutSite) + self


def hidden_dropout(slot: Slot, config: Any, site: int, hidden: Tensor) -> Tensor:
    """Apply dropout to `hidden` states of shape ``[sequence, batch, channels]``.

    With sequence parallelism, `hidden` is the TP rank's part of the sequence.
    """
    if not (config.hidden_dropout and slot.sequences.keys):
        return hidden
    start = slot.group.rank() * len(hidden) if config.sequence_parallel else 0
    own = slice(start, start + len(hidden))
    if (context := slot.context) is None:
        positions = hashes(own.stop, hidden.device)[own]
    else:
        positions = hashes(context.whole_length, hidden.device)[context.positions[own]]
    rows = _rows(slot, site, positions).unsqueeze(-1)
    return dropped(hidden, config.hidden_dropout, rows, hashes(hidden.shape[-1], hidden.device))


def query_hashes(slot: Slot, site: int, query: Tensor, stop: int) -> Tensor:
    """Return a hash for each query and head, from which attention's dropout mask is derived.

    The result is ``[queries, batch, heads, 1]``. `query` has this TP rank's queries for the
    positions just before `stop`.
    """
    axis, device = QUERY_HEAD if slot.all_heads else KV_GROUP, query.device
    runs, atom_heads = slot.owned[axis], query.shape[2] // slot.atoms(axis)
    table = hashes(max(run.stop for run in runs) * atom_heads, device)
    heads = torch.cat([table[run.start * atom_heads : run.stop * atom_heads] for run in runs])
    rows = _rows(slot, site, hashes(stop, device)[stop - len(query) :])
    return _mixed(rows.unsqueeze(-1) ^ heads).unsqueeze(-1)


def dropped(values: Tensor, rate: float, rows: Tensor, columns: Tensor) -> Tensor:
    """Apply dropout to `values`, given row and column hashes that broadcast to their shape."""
    # Both are well mixed already, and only the upper bits of the result matter.
    bits = _folded((rows ^ columns).mul_(_FACTORS[0]), 16).mul_(_FACTORS[1])
    return values.masked_fill(bits < int(rate * 2**32) - 2**31, 0.0) * (1 / (1 - rate))


def hashes(count: int, device: torch.device) -> Tensor:
    """Return the int32 hashes of the numbers below `count`."""
    return _table(1 << (count - 1).bit_length(), device)[:count]


def drop_in_layer(layer: Any, slot: Slot, config: Any, number: int) -> None:
    """Replace megatron-core's dropout before the two residual connections of layer `number`.

    Raises ModelRefused if the layer adds its residuals in another way.
    """
    from megatron.core.fusions.fused_bias_dropout import get_bias_dropout_add
    from megatron.core.transformer.identity_op import IdentityFuncOp

    # These subclasses of megatron-core 0.21 drop inside their connections.
    is_usual = not type(layer).__name__.startswith(("HyperConnection", "WideResidual"))
    for name, place in (
        ("self_attn_bda", DropoutSite.AFTER_ATTENTION),
        ("mlp_bda", DropoutSite.AFTER_MLP),
    ):
        given = getattr(layer, name, None)
        if is_usual and given is get_bias_dropout_add:
            add = partial(_bias_dropout_add, slot, config, place.of(number))
            setattr(layer, name, lambda _training, _fused, add=add: add)
        elif not isinstance(given, IdentityFuncOp):
            raise ModelRefused(
                f"hidden_dropout is {config.hidden_dropout}, but layer {number + 1} does not use "
                f"megatron-core's get_bias_dropout_add as its {name}, so its dropout masks would "
                "depend on the parallel layout. Set hidden_dropout to 0."
            )


def refuse_other_dropout(model: nn.Module) -> None:
    """Raise ModelRefused if the model contains an active torch.nn.Dropout."""
    for name, module in model.named_modules():
        if isinstance(module, nn.Dropout) and module.p:
            raise ModelRefused(
                f"{name} is a torch.nn.Dropout, whose masks would depend on the parallel layout. "
                "Remove it. hidden_dropout already applies to the output of each mixer and MLP."
            )


def _bias_dropout_add(
    slot: Slot,
    config: Any,
    site: int,
    output: tuple[Tensor, Tensor | None],
    residual: Tensor,
    _rate: float,
) -> Tensor:
    hidden, bias = output
    hidden = hidden if bias is None else hidden + bias
    return residual + hidden_dropout(slot, config, site, hidden)


def _rows(slot: Slot, site: int, positions: Tensor) -> Tensor:
    """Return a hash for each token, ``[sequence, batch]``, from which a dropout mask is derived.

    `site` identifies the dropout in the model, and `positions` has the hashes of the sequence
    positions.
    """
    tokens = positions.unsqueeze(-1) ^ slot.sequences.device_keys
    return _mixed(tokens.add_(site * _STRIDE % 2**32 - 2**31))


@lru_cache(16)
def _table(count: int, device: torch.device) -> Tensor:
    return _mixed(torch.arange(1, count + 1, dtype=torch.int32, device=device))


def _mixed(bits: Tensor) -> Tensor:
    """Apply MurmurHash3's finalizer in place. The multiplications wrap around."""
    for shift, factor in zip((16, 13), _FACTORS, strict=True):
        _folded(bits, shift).mul_(factor)
    return _folded(bits, 16)


def _folded(bits: Tensor, shift: int) -> Tensor:
    # torch's right shift extends the sign bit, which the mask removes.
    return bits.bitwise_xor_((bits >> shift).bitwise_and_((1 << 32 - shift) - 1))
