"""Model metadata: everything that processes without torch know about a model.

`ntp.uneven.model.measure` derives the metadata from the model itself. A run stores it as
model.json.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from math import gcd, prod

from everstep.ntp.layout.atoms import (
    EXPERT,
    EXPERT_BLOCK,
    QUERY_HEAD,
    WHOLE,
    AtomCounts,
    Axis,
    TensorSpec,
    Update,
)

FORMAT = 1
EMBEDDING = "embedding.word_embeddings.weight"
OUTPUT = "output_layer.weight"
_ROUTERS = (".router.weight", ".shared_experts.gate_weight")
NOT_IN_FLOAT64 = dict.fromkeys(
    ("cross_entropy_loss_fusion", "gradient_accumulation_fusion", "moe_grouped_gemm"), False
)
"""Settings that turn off the fused kernels that do not support float64."""


class ModelRefused(ValueError):
    """An error for a model that cannot be trained. It names the tensor or field, and the remedy."""


def is_named(name: str, patterns: Sequence[str]) -> bool:
    """Return whether a parameter name matches any pattern of a setting such as train.freeze."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


@dataclass(frozen=True, slots=True)
class ModelMetadata:
    """The tensors of a model, in model order, and the properties that planning needs."""

    layers: int
    tensors: tuple[TensorSpec, ...]
    fields: dict[Axis, tuple[str, ...]]
    """For each sharded axis, the configuration fields that are proportional to its size."""
    shares_embedding: bool
    """Whether the last pipeline stage also uses the embedding weight."""
    multiplied: int
    """The number of parameters that each token is multiplied with."""
    attention_channels: int
    """The number of attention channels, summed over all layers."""
    sums_shared_keys: bool = False
    """Whether everstep must sum the gradient of the positional key that all heads share in
    multi-latent attention (`ntp.uneven.model.latent`)."""
    not_run: str | None = None
    """The error that kept the model from running on a CPU, if any. In that case, it is unknown
    which gradients must be summed over the TP group without sequence parallelism."""
    settings: dict[str, str] = field(default_factory=dict)
    """The configuration fields that the model's provider function has set."""
    format: int = FORMAT
    pieces: int = 1
    """The number of sharding units (atoms) into which a KV group can be split."""
    active_experts: int = 0
    """The number of experts that each token is routed to."""
    other_mixers: tuple[str, ...] = ()
    """The classes of modules, other than attention, that may mix sequence positions."""
    own_modules: tuple[str, ...] = ()
    """The classes of the user's custom modules, which no other library implements."""

    def freezing(self, patterns: Sequence[str]) -> ModelMetadata:
        """Return the metadata with the parameters that match `patterns` frozen."""
        tensors = (
            replace(spec, update=Update.NONE, partial_gradient=False)
            if spec.update is Update.GRADIENT and is_named(spec.parameter, patterns)
            else spec
            for spec in self.tensors
        )
        return replace(self, tensors=tuple(tensors)) if patterns else self

    def flops_per_token(self, seq_length: int) -> float:
        """Return the FLOPs of the forward and backward pass for one token.

        These are 6 for each parameter that the token is multiplied with, plus the FLOPs of
        attention. As in Megatron's count, routers are excluded, and the causal mask halves
        attention.
        """
        routers = sum(prod(spec.shape) for spec in self.tensors if spec.name.endswith(_ROUTERS))
        return 6.0 * (self.multiplied - routers + self.attention_channels * seq_length)

    def by_heads(self) -> ModelMetadata:
        """Return the metadata for sharding by query head, if the KV groups can be split."""
        return self if self.pieces == 1 else replace(self._cut(QUERY_HEAD, self.pieces), pieces=1)

    def by_blocks(self, blocks: int) -> ModelMetadata:
        """Return the metadata with each expert split into `blocks`, a divisor of `most_blocks`."""
        return self if blocks == 1 else self._cut(EXPERT_BLOCK, blocks)

    @property
    def most_blocks(self) -> int:
        """The largest number of blocks into which an expert can be split, or 0 without experts."""
        experts = (spec for spec in self.tensors if spec.axis == EXPERT)
        return gcd(*(t.shape[t.split_by(EXPERT_BLOCK, 1).cut_dim] for t in experts))

    def _cut(self, axis: Axis, pieces: int) -> ModelMetadata:
        tensors = (t.split_by(axis, pieces) if t.axis == WHOLE[axis] else t for t in self.tensors)
        fields = {axis if a == WHOLE[axis] else a: names for a, names in self.fields.items()}
        return replace(self, tensors=tuple(tensors), fields=fields)

    @property
    def counts(self) -> AtomCounts:
        """Number of sharding units (atoms) on each axis."""
        return AtomCounts.by_axis({t.axis: t.shape[t.atom_dim] for t in self.tensors if t.axis})

    @property
    def parameters(self) -> int:
        """The number of trained and frozen parameters, excluding the routers' statistics."""
        return sum(prod(spec.shape) for spec in self.tensors if not spec.counts_tokens)

    @property
    def frozen_parameters(self) -> int:
        """The number of frozen parameters."""
        return sum(prod(spec.shape) for spec in self.tensors if spec.is_frozen)
