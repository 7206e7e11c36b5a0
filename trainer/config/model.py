"""The `model` section: a GPT's sizes and other megatron-core fields, or a model provider."""

from __future__ import annotations

import re
from typing import Annotated, Any, Final, Literal

from pydantic import Field, field_validator

from everstep.elastic.config.base import Settings, Text
from everstep.elastic.config.limits import MAX_LAYERS

BYTE_VALUES: Final = 256
"""The smallest vocabulary size for data whose tokens are bytes."""
SIZES: Final = ("num_layers", "hidden_size", "num_attention_heads")
"""The model sizes that are required unless a provider function defines the model."""
ALLOWED_WITH_PROVIDER: Final = frozenset(
    {"provider", "megatron", "check", "vocab_size", "padded_vocab_size"}
    | {"hf", "hf_config"}  # see `trainer.config.bridged`
    | {"make_vocab_size_divisible_by", "recompute_granularity", "transformer_impl", "peak_flops"}
)
"""The model settings that a job may set together with model.provider."""


def is_for_speed(name: str) -> bool:
    """Return whether a megatron-core field affects only performance, not what the model is."""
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
    """Function that defines the model, instead of the sizes and options in this section. It returns
    a TransformerConfig and, if needed, a layer spec and sharding axes (docs/own-loop/models.md)."""
    hf: Text | None = None
    """Hub name, directory or config.json of a Hugging Face model, which supplies all model settings
    that you omit (docs/own-loop/weights.md). To load its weights too, set checkpoint.initial. Files
    in Hugging Face's cache are used without checking for newer ones."""
    hf_config: str | None = None
    """Text of the config.json of model.hf. If null, everstep reads the file and fills in this
    setting, so that the run can resume without the hub. If the architecture needs Megatron Bridge,
    Bridge builds the model from this text, and must be installed on every node."""
    megatron: dict[str, Any] = {}  # noqa: RUF012
    """Other fields of megatron-core's TransformerConfig, and arguments of its GPTModel.

    everstep adds some fields of its own. `attn_logit_softcapping` and `final_logit_softcapping` cap
    the attention scores and the logits. `embedding_multiplier` scales the embeddings.
    `post_layernorm` adds norms after attention and the MLP (Gemma), and `pre_layernorm: false`
    removes the norms before them (OLMo). `qk_layernorm_across_heads` makes the QK norm span all
    heads (OLMo, MiniMax-M2), which costs two small all-reduces per layer in both the forward and
    the backward pass. `qk_l2_norm` gives the queries and keys of RoPE layers a norm without weights
    (Llama 4).

    `window_rotary_base` is the base of an unscaled RoPE for the sliding-window layers, in every
    training stage (Gemma 3). With the value `same`, that base follows `rotary_base` (OLMo 3).
    `rope_scaling_band` sets Llama 3's RoPE scaling to `[low factor, high factor, original
    positions]`, and replaces `rope_scaling`. `moe_router_group_scores` is the number of top expert
    scores that are summed to rank a group of experts. `scaled_down` overrides fields in the small
    copy of the model that `everstep model check` trains. Set it if a module cannot work with a
    hidden size of 32."""
    check: bool = True
    """Before a model's first job, check that the model computes the same results with uneven TP
    shards as without sharding, as `everstep model check` does. A plain GPT needs no check.

    For a model from model.provider, the result of the check is cached in `~/.cache/everstep/models`
    until the settings, megatron-core or a file that the provider imports changes. If the provider
    reads other files, run `everstep model check` after you change them."""
    num_layers: int | None = Field(default=None, ge=1, le=MAX_LAYERS)
    """Number of transformer layers. It is required unless model.hf or model.provider is set."""
    hidden_size: int | None = Field(default=None, ge=1, le=1_000_000)
    """Hidden size of the transformer. It is required unless model.hf or model.provider is set."""
    num_attention_heads: int | None = Field(default=None, ge=1, le=100_000)
    """Number of query heads per layer. It is required unless model.hf or model.provider is set."""
    num_query_groups: int | None = Field(default=None, ge=1, le=100_000)
    """Number of KV groups for grouped-query attention. If null, each head is its own group."""
    kv_channels: int | None = Field(default=None, ge=1, le=100_000)
    """Dimension of one attention head. If null, it is hidden_size / num_attention_heads."""
    ffn_hidden_size: int | None = Field(default=None, ge=1, le=10_000_000)
    """Hidden size of the MLP. If null, it is 4 x hidden_size."""
    num_moe_experts: int | None = Field(default=None, ge=1, le=100_000)
    """Number of experts that replace the MLP of each layer. If null, the model is dense."""
    moe_ffn_hidden_size: int | None = Field(default=None, ge=1, le=10_000_000)
    """Hidden size of one expert. If null, it is model.ffn_hidden_size."""
    moe_router_topk: int = Field(default=2, ge=1, le=100_000)
    """Number of experts that each token is routed to, weighted by a softmax over their logits."""
    vocab_size: int = Field(default=BYTE_VALUES, ge=1, le=10_000_000)
    """Vocabulary size. It must be at least 256 if the tokens are bytes."""
    gated_linear_unit: bool = True
    """Use a gated MLP. With the activation `silu`, this is SwiGLU."""
    activation: Literal["silu", "gelu", "gelu_tanh", "quick_gelu", "squared_relu"] = "silu"
    """Activation function of the MLP."""
    add_bias_linear: bool = False
    """Add a bias to all linear layers."""
    normalization: Literal["RMSNorm", "LayerNorm"] = "RMSNorm"
    """Type of the norm before each block. LayerNorm has a bias."""
    layernorm_epsilon: float = Field(default=1e-5, gt=0, le=1)
    """Epsilon that every norm adds to the variance."""
    qk_layernorm: bool = False
    """Normalize the queries and keys of each head."""
    rotary_base: int = Field(default=10_000, ge=1, le=10**12)
    """Base of the rotary position embedding (RoPE), also known as `rope_theta`."""
    rotary_percent: float = Field(default=1.0, gt=0, le=1)
    """Fraction of each head's channels that RoPE rotates."""
    hidden_dropout: float = Field(default=0.0, ge=0, le=0.99)
    """Dropout rate of the embeddings and of the attention and MLP outputs. The masks do not depend
    on the parallel layout, so a failure does not change the loss. Validation uses no dropout.

    This dropout keeps 1 byte per output element for the backward pass, and takes about 20 small
    kernels per use where Megatron takes one."""
    attention_dropout: float = Field(default=0.0, ge=0, le=0.99)
    """Dropout rate of the attention weights. Above 0, attention runs without a fused kernel, which
    is several times slower (docs/own-loop/models.md).

    The attention scores of 512 queries are in memory at a time, which takes about 16 bytes x 512 x
    sequence length x local heads x microbatch size (0.5 GB for 8,192 positions and 8 heads)."""
    untie_embeddings_and_output_weights: bool = True
    """Give the output layer its own weights instead of sharing the embedding's."""
    make_vocab_size_divisible_by: int | None = Field(default=None, ge=1, le=1_000_000)
    """Pad the vocabulary to a multiple of this value times parallel.tensor, as Megatron does. If
    null, the vocabulary is not padded, since everstep can shard it unevenly. Padding rows get no
    probability. A run that resumes at another TP degree keeps its padded vocabulary size."""
    padded_vocab_size: int | None = Field(default=None, ge=1, le=10**9)
    """Pad the vocabulary to at least this many rows. When a run resumes with another
    parallel.tensor, everstep sets this to the padded size that the run began with."""
    recompute_granularity: Literal["selective", "full"] | None = None
    """Activation checkpointing. `selective` recomputes core attention in the backward pass, and
    `full` recomputes whole layers. If null, all activations are kept."""
    transformer_impl: Literal["local", "transformer_engine"] | None = None
    """Implementation of the layers: megatron-core's own (`local`), or Transformer Engine's, which
    needs GPUs. If null, Transformer Engine is used if it is installed and has fused attention for
    the model. Null means `local` if model.provider is set, or if the run began under a version
    whose default was `local`."""
    init_method_std: float = Field(default=0.02, gt=0, le=100)
    """Standard deviation of the initial weights."""
    peak_flops: float | None = Field(default=None, ge=1e6, le=1e18)
    """Dense peak FLOP/s of one GPU in the job's precision, from which MFU is computed. If null, the
    value is looked up by the GPU's name (docs/throughput.md), and unknown GPUs and CPUs report no
    MFU.

    To estimate the speed of a replica that lost a GPU, everstep assumes that a GPU sustains 40 % of
    this value, or of an H100's 989e12 if it is not set."""

    @property
    def query_groups(self) -> int:
        """The number of KV groups, with the default resolved."""
        return self.num_query_groups or self.num_attention_heads or 0

    @property
    def head_channels(self) -> int:
        """The dimension of one attention head, with the default resolved."""
        return self.kv_channels or (self.hidden_size or 0) // (self.num_attention_heads or 1)

    @property
    def ffn_size(self) -> int:
        """The hidden size of the MLP, with the default resolved."""
        return self.ffn_hidden_size or 4 * (self.hidden_size or 0)

    @property
    def expert_ffn_size(self) -> int:
        """The hidden size of one expert, with the default resolved."""
        return self.moe_ffn_hidden_size or self.ffn_size

    @property
    def is_plain(self) -> bool:
        """Whether the model is a standard GPT.

        A standard GPT is known to train correctly with uneven TP shards, so the test that
        model.check enables is not needed. Its checkpoints can use version 2 of everstep's format.
        """
        is_usual = self.activation in ("silu", "gelu") and all(map(is_for_speed, self.megatron))
        return (
            is_usual and not self.provider and not (self.num_moe_experts and self.add_bias_linear)
        )

    @field_validator("megatron", mode="before")
    @classmethod
    def _has_field_names(cls, fields: object) -> object:
        for name in fields if isinstance(fields, dict) else ():
            if not (isinstance(name, str) and name.isidentifier()):
                raise ValueError(f"The key {name!a} is not the name of a field of megatron-core.")
        return fields

    def as_megatron(self) -> dict[str, Any]:
        """Return the sizes and options under megatron-core's names, with defaults resolved."""
        same = {*SIZES, "num_moe_experts", "moe_router_topk", "gated_linear_unit", "normalization"}
        same |= {"add_bias_linear", "layernorm_epsilon", "qk_layernorm", "init_method_std"}
        # Include the dropout rates only if set, because a job file may give them in `megatron`.
        same |= {name for name in ("hidden_dropout", "attention_dropout") if getattr(self, name)}
        return self.model_dump(include={*same, "rotary_base", "rotary_percent"}) | {
            "num_query_groups": self.query_groups,
            "kv_channels": self.head_channels,
            "ffn_hidden_size": self.ffn_size,
            "moe_ffn_hidden_size": self.num_moe_experts and self.expert_ffn_size,
            "activation_func": self.activation,
            "share_embeddings_and_output_weights": not self.untie_embeddings_and_output_weights,
        }
