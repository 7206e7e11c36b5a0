"""A model as data: all that is known of it where torch is not loaded.

`ntp.model.measure` makes it of the model itself. A run keeps it as model.json.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from math import prod

from everstep.ntp.layout.atoms import KV_GROUP, QUERY_HEAD, AtomCounts, Axis, TensorSpec, Update

FORMAT = 1
EMBEDDING = "embedding.word_embeddings.weight"
OUTPUT = "output_layer.weight"
NOT_IN_FLOAT64 = dict.fromkeys(
    ("cross_entropy_loss_fusion", "gradient_accumulation_fusion", "moe_grouped_gemm"), False
)
"""Fast paths whose kernels lack that precision."""


class ModelRefused(ValueError):
    """A model cannot be trained; the message names the tensor or field, and the remedy."""


@dataclass(frozen=True, slots=True)
class Description:
    """The `tensors` of a model of so many `layers`, in the model's order.

    `fields` are those of the configuration that count the atoms of each axis. `shares_embedding`:
    the end of the model computes with the embedding too. A token is multiplied with `multiplied`
    parameters, and attends with `attention_channels` in all layers together. `sums_shared_keys`:
    see `ntp.model.latent`. `not_run` says why the model could not be run on a CPU; then nobody
    knows which gradients are partial without sequence parallelism. `settings` are what a provider
    has set. A KV group can be cut into `pieces`, and a token goes to `active_experts`.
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

    def by_heads(self) -> Description:
        """The same model with query heads as atoms, if its KV groups can be cut."""
        if self.pieces == 1:
            return self
        tensors = (t.by_heads(self.pieces) if t.axis == KV_GROUP else t for t in self.tensors)
        fields = {QUERY_HEAD if a == KV_GROUP else a: names for a, names in self.fields.items()}
        return replace(self, tensors=tuple(tensors), fields=fields, pieces=1)

    @property
    def counts(self) -> AtomCounts:
        """Number of atoms on each axis."""
        return AtomCounts.by_axis({t.axis: t.shape[t.atom_dim] for t in self.tensors if t.axis})

    @property
    def parameters(self) -> int:
        """Number of elements that are trained."""
        return sum(prod(each.shape) for each in self.tensors if each.update is Update.GRADIENT)
