"""Adapts rotary position embeddings (RoPE) to a rank's sequence positions and to other bases."""

from __future__ import annotations

from copy import copy
from typing import Any, Final

import torch
from torch import Tensor, nn

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.global_state import clear_method_caches
from everstep.ntp.uneven.model.slot import Slot

SAME_BASE: Final = "same"
"""The value of `window_rotary_base` that follows the model's `rotary_base`, even after a training
stage changes it."""


def rotate_own_positions(model: nn.Module, slot: Slot) -> None:
    """Add hooks that build RoPE tables for the whole sequence and select this CP rank's part.

    In a packed sequence, a token's position is counted within its document.
    """

    def whole(_module: nn.Module, given: tuple[Any, ...]) -> tuple[Any, ...] | None:
        return (slot.context.whole_length, *given[1:]) if slot.context else None

    def own(_module: nn.Module, _given: Any, output: Any) -> Any:
        positions, context = slot.sequences.positions, slot.context
        if positions is None and context is None:
            return output
        table, *more = (output,) if isinstance(output, Tensor) else output
        # From [positions, 1, 1, channels] to [own positions, batch or 1, 1, channels].
        table = table[context.positions] if context and positions is None else table[positions, 0]
        return (table, *more) if more else table

    for name, module in model.named_modules():
        if name.endswith("rotary_pos_emb"):
            module.register_forward_pre_hook(whole)
            module.register_forward_hook(own)


def rotate_windows(chunk: Any) -> None:
    """Give a model chunk's sliding-window attention layers their own, unscaled RoPE.

    This does nothing unless the configuration sets `window_rotary_base`.
    """
    from megatron.core.models.common.embeddings import RotaryEmbedding

    config = chunk.config
    if not (base := config.window_rotary_base):
        return
    chunk.window_rotary_pos_emb = rotary = RotaryEmbedding(
        config.kv_channels,
        config.rotary_percent,
        config.rotary_interleaved,
        rotary_base=config.rotary_base if base == SAME_BASE else base,
        use_cpu_initialization=config.use_cpu_initialization,
        cp_group=chunk.pg_collection.cp,
    )

    def replaced(_attention: nn.Module, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
        return given, named | {"rotary_pos_emb": rotary(len(named["rotary_pos_emb"]))}

    for module in chunk.modules():
        if hasattr(module, "linear_qkv") and _has_window_base(config, module.layer_number):
            module.register_forward_pre_hook(replaced, with_kwargs=True)


def layer_config(config: Any, layer_number: int) -> Any:
    """Return the configuration for a layer, counted from 1.

    Attention reads YaRN's factor for queries and keys from the configuration, so a layer with
    unscaled RoPE needs a copy without that factor.
    """
    if hasattr(config, "yarn_rotary_scaling_factor") and _has_window_base(config, layer_number):
        config = copy(config)
        config.yarn_rotary_scaling_factor = 1.0
    return config


def _has_window_base(config: Any, layer_number: int) -> bool:
    from megatron.core.transformer.utils import is_layer_window_attention

    return bool(config.window_rotary_base) and bool(
        is_layer_window_attention(config.window_size, config.window_attn_skip_freq, layer_number)
    )


def fuse_where_possible(attention: nn.Module, config: Any, slot: Slot) -> None:
    """Turn the fused RoPE kernels off for the microbatches that they cannot compute.

    The kernels use the same positions for all sequences, and the MLA kernel always counts positions
    from 0.
    """
    fused = [n for n in ("apply_rope_fusion", "fused_single_qkv_rope") if getattr(config, n, False)]
    most = 0 if config.multi_latent_attention else 1

    def choose(_module: nn.Module, _given: Any) -> None:
        vars(config).update(dict.fromkeys(fused, len(slot.sequences.starts) <= most))

    if fused:
        attention.register_forward_pre_hook(choose)


def set_rotary_base(chunk: Any, base: int | None) -> None:
    """Recompute a chunk's RoPE frequencies for `base`, or for its configured base if None.

    Raises ModelRefused if the model has no rotary embedding.
    """
    config = chunk.config
    base = base or config.rotary_base
    if base == getattr(chunk, "current_rotary_base", config.rotary_base):
        return
    if not config.multi_latent_attention and not hasattr(chunk, "rotary_pos_emb"):
        raise ModelRefused(
            "A training stage sets rotary_base, but position_embedding_type is "
            f"{config.position_embedding_type}. Remove rotary_base from the stage."
        )
    if config.multi_latent_attention:
        # Each of its layers has an embedding of its own.
        for name, module in chunk.named_modules():
            if name.endswith(".self_attention.rotary_pos_emb"):
                _set_base(module, base, config.qk_pos_emb_head_dim, config, is_on_cpu=False)
    else:
        rotary = chunk.rotary_pos_emb
        _set_base(rotary, base, config.kv_channels, config, config.use_cpu_initialization)
        if config.rope_scaling:
            rotary.inv_freq = rotary._apply_scaling(rotary.inv_freq, config.rope_scaling_factor)
        scale_band(chunk)
        if config.window_rotary_base == SAME_BASE:
            rotary = chunk.window_rotary_pos_emb
            _set_base(rotary, base, config.kv_channels, config, config.use_cpu_initialization)
    chunk.current_rotary_base = base
    clear_method_caches([chunk])


def scale_band(chunk: Any) -> None:
    """Apply Llama 3's RoPE frequency scaling, if the configuration sets `rope_scaling_band`."""
    if band := chunk.config.rope_scaling_band:
        rotary, factor = chunk.rotary_pos_emb, chunk.config.rope_scaling_factor
        rotary.inv_freq = rotary._apply_scaling(rotary.inv_freq, factor, *band)


def _set_base(rotary: Any, base: int, channels: int, config: Any, is_on_cpu: bool) -> None:
    """Recompute the frequencies of the RoPE module `rotary` for a new rotary `base`.

    The formula and the device are those of the module's constructor, so the rounding is the same.
    """
    device = "cpu" if is_on_cpu else torch.cuda.current_device()

    def periods(count: int) -> Tensor:
        return base ** (torch.arange(0, count, 2, dtype=torch.float32, device=device) / count)

    if hasattr(rotary, "inv_freq_extra"):  # YaRN
        rotary.rotary_base = base
        rotary.inv_freq_extra = 1.0 / periods(rotary.dim)
        rotary.inv_freq_inter = 1.0 / (rotary.scaling_factor * periods(rotary.dim))
        # Invalidate the sines and cosines that the module caches for the fused kernel.
        rotary.max_seq_len_cached = 0
    else:
        rotary.inv_freq = 1.0 / periods(int(channels * min(1.0, config.rotary_percent)))
