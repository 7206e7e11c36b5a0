"""GPT models defined by their sizes, for code that needs tensor specs but no job."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

from everstep.ntp.layout.atoms import AtomCounts, TensorSpec
from everstep.ntp.layout.model_metadata import ModelMetadata
from everstep.ntp.layout.stages import stage_chunks, stage_specs
from everstep.trainer.own_loop.model.metadata import metadata_of
from everstep.trainer.own_loop.model.request import Request


@dataclass(frozen=True, slots=True)
class ModelShape:
    """The sizes of a GPT.

    With ``bias``, linear layers have a bias. With ``norm_bias``, norms are LayerNorms. With
    ``experts``, every layer has that many experts of ``expert_ffn`` columns each.
    """

    layers: int
    hidden: int
    heads: int
    kv_groups: int
    kv_channels: int
    ffn: int
    vocab: int
    gated: bool
    bias: bool
    tied: bool
    norm_bias: bool = False
    qk_norm: bool = False
    experts: int = 0
    expert_ffn: int = 0
    top_k: int = 0

    @property
    def request(self) -> Request:
        """The model's configuration, under megatron-core's names."""
        return Request(
            {
                "num_layers": self.layers,
                "hidden_size": self.hidden,
                "num_attention_heads": self.heads,
                "num_query_groups": self.kv_groups,
                "kv_channels": self.kv_channels,
                "ffn_hidden_size": self.ffn,
                "vocab_size": self.vocab,
                "gated_linear_unit": self.gated,
                "activation_func": "silu" if self.gated else "gelu",
                "add_bias_linear": self.bias,
                "share_embeddings_and_output_weights": self.tied,
                "normalization": "LayerNorm" if self.norm_bias else "RMSNorm",
                "qk_layernorm": self.qk_norm,
                "num_moe_experts": self.experts or None,
                "moe_ffn_hidden_size": self.expert_ffn if self.experts else None,
                "moe_router_topk": self.top_k or 2,
            }
        )

    @property
    def measured(self) -> ModelMetadata:
        """The model's metadata, including its tensors."""
        return metadata_of(self.request)


def atom_counts(shape: ModelShape) -> AtomCounts:
    """Return the number of atoms on each axis."""
    return AtomCounts(
        shape.kv_groups, 0 if shape.experts else shape.ffn, shape.vocab, shape.experts
    )


@cache
def tensor_specs(shape: ModelShape, sequence_parallel: bool = False) -> tuple[TensorSpec, ...]:
    """Return the specs of all tensors, in the model's order."""
    return stage_specs(shape.measured, stage_chunks(shape.layers, 1, 0, 1), sequence_parallel)
