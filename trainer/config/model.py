"""The section ``model``: a GPT by its sizes, further fields of megatron-core, or a provider."""

from __future__ import annotations

import re
from typing import Annotated, Any, Final, Literal

from pydantic import Field

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.limits import MOST_LAYERS

BYTE_VALUES: Final = 256
"""Tokens are bytes: the smallest vocabulary that can name them all."""
SIZES: Final = ("num_layers", "hidden_size", "num_attention_heads")
"""What a model without a provider must have."""
BESIDE_PROVIDER: Final = frozenset(
    {"provider", "megatron", "check", "vocab_size", "padded_vocab_size"}
    | {"hf", "hf_config"}  # see `trainer.config.bridged`
    | {"make_vocab_size_divisible_by", "recompute_granularity", "transformer_impl", "peak_flops"}
)
"""The settings that a provider leaves to the job."""


def is_for_speed(name: str) -> bool:
    """Whether a field of megatron-core's configuration only says how the same is computed."""
    return bool(
        re.search(
            r"fusion|grouped_gemm|dispatcher|deepep|hybridep|overlap|recompute|parallel|pipeline"
            r"|dtype|backend|logging|padding|initialization|persist_layer_norm|transformer_impl"
            r"|^bf16|^fp16$|scaled_down|p2p|_comm_|^inference_|offload|deterministic|per_token_loss",
            name,
        )
    )


class ModelConfig(Settings):
    """A GPT, described with the names of Megatron's TransformerConfig."""

    provider: (
        Annotated[
            str,
            Field(
                pattern=r"^[\w.]+:[\w.]+$",
                json_schema_extra={"patternErrorMessage": "package.module:function"},
            ),
        ]
        | None
    ) = None
    """Function that returns a TransformerConfig, and if needed a layer spec and axes, in the place
    of the sizes and options here (docs/models.md)."""
    hf: Text | None = None
    """Hub name, folder or config.json of a Hugging Face model, which gives all settings that are
    left out here (docs/hugging-face.md). Its weights are for checkpoint.initial to name."""
    hf_config: str | None = None
    """That config.json as text; null: it is read. A run keeps it, and needs no hub to go on."""
    megatron: dict[str, Any] = {}  # noqa: RUF012
    """Further fields of megatron-core's TransformerConfig, and arguments of its GPTModel."""
    check: bool = True
    """Before its first job, hold a model other than a plain GPT at an uneven degree against the
    same in one piece, as `everstep model check` does."""
    num_layers: int | None = Field(default=None, ge=1, le=MOST_LAYERS)
    """Transformer layers; required, as the next two are, unless the model is named."""
    hidden_size: int | None = Field(default=None, ge=1, le=1_000_000)
    """Channels of the residual stream."""
    num_attention_heads: int | None = Field(default=None, ge=1, le=100_000)
    """Query heads of each attention layer."""
    num_query_groups: int | None = Field(default=None, ge=1, le=100_000)
    """KV groups (GQA); null: one for each attention head."""
    kv_channels: int | None = Field(default=None, ge=1, le=100_000)
    """Channels of one head; null: hidden_size / heads."""
    ffn_hidden_size: int | None = Field(default=None, ge=1, le=10_000_000)
    """Columns of the MLP; null: 4 x hidden_size."""
    num_moe_experts: int | None = Field(default=None, ge=1, le=100_000)
    """Experts of every layer, in the place of its MLP; null: a dense model."""
    moe_ffn_hidden_size: int | None = Field(default=None, ge=1, le=10_000_000)
    """Columns of one expert; null: ffn_hidden_size."""
    moe_router_topk: int = Field(default=2, ge=1, le=100_000)
    """Experts of a token, weighted by a softmax over their logits."""
    vocab_size: int = Field(default=BYTE_VALUES, ge=1, le=10_000_000)
    """Token ids; at least 256 where tokens are bytes."""
    gated_linear_unit: bool = True
    """Gate the MLP (SwiGLU with silu)."""
    activation: Literal["silu", "gelu", "gelu_tanh", "quick_gelu", "squared_relu"] = "silu"
    """Activation function of the MLP."""
    add_bias_linear: bool = False
    """Biases in all linear layers."""
    normalization: Literal["RMSNorm", "LayerNorm"] = "RMSNorm"
    """Norm before each block; LayerNorm has a bias."""
    layernorm_epsilon: float = Field(default=1e-5, gt=0, le=1)
    """Added to the variance inside every norm."""
    qk_layernorm: bool = False
    """Normalise queries and keys per head."""
    rotary_base: int = Field(default=10_000, ge=1, le=10**12)
    """Base period of RoPE, in positions."""
    rotary_percent: float = Field(default=1.0, gt=0, le=1)
    """Fraction of kv_channels that RoPE rotates."""
    hidden_dropout: float = Field(default=0.0, ge=0, le=0.99)
    """Dropout rate of the embeddings, and of the outputs of attention and MLP. The masks are the
    same at any layout, so a failure changes no loss."""
    attention_dropout: float = Field(default=0.0, ge=0, le=0.99)
    """Dropout rate of the attention weights. Above 0, attention runs without a fused kernel, which
    is several times slower (docs/models.md)."""
    untie_embeddings_and_output_weights: bool = True
    """Give the output projection weights of its own."""
    make_vocab_size_divisible_by: int | None = Field(default=None, ge=1, le=1_000_000)
    """Pad the vocabulary to a multiple of this x parallel.tensor, as Megatron does; null: no
    padding, which uneven shards do not need. Padding gets no probability."""
    padded_vocab_size: int | None = Field(default=None, ge=1, le=10**9)
    """Pad the vocabulary to at least this many rows. A run that resumes at another
    parallel.tensor sets it to the size that it began with."""
    recompute_granularity: Literal["selective", "full"] | None = None
    """Compute again in the backward pass: selective: the attention's core; full: whole layers;
    null: keep all activations."""
    transformer_impl: Literal["local", "transformer_engine"] | None = None
    """Layers: megatron-core's own, or Transformer Engine's (GPU only). null: Transformer Engine's
    where it is installed and has fused attention for the model (docs/gpus.md); local with a
    provider, and for a run that began when that was the default."""
    init_method_std: float = Field(default=0.02, gt=0, le=100)
    """Standard deviation of initial weights."""
    peak_flops: float | None = Field(default=None, ge=1e6, le=1e18)
    """Dense peak FLOP/s of one GPU in the job's precision, against which MFU is measured. null:
    by the GPU's name (docs/throughput.md); other GPUs and CPUs then have no MFU."""

    @property
    def query_groups(self) -> int:
        """Number of KV groups, defaults resolved."""
        return self.num_query_groups or self.num_attention_heads or 0

    @property
    def head_channels(self) -> int:
        """Channels of one head, defaults resolved."""
        return self.kv_channels or (self.hidden_size or 0) // (self.num_attention_heads or 1)

    @property
    def ffn_size(self) -> int:
        """Columns of the MLP, defaults resolved."""
        return self.ffn_hidden_size or 4 * (self.hidden_size or 0)

    @property
    def expert_ffn_size(self) -> int:
        """Columns of one expert, defaults resolved."""
        return self.moe_ffn_hidden_size or self.ffn_size

    @property
    def is_plain(self) -> bool:
        """Whether it is one of the GPTs that checkpoints of format 2 hold, and that need no
        check."""
        is_usual = self.activation in ("silu", "gelu") and all(map(is_for_speed, self.megatron))
        return (
            is_usual and not self.provider and not (self.num_moe_experts and self.add_bias_linear)
        )

    def as_megatron(self) -> dict[str, Any]:
        """The sizes and options by megatron-core's names, defaults resolved."""
        same = {*SIZES, "num_moe_experts", "moe_router_topk", "gated_linear_unit", "normalization"}
        same |= {"add_bias_linear", "layernorm_epsilon", "qk_layernorm", "init_method_std"}
        # Only where they are set, as a job file may have these two among the fields of `megatron`.
        same |= {name for name in ("hidden_dropout", "attention_dropout") if getattr(self, name)}
        return self.model_dump(include={*same, "rotary_base", "rotary_percent"}) | {
            "num_query_groups": self.query_groups,
            "kv_channels": self.head_channels,
            "ffn_hidden_size": self.ffn_size,
            "moe_ffn_hidden_size": self.num_moe_experts and self.expert_ffn_size,
            "activation_func": self.activation,
            "share_embeddings_and_output_weights": not self.untie_embeddings_and_output_weights,
        }
