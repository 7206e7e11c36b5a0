"""SmolLM3: a Llama in which some layers have no rotary embedding."""

from __future__ import annotations

from typing import Final

from everstep.trainer.config.families.family import Family, Keys, Ours, Theirs, window_keys, windows
from everstep.trainer.config.families.llama import LLAMA


def _smollm3(keys: Keys, ours: Ours) -> Ours:
    layers = range(ours["num_layers"])
    every = keys.take("no_rope_layer_interval", default=4)
    given = keys.take("no_rope_layers", default=())
    skips = [int(not (given[n] if n < len(given) else (n + 1) % every)) for n in layers]
    slides = keys.pop("use_sliding_window", False)
    keys.pop("max_window_layers", None)  # No reader of this family uses it.
    return {
        **LLAMA.settings(keys, ours),
        **windows(keys, ours, lambda n: bool(slides and skips[n])),
        "no_rope_freq": skips,
    }


def _smollm3_keys(ours: Ours, theirs: Theirs) -> Theirs:
    return {
        **LLAMA.keys(ours, theirs),
        **window_keys(ours),
        "use_sliding_window": bool(ours["window_size"]),
        "no_rope_layers": [1 - skips for skips in ours["no_rope_freq"]],
        # transformers fails to build a model whose vocabulary lacks its default, 128004.
        "pad_token_id": None,
    }


SMOLLM3: Final = Family(
    "SmolLM3ForCausalLM",
    _smollm3,
    keys=_smollm3_keys,
    defaults={"tie_word_embeddings": True, "num_key_value_heads": 4, "rope_theta": 2_000_000},
)
