"""Finds what a script or a fork does that a guest would not reproduce, where no flag shows it."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator, Sequence
from typing import Any, Final

from everstep.trainer.features.reduced_tp.guest_model.limits import sizes_of
from everstep.trainer.features.reduced_tp.guest_model.model import flags_of
from everstep.trainer.hooks import hooks, library
from everstep.trainer.hooks.layer_patterns import lacks_pattern, model_classes, pattern_of

_LIBRARIES: Final = ("transformer_engine.", "torch.")
_MEGATRONS_LAYERS: Final = """
    GPTModel TransformerBlock TransformerLayer MoETransformerLayer IdentityOp IdentityFuncOp
    HybridStack MLPLayer MultiTokenPredictionBlock MultiTokenPredictionLayer

    LanguageModelEmbedding VocabParallelEmbedding RotaryEmbedding MultimodalRotaryEmbedding
    YarnRotaryEmbedding FusedLayerNorm L2Norm TEFusedResidualRMSNorm

    ColumnParallelLinear RowParallelLinear TELinear TEColumnParallelLinear TERowParallelLinear
    TELayerNormColumnParallelLinear TELMHeadColumnParallelLinear ColumnParallelLinearGathered
    TELayerNormColumnParallelLinearGathered LinearCrossEntropyModule

    SelfAttention MLASelfAttention FusedMLASelfAttention AbsorbedMLASelfAttention
    DotProductAttention TEDotProductAttention FusedScaleMaskSoftmax SoftmaxOne

    MLP TEFusedMLP TEFusedMLPWithGroupedLinear MoELayer TopKRouter SequentialMLP TEGroupedMLP
    TEColumnParallelGroupedLinear TERowParallelGroupedLinear SharedExpertMLP FusedSharedExpertMLP

    HyperConnectionTransformerLayer HyperConnectionModule HyperConnectionResidualConnection
    WideResidualTransformerLayer LearnedWideResidualRetention StreamwiseSigmoidMap
    StreamwiseSigmoidResidualReadout StreamwiseSigmoidWideResidualConnection
    StreamwiseSigmoidWideResidualRead
"""
"""A transformer's layers in NVIDIA's releases and `dev` branch. They are listed because a fork adds
its own to the same package. `limits` has the flags of those that cannot be padded."""
_ATTENTION_VARIANTS: Final = """
    GatedDeltaNet GatedDeltaNet2 KimiDeltaAttention TEGatedDeltaNetAttention DSAttention DSAIndexer
    DSGroupedSelfAttention DSGQACoreAttention SimplifiedDSGQAIndexer DSv4HybridSelfAttention
    CompressedSparseAttention Compressor CSAIndexer
"""
"""These cannot be padded. If a spec adds one without its flag, `limits` has not ruled that out."""


def why_not_padded(model: Sequence[Any]) -> str:
    """Return why this model, built at full TP, cannot be padded for reduced TP, or "" if it can."""
    from megatron.core.utils import unwrap_model

    return next((why for chunk in unwrap_model(list(model)) for why in _obstacles(chunk)), "")


def _obstacles(chunk: Any) -> Iterator[str]:
    kind = type(chunk)
    if kind not in model_classes():
        yield f"the model is a {kind.__name__}, and everstep can pad only a GPTModel or HybridModel"
    for name, module in chunk.named_modules():
        mask = getattr(module, "attn_mask_type", None) if name.endswith(".self_attention") else None
        if mask is not None and "causal" not in mask.name and chunk.config.sequence_parallel:
            yield f"{name} is not causal, so its tokens would attend to the padding of a sequence"
    # A guest pads the flags, so that everything that the script derives from them follows.
    loop = library.current()
    flags = Namespace(**vars(loop.arguments()) | vars(loop.parsed_arguments()))
    if lacks_pattern(chunk):
        yield "the HybridModel has no layer pattern, so its layers may have sizes of their own"
    if pattern_of(chunk) != pattern_of(flags):
        yield (
            f"the script builds its model with the layer pattern {pattern_of(chunk)!r}, and the "
            f"flags say {pattern_of(flags)!r}"
        )
    for flag, size in flags_of(sizes_of(flags)).items():
        built = getattr(chunk.config, flag.replace("num_experts", "num_moe_experts"))
        if built != size and (size or built):
            yield f"the script builds its model with {flag} {built}, and the flags say {size}"


def unknown_layer(model: Sequence[Any]) -> str:
    """Describe a layer that is not known to give the same results in a guest, or return ""."""
    from megatron.core.utils import unwrap_model

    known = set(_MEGATRONS_LAYERS.split())
    chunks = unwrap_model(list(model))
    if getattr(chunks[0].config, "experimental_attention_variant", None):
        known.update(_ATTENTION_VARIANTS.split())
    layers = (it for chunk in chunks for it in chunk.named_modules())
    for name, kind in ((name, type(layer)) for name, layer in layers if name):
        if kind.__module__.startswith(_LIBRARIES):
            continue
        if not kind.__module__.startswith("megatron.core.") or kind.__name__ not in known:
            return f"{name} is a {kind.__name__}, whose results zero padding might change"
        source = getattr(kind.forward, "__module__", "")
        if not source.startswith(("megatron.core.", *_LIBRARIES)):
            return f"{name} has its forward from {source}, whose results zero padding might change"
    return ""


def skipped_code(callback: str) -> str:
    """Describe code of the script that only the full replicas would run, or return "".

    `callback` names a training event for which the script has a callback, or is empty.
    """
    if callback:
        return f"the script has an {callback} callback, which guests would not run"
    if hooks.is_changed_by_script("train_step"):
        return "the script has its own train_step, which guests would not run"
    return ""
