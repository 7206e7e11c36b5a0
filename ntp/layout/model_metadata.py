"""A model as data: all that is known of it where torch is not loaded.

`ntp.model.measure` makes it of the model itself. A run keeps it as model.json.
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
"""Fast paths whose kernels lack that precision."""


class ModelRefused(ValueError):
    """A model cannot be trained; the message names the tensor or field, and the remedy."""


def is_named(name: str, patterns: Sequence[str]) -> bool:
    """Whether one of the `patterns` of a setting, such as train.freeze, names a parameter."""
    return any(fnmatchcase(name, each) for each in patterns)


@dataclass(frozen=True, slots=True)
class ModelMetadata:
    """The `tensors` of a model of so many `layers`, in the model's order.

    `fields` are those of the configuration that count the atoms of each axis. `shares_embedding`:
    the end of the model computes with the embedding too. A token is multiplied with `multiplied`
    parameters, and attends with `attention_channels` in all layers together. `sums_shared_keys`:
    see `ntp.model.latent`. `not_run` says why the model could not be run on a CPU; then nobody
    knows which gradients are partial without sequence parallelism. `settings` are what a provider
    has set. A KV group can be cut into `pieces`, and a token goes to `active_experts`.
    `other_mixers` are modules beside attention through which positions may see each other.
    `own_modules` are the classes of the user's own modules, which no other library computes.
    """

    layers: int
    tensors: tuple[TensorSpec, ...]
    fields: dict[Axis, tuple[str, ...]]
    shares_embedding: bool
    multiplied: int
    attention_channels: int
    sums_shared_keys: bool = False
    not_run: str | None = None
    settings: dict[str, str] = field(default_factory=dict)
    format: int = FORMAT
    pieces: int = 1
    active_experts: int = 0
    other_mixers: tuple[str, ...] = ()
    own_modules: tuple[str, ...] = ()

    def freezing(self, patterns: Sequence[str]) -> ModelMetadata:
        """The same model with the parameters frozen that these patterns name."""
        tensors = (
            replace(each, update=Update.NONE, partial_gradient=False)
            if each.update is Update.GRADIENT and is_named(each.parameter, patterns)
            else each
            for each in self.tensors
        )
        return replace(self, tensors=tuple(tensors)) if patterns else self

    def flops_per_token(self, seq_length: int) -> float:
        """Floating-point operations of forward and backward for one token: 6 for each parameter
        that it is multiplied with, and those of attention. As in Megatron's count, routers are left
        out, and the causal mask halves attention."""
        routers = sum(prod(each.shape) for each in self.tensors if each.name.endswith(_ROUTERS))
        return 6.0 * (self.multiplied - routers + self.attention_channels * seq_length)

    def by_heads(self) -> ModelMetadata:
        """The same model with query heads as atoms, if its KV groups can be cut."""
        return self if self.pieces == 1 else replace(self._cut(QUERY_HEAD, self.pieces), pieces=1)

    def by_blocks(self, blocks: int) -> ModelMetadata:
        """The same model with each expert in so many atoms, a divisor of `most_blocks`."""
        return self if blocks == 1 else self._cut(EXPERT_BLOCK, blocks)

    @property
    def most_blocks(self) -> int:
        """Into how many atoms an expert can be cut; 0 if there is none."""
        experts = (each for each in self.tensors if each.axis == EXPERT)
        return gcd(*(t.shape[t.in_pieces(EXPERT_BLOCK, 1).cut_dim] for t in experts))

    def _cut(self, axis: Axis, pieces: int) -> ModelMetadata:
        tensors = (t.in_pieces(axis, pieces) if t.axis == WHOLE[axis] else t for t in self.tensors)
        fields = {axis if a == WHOLE[axis] else a: names for a, names in self.fields.items()}
        return replace(self, tensors=tuple(tensors), fields=fields)

    @property
    def counts(self) -> AtomCounts:
        """Number of atoms on each axis."""
        return AtomCounts.by_axis({t.axis: t.shape[t.atom_dim] for t in self.tensors if t.axis})

    @property
    def parameters(self) -> int:
        """Number of elements, trained or frozen, without the routers' statistics."""
        return sum(prod(each.shape) for each in self.tensors if not each.counts_tokens)

    @property
    def frozen_parameters(self) -> int:
        """How many of these are frozen."""
        return sum(prod(each.shape) for each in self.tensors if each.is_frozen)
