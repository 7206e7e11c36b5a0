"""OLMo 2 and 3: norms only after attention and MLP, and QK norms across all heads."""

from __future__ import annotations

from typing import Final

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.families.family import Family, Keys, Ours, Theirs, windows
from everstep.trainer.config.families.two_ropes import USUAL_WINDOW, two_rope_keys, window_base


def _olmo2(_keys: Keys, _ours: Ours) -> Ours:
    return {
        "pre_layernorm": False,
        "post_layernorm": True,
        "qk_layernorm": True,
        "qk_layernorm_across_heads": True,
    }


def _olmo3(keys: Keys, ours: Ours) -> Ours:
    sliding = window_base(keys, None)
    full = keys["rope_parameters"].get("rope_theta", keys["rope_theta"])
    # transformers 4 has one base for all layers of this family, and would misread an export.
    if sliding not in (None, full):
        raise ModelRefused(
            f"config.json has rope_theta {sliding} for sliding_attention and {full} for "
            "full_attention, but everstep supports OLMo 3 only with one base. Make them equal."
        )
    if found := windows(keys, ours, lambda n: (n + 1) % 4 != 0):
        found["window_rotary_base"] = "same"
    return _olmo2(keys, ours) | found


def _olmo2_keys(_ours: Ours, _theirs: Theirs) -> Theirs:
    return {"attention_bias": False}


def _olmo3_keys(ours: Ours, theirs: Theirs) -> Theirs:
    return _olmo2_keys(ours, theirs) | two_rope_keys(ours, theirs, ours["rotary_base"])


OLMO2: Final = Family("Olmo2ForCausalLM", _olmo2, keys=_olmo2_keys, defaults={"rms_norm_eps": 1e-5})
OLMO3: Final = Family(
    "Olmo3ForCausalLM",
    _olmo3,
    keys=_olmo3_keys,
    defaults={"rms_norm_eps": 1e-5, "rope_theta": 500_000, "sliding_window": USUAL_WINDOW},
)
