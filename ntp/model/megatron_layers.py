"""The specs of a model's layers, with our modules in the places of some of megatron-core's.

| megatron-core's | ours | because that one |
| norms | `Norm` | refuses sequence parallelism, although a norm works on one position at a time |
| DotProductAttention | `ntp.model.attention` | keeps all scores, and refuses latent attention |
| MoELayer | `ntp.model.experts` | needs as many experts on each slot |
| projections down | `ntp.model.latent` | cuts them evenly |

A hybrid model is a GPT whose layers have either a mixer or an MLP, as HybridModel's have.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from dataclasses import fields, is_dataclass, replace
from functools import partial
from typing import Any, Final

from torch import Tensor, nn

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.model import recurrent
from everstep.ntp.model.attention import CausalAttention, engine_attention
from everstep.ntp.model.experts import ExpertShard
from everstep.ntp.model.latent import whole_linear
from everstep.ntp.model.slot import Slot
from everstep.ntp.model.split_kv_groups import SplitKvGroups

HYBRID_LAYERS: Final = {
    "*": "attention_layer",
    "-": "mlp_layer",
    "E": "moe_layer",
    "M": "mamba_layer",
}


def layer_specs(spec: Any, config: Any, slot: Slot) -> tuple[list[Any], Any]:
    """The spec of each layer of the whole model for a slot with `config`, and the final norm's.

    `spec` is that of a `Definition`. Raises ModelRefused.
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
            f"the layer spec is {found}, and num_layers is {config.num_layers}; give a ModuleSpec "
            "for all layers, or a list or TransformerBlockSubmodules with one for each"
        )
    ours = {key: _ours(each, slot) for key, each in {id(each): each for each in layers}.items()}
    norm = _ours(getattr(spec, "layer_norm", None) or Norm, slot)
    return [ours[id(each)] for each in layers], norm


def with_split_kv_groups(spec: Any, split_kv_groups: SplitKvGroups, place: str = "") -> Any:
    """A copy of a layer's spec for a slot that owns query heads."""
    if place == "linear_qkv":
        return builder(partial(split_kv_groups.projection, spec))
    return _with_parts(spec, lambda part, name: with_split_kv_groups(part, split_kv_groups, name))


def with_context(spec: Any, slot: Slot, place: str = "") -> Any:
    """A copy of a layer's spec for a slot that shares its sequences; Transformer Engine's core of
    attention makes way too, as it knows even cuts only."""
    if place == "core_attention":
        return builder(partial(CausalAttention, slot=slot))
    return _with_parts(spec, lambda part, name: with_context(part, slot, name))


def without_pre_norms(spec: Any, place: str = "") -> Any:
    """A copy of a layer's spec that has no norm before attention or before the MLP."""
    from megatron.core.extensions import transformer_engine as engine
    from megatron.core.transformer.identity_op import IdentityOp

    if place in ("input_layernorm", "pre_mlp_layernorm"):
        return IdentityOp
    is_fused = getattr(spec, "__name__", "") == "TELayerNormColumnParallelLinear"
    if is_fused and place in ("linear_qkv", "linear_fc1"):
        return engine.TEColumnParallelLinear
    return _with_parts(spec, without_pre_norms)


def builder(make: Callable[..., nn.Module]) -> type:
    """A function as a class: megatron-core calls nothing else to build a module."""
    return type("Builder", (), {"__new__": lambda _, *some, **named: make(*some, **named)})


class Norm:
    """Builds torch's norm of the configured kind."""

    def __new__(  # type: ignore[misc]
        cls, config: Any, hidden_size: int, eps: float = 1e-5, **_unused: Any
    ) -> nn.Module:
        kind = nn.RMSNorm if config.normalization == "RMSNorm" else nn.LayerNorm
        if config.layernorm_zero_centered_gamma:
            return _ZeroCentered(kind(hidden_size, eps=eps))
        return kind(hidden_size, eps=eps)


class _ZeroCentered(nn.Module):
    """A norm whose weight is what it adds to 1."""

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
            "layer spec; have a provider return one with that module in the place of attention"
        )
    has_engine = config.transformer_impl == "transformer_engine"
    if config.heterogeneous_block_specs:
        from megatron.core.models.gpt.heterogeneous import heterogeneous_layer_specs as specs

        return specs.get_gpt_heterogeneous_layer_spec(config, has_engine)
    if config.multi_latent_attention and config.qk_layernorm and config.q_lora_rank is None:
        return _without_query_norm(config)
    return get_gpt_decoder_block_spec(config, has_engine)


def _without_query_norm(config: Any) -> Any:
    """The usual block for latent attention whose queries have no latent, as in DeepSeek-V2-Lite.
    With qk_layernorm, megatron-core 0.21 would insist on a norm for them."""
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
    """The usual block with delta nets; megatron-core's spec for that needs Transformer Engine."""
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
    """The spec of one layer of a hybrid model: that of the spec of its `stack`, if it has one."""
    from megatron.core.transformer.identity_op import IdentityFuncOp, IdentityOp

    if symbol not in HYBRID_LAYERS:
        raise ModelRefused(f"hybrid_layer_pattern has {symbol!r}; use {' '.join(HYBRID_LAYERS)}")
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
    """A copy of a spec, or of the part of one that is at `place`, with our modules."""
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
    """A copy of a spec whose parts are `changed`, each with its name."""
    if isinstance(spec, partial):
        return partial(spec, **{name: changed(each, name) for name, each in spec.keywords.items()})
    if is_dataclass(spec) and not isinstance(spec, type):
        parts = {f.name: changed(getattr(spec, f.name), f.name) for f in fields(spec)}
        return replace(spec, **parts)
    return spec


def _refuse_own_parts(arguments: dict[str, Any]) -> None:
    """A user's module within a MoELayer would be passed over."""
    for place, part in vars(arguments["submodules"]).items():
        built = getattr(part, "func", None) or getattr(part, "module", part)
        if not getattr(built, "__module__", "megatron.core").startswith("megatron.core"):
            raise ModelRefused(
                f"MoELayer has {built.__name__} as its {place}, but everstep computes these layers "
                "itself; say it with the moe_ fields of the configuration"
            )
