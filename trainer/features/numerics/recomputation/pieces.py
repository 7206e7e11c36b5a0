"""Finds the pieces of a model whose output depends only on their inputs, dropout and one GPU."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from torch import nn

from everstep.trainer.features.hangs.probes import attention
from everstep.trainer.hooks import origins

_NORMS: Final = ("LayerNorm", "RMSNorm", "FusedLayerNorm")
_LIBRARIES: Final = ("megatron", "torch", "transformer_engine")
_IN_FP8: Final = ("fp8_dot_product_attention", "fp8_multi_head_attention")
"""With these, attention also depends on scales from earlier calls."""


class Piece(NamedTuple):
    """A core attention or a norm, with its `name` in the model."""

    name: str
    module: nn.Module

    @property
    def role(self) -> str:
        """The end of the name, which the pieces with the same kernels share."""
        return self.name.rpartition(".")[2]


def pieces_of(chunks: Iterable[nn.Module]) -> list[Piece]:
    """Return the pieces that Megatron may compute twice, if it recomputes anything."""
    named = [Piece(*it) for chunk in chunks for it in chunk.named_modules()]
    configs = (getattr(it.module, "config", None) for it in named)
    config = next((it for it in configs if getattr(it, "recompute_granularity", None)), None)
    if config is None or attention.has_graphs(config):
        return []
    return [it for it in named if _is_pure(it.module)]


def _is_pure(module: Any) -> bool:
    kind = type(module)
    if kind.__name__ not in (*_NORMS, *attention.CLASSES):
        return False
    is_stock = origins.full_name(kind.forward).partition(".")[0] in _LIBRARIES
    if not is_stock or ("forward" in vars(module) and origins.is_scripts(module.forward)):
        return False
    if kind.__name__ in _NORMS:
        return True
    has_scales = any(getattr(module.config, it, False) for it in _IN_FP8)
    return not (has_scales or attention.is_shared(module.config))
