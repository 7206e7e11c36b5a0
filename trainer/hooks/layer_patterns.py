"""Reads the layer pattern of a HybridModel, Megatron's successor to GPTModel.

In `*-*E|*E/*E`, each symbol is an attention, MLP or MoE layer, `|` ends a virtual stage, and `/`
begins a depth of multi-token prediction. Plans count *transformer layers*, as a GPTModel has them:
an MLP or MoE layer, with the attention before it.

The pattern must come from the flag or Bridge's config, because a guest with fewer stages moves its
`|`. In Megatron 0.21, a change to a layer's own config during training is noticed only in the first
stage.
"""

from __future__ import annotations

import re
from typing import Any, Final

from everstep.trainer.hooks.names import Name

GPT_MODEL: Final = "megatron.core.models.gpt:GPTModel"
HYBRID_MODEL: Final = "megatron.core.models.hybrid.hybrid_model:HybridModel"

_OTHER_LAYERS: Final = {
    "M": "a Mamba layer",
    "G": "a gated delta net layer",
    "K": "a Kimi delta attention layer",
    "D": "a DeepSeek sparse attention layer",
    **dict.fromkeys("CHW", "a DeepSeek-V4 attention layer"),
}


def model_classes() -> tuple[type[Any], ...]:
    """Return GPTModel, and HybridModel if this Megatron has it."""
    names = map(Name.parse, (GPT_MODEL, HYBRID_MODEL))
    return tuple(name.in_use() for name in names if not name.missing())


def pattern_of(holder: Any) -> str:
    """Return the pattern of Megatron's flags or of a built model, or "" if there is none."""
    fields = vars(holder)
    return fields.get("hybrid_layer_pattern") or fields.get("hybrid_override_pattern") or ""


def lacks_pattern(model: Any) -> bool:
    """Return whether this is a HybridModel whose layers may each have their own settings."""
    return hasattr(model, "hybrid_layer_pattern") and not pattern_of(model)


def other_layer(pattern: str) -> str:
    """Name the first layer that is neither attention (`+` is MLA), MLP nor MoE, or return ""."""
    symbol = next((it for it in pattern if it not in "*+-E|/"), "")
    return symbol and f"{_OTHER_LAYERS.get(symbol, 'an unknown layer')} ({symbol})"


def transformer_layers(pattern: str) -> list[str]:
    """Return the symbols of each transformer layer. Attention at the end joins the last one."""
    return re.findall(r"[*+]*[-E](?:[*+]+$)?", re.sub("[|/]", "", pattern))
