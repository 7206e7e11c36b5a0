"""Layer specs in which everstep's modules replace some of megatron-core's.

| megatron-core's module | replacement | reason |
| norms | `Norm` | They reject sequence parallelism, although norms work per position. |
| DotProductAttention | `ntp.uneven.model.attention` | It keeps all scores, and rejects MLA. |
| MoELayer | `ntp.uneven.model.experts` | It needs the same number of experts on each TP rank. |
| MLA down projections | `ntp.uneven.model.latent` | They are sharded evenly. |

A hybrid model is built as a GPT whose layers have either a mixer or an MLP, as in HybridModel.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import fields, is_dataclass, replace
from functools import partial
from typing import Any, Final

from torch import Tensor, nn

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model import recurrent
from everstep.ntp.uneven.model.attention import CausalAttention, engine_attention
from everstep.ntp.uneven.model.experts import ExpertShard
from everstep.ntp.uneven.model.latent import whole_linear
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.split_kv_groups import SplitKvGroups

HYBRID_LAYERS: Final = {
    "*": "attention_layer",
    "-": "mlp_layer",
    "E": "moe_layer",
    "M": "mamba_layer",
}


def layer_specs(spec: Any, config: Any, slot: Slot) -> tuple[list[Any], Any]:
    """Return the specs of all layers and of the final norm, for a TP rank with `config`.

    `spec` is a `Definition.spec`. Raises ModelRefused.
    """
    from megatron.core.transformer.spec_utils import ModuleSpec

    recurrent.provide_kernels(config)
    if callable(spec) and not isinstance(spec, ModuleSpec):
        spec = spec(config)
    if config.hybrid_layer_pattern:
        spec = [_hybrid_layer(spec, config, symbol) for symbol in config.hybrid_layer_pattern]
    spec = spec or _usual_block(config)
    layers = getattr(spec, "layer_specs", spec)
    layers = [layers] * config.num_layers if isinstance(layers, ModuleSpec) else layers
    if not isinstance(layers, list) or len(layers) != config.num_layers:
        found = f"{len(layers)} layers" if isinstance(layers, list) else type(layers).__name__
        raise ModelRefused(
            f"The layer spec is {found}, but num_layers is {config.num_layers}. Give one "
            "ModuleSpec for all layers, or a list or TransformerBlockSubmodules with one per layer."
        )
    ours = {
        key: _ours(layer, slot) for key, layer in {id(layer): layer for layer in layers}.items()
    }
    norm = _ours(getattr(spec, "layer_norm", None) or Norm, slot)
    return [ours[id(layer)] for layer in layers], norm


def with_split_kv_groups(spec: Any, split_kv_groups: SplitKvGroups, place: str = "") -> Any:
    """Return a copy of a layer spec for a TP rank that owns query heads instead of KV groups."""
    if place == "linear_qkv":
        return builder(partial(split_kv_groups.projection, spec))
    return _with_parts(spec, lambda part, name: with_split_kv_groups(part, split_kv_groups, name))


def with_context(spec: Any, slot: Slot, place: str = "") -> Any:
    """Return a copy of a layer spec for context parallelism.

    Transformer Engine's core attention is replaced too, because it supports only even splits.
    """
    if place == "core_attention":
        return builder(partial(CausalAttention, slot=slot))
    return _with_parts(spec, lambda part, name: with_context(part, slot, name))


def without_pre_norms(spec: Any, place: str = "") -> Any:
    """Return a copy of a layer spec without the norms before attention and before the MLP."""
    from megatron.core.extensions import transformer_engine as engine
    from megatron.core.transformer.identity_op import IdentityOp

    if place in ("input_layernorm", "pre_mlp_layernorm"):
        return IdentityOp
    is_fused = getattr(spec, "__name__", "") == "TELayerNormColumnParallelLinear"
    if is_fused and place in ("linear_qkv", "linear_fc1"):
        return engine.TEColumnParallelLinear
    return _with_parts(spec, without_pre_norms)


def builder(make: Callable[..., nn.Module]) -> type:
    """Wrap a function in a class, because megatron-core builds modules only from classes."""
    return type("Builder", (), {"__new__": lambda _, *some, **named: make(*some, **named)})


class Norm:
    """A factory for torch's RMSNorm or LayerNorm, as the configuration selects."""

    def __new__(  # type: ignore[misc]
        cls, config: Any, hidden_size: int, eps: float = 1e-5, **_unused: Any
    ) -> nn.Module:
        kind = nn.RMSNorm if config.normalization == "RMSNorm" else nn.LayerNorm
        if config.layernorm_zero_centered_gamma:
            return _ZeroCentered(kind(hidden_size, eps=eps))
        return kind(hidden_size, eps=eps)


class _ZeroCentered(nn.Module):
    """A norm with zero-centered gamma, which scales by 1 + weight."""

    def __init__(self, norm: Any) -> None:
        super().__init__()
        self.weight = nn.init.zeros_(norm.weight)
        self.bias = getattr(norm, "bias", None)
        self._plain = type(norm)(norm.normalized_shape, eps=norm.eps, elementwise_affine=False)

    def forward(self, hidden: Tensor) -> Tensor:
        plain: Tensor = self._plain(hidden)
        # In half precision 1 + weight would lose most of a small weight.
        scaled = plain.addcmul(plain, self.weight)
        return scaled if self.bias is None else scaled + self.bias


def _usual_block(config: Any) -> Any:
    from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec

    if config.experimental_attention_variant in recurrent.DELTA_NET:
        return _with_delta_nets(config)
    if variant := config.experimental_attention_variant:
        raise ModelRefused(
            f"experimental_attention_variant is {variant}, for which megatron-core has no local "
            "layer spec. Have a provider return a spec that uses this module as its attention."
        )
    has_engine = config.transformer_impl == "transformer_engine"
    if config.heterogeneous_block_specs:
        from megatron.core.models.gpt.heterogeneous import heterogeneous_layer_specs as specs

        return specs.get_gpt_heterogeneous_layer_spec(config, has_engine)
    if config.multi_latent_attention and config.qk_layernorm and config.q_lora_rank is None:
        return _without_query_norm(config)
    return get_gpt_decoder_block_spec(config, has_engine)


def _without_query_norm(config: Any) -> Any:
    """Return the default block spec for MLA without a query latent, as in DeepSeek-V2-Lite.

    With qk_layernorm, megatron-core 0.21 would require a norm for the missing query latent.
    """
    from megatron.core.transformer.multi_latent_attention import MLASelfAttention

    def plain(config: Any) -> Any:
        (found := copy(config)).qk_layernorm = False
        return found

    def attention(config: Any, **named: Any) -> nn.Module:
        built: Any = MLASelfAttention(config=plain(config), **named)
        epsilon = getattr(config, "attention_latent_norm_epsilon", None) or config.layernorm_epsilon
        built.kv_layernorm = Norm(config, config.kv_lora_rank, epsilon)
        return built  # type: ignore[no-any-return]

    block = _usual_block(plain(config))
    for layer in block.layer_specs:
        layer.submodules.self_attention.module = builder(attention)
    return block


def _with_delta_nets(config: Any) -> Any:
    """Return a transformer block spec in which some layers use gated delta nets as attention.

    megatron-core's own spec for such models needs Transformer Engine.
    """
    plain = copy(config)
    plain.experimental_attention_variant = None
    block = _usual_block(plain)
    parts = {"input_layernorm": Norm, "self_attention": builder(recurrent.delta_net)}
    layers = [
        replace(layer, submodules=replace(layer.submodules, **parts)) if is_delta else layer
        for layer, is_delta in zip(block.layer_specs, recurrent.delta_layers(config), strict=True)
    ]
    return replace(block, layer_specs=layers)


def _hybrid_layer(stack: Any, config: Any, symbol: str) -> Any:
    """Return the spec of one layer of a hybrid model, from the `stack` spec if there is one."""
    from megatron.core.transformer.identity_op import IdentityFuncOp, IdentityOp

    if symbol not in HYBRID_LAYERS:
        raise ModelRefused(
            f"hybrid_layer_pattern has the unknown symbol {symbol!r}. Use only "
            f"{' '.join(HYBRID_LAYERS)}."
        )
    if stack is not None and symbol != "M":
        return getattr(stack.submodules, HYBRID_LAYERS[symbol])
    one = copy(config)
    one.num_layers, one.moe_layer_freq = 1, [int(symbol == "E")]
    (layer,) = _usual_block(one).layer_specs
    parts = {"pre_mlp_layernorm": IdentityOp, "mlp": IdentityOp, "mlp_bda": IdentityFuncOp}
    if symbol in "-E":
        absent = ("input_layernorm", "self_attention", "self_attn_bda")
        parts = dict(zip(absent, parts.values(), strict=True))
    if symbol == "M":
        parts |= {"input_layernorm": Norm, "self_attention": builder(recurrent.mamba)}
    return replace(layer, submodules=replace(layer.submodules, **parts))


def _ours(spec: Any, slot: Slot, place: str = "") -> Any:
    """Return a copy of a module spec in which everstep's modules replace some of megatron-core's.

    `place` is the name of the spec within its parent's submodules.
    """
    built = spec.func if isinstance(spec, partial) else getattr(spec, "module", spec)
    is_megatrons = getattr(built, "__module__", "").startswith("megatron.core")
    match getattr(built, "__name__", "") if is_megatrons else "":
        case "WrappedTorchNorm" | "FusedLayerNorm":
            return Norm
        case "DotProductAttention":
            return builder(partial(CausalAttention, slot=slot))
        case "TEDotProductAttention":
            return builder(partial(engine_attention, spec, slot))
        case "MoELayer":
            _refuse_own_parts(spec.keywords if isinstance(spec, partial) else vars(spec))
            return builder(lambda config, **_: ExpertShard(config, slot))
        case "ColumnParallelLinear" if place in ("linear_q_down_proj", "linear_kv_down_proj"):
            return whole_linear()
    return _with_parts(spec, lambda part, name: _ours(part, slot, name))


def _with_parts(spec: Any, changed: Callable[[Any, str], Any]) -> Any:
    """Return a copy of a spec with each submodule spec replaced by ``changed(part, name)``."""
    if isinstance(spec, partial):
        return partial(spec, **{name: changed(part, name) for name, part in spec.keywords.items()})
    if is_dataclass(spec) and not isinstance(spec, type):
        parts = {f.name: changed(getattr(spec, f.name), f.name) for f in fields(spec)}
        return replace(spec, **parts)
    return spec


def _refuse_own_parts(arguments: dict[str, Any]) -> None:
    """Raise ModelRefused if a MoELayer contains a custom module, which would be ignored."""
    for place, part in vars(arguments["submodules"]).items():
        built = getattr(part, "func", None) or getattr(part, "module", part)
        if not getattr(built, "__module__", "megatron.core").startswith("megatron.core"):
            raise ModelRefused(
                f"MoELayer has {built.__name__} as its {place}, but everstep computes these layers "
                "itself. Remove the module, and use the moe_* fields of the configuration instead."
            )
