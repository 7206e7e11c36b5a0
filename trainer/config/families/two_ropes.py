"""The config.json keys of models whose sliding-window layers have a separate, unscaled RoPE.

transformers 5 nests `rope_parameters` by the type of layer. transformers 4 has `rope_theta` and
`rope_scaling` for the layers with full attention.
"""

from __future__ import annotations

from typing import Any, Final

from everstep.trainer.config.families.family import Keys, Ours, Theirs, window_keys

USUAL_WINDOW: Final = 4096


def window_base(keys: Keys, default: Any) -> Any:
    """Remove the RoPE base of the sliding-window layers from `rope_parameters`, and return it.

    The remaining `rope_parameters` describe the other layers, in the form common to all families.
    """
    nested = Keys(keys.take("rope_parameters", default={}))
    sliding = Keys(nested.take("sliding_attention", default={}))
    full = nested.take("full_attention", default={})
    keys["rope_parameters"] = {**nested, **full, **keys.take("rope_scaling", default={})}
    sliding.choice("rope_type", "default")
    base = sliding.take("rope_theta", default=default)
    sliding.refuse_rest()
    return base


def two_rope_keys(ours: Ours, theirs: Theirs, base: float) -> Theirs:
    """Return config.json's sliding-window keys and `rope_parameters`.

    `base` is the RoPE base of the sliding-window layers.
    """
    sliding = {"rope_type": "default", "rope_theta": float(base)}
    nested = {"full_attention": theirs["rope_parameters"], "sliding_attention": sliding}
    return sized_window_keys(ours) | {"rope_parameters": nested}


def sized_window_keys(ours: Ours) -> Theirs:
    """Return config.json's sliding-window keys, with a window size even if no layer uses it."""
    found = window_keys(ours)
    return found | {"sliding_window": found["sliding_window"] or USUAL_WINDOW}
