"""Atoms, the smallest units of tensor-parallel sharding, and their sizes.

Tensor parallelism splits every sharded tensor along one *axis*. On each axis, the *atom* is the
smallest unit that can move from one slot (TP rank) to another. `ntp.uneven.model.measure` finds the
axes of a model. The usual ones are:

- ``kv_group``: a KV head, the query heads that read it, and the matching columns of the output
  projection.
- ``query_head``: replaces ``kv_group`` when KV groups are split
  (`ntp.uneven.model.split_kv_groups`). An atom is one query head, or as few as the group's rows
  allow, with an equal fraction of these rows.
- ``mlp_column``: column j of the MLP, which is gate j and up j (or only up j), and column j of
  down.
- ``vocab_row``: one token id, in the embedding and in the output layer.
- ``expert``: one whole expert of the mixture-of-experts layers, with its gate, up and down
  matrices.
- ``expert_block``: replaces ``expert`` when experts are split. An atom is a block of an expert's
  columns, with an equal fraction of its output bias.

An atom is the same unit in all tensors of its axis in all layers, so one ownership map per axis
describes a whole model. A ``TensorSpec`` connects atoms to storage. It gives the shape of the
*global* tensor, with the atoms as a dimension of their own. A range of atoms is then a plain slice
of that dimension, even in a fused tensor. For example, the gate/up weight is ``(2, ffn, hidden)``,
whereas a flat prefix of the stored ``(2 * ffn, hidden)`` parameter would take the gates of one
owner and the ups of another. Merging adjacent dimensions gives Megatron's parameter. If a parameter
fuses blocks of different widths, each block is a tensor (``NAME#0``, ``NAME#1``), and the blocks
are adjacent in every buffer.

Tensors whose axis is ``None`` (norms, biases of row-parallel layers) are replicated on every slot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from math import prod

from everstep.ntp.layout.ranges import Range

Axis = str
"""A dimension that tensor parallelism shards, named after its unit, such as the KV group."""

USUAL_AXES = KV_GROUP, MLP_COLUMN, VOCAB_ROW, EXPERT = (
    "kv_group",
    "mlp_column",
    "vocab_row",
    "expert",
)
QUERY_HEAD = "query_head"
EXPERT_BLOCK = "expert_block"
WHOLE = {QUERY_HEAD: KV_GROUP, EXPERT_BLOCK: EXPERT}
"""The axis of whole KV groups or experts, for each axis that shards them in smaller units."""

Box = tuple[tuple[Range, ...], ...]
"""A part of a tensor, given by its index ranges in each dimension."""


def axis_order(axis: Axis) -> tuple[int, Axis]:
    """Return the sort key of a sharding axis: built-in axes come first, then others by name."""
    return (*USUAL_AXES, axis).index(axis), axis


class Update(StrEnum):
    """The way in which a training step updates a tensor.

    For EXPERT_BIAS and EXPERT_SHARES, the gradient buffer holds the number of tokens that were
    routed to each expert (`ntp.uneven.model.router`).
    """

    GRADIENT = "gradient"
    NONE = "none"
    EXPERT_BIAS = "expert_bias"
    EXPERT_SHARES = "expert_shares"


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """A named tensor and its global shape, with a separate dimension for sharding units (atoms)."""

    name: str
    axis: Axis | None
    shape: tuple[int, ...]
    atom_dim: int
    """The dimension of `shape` that counts the sharding units (atoms). A replicated tensor has -1,
    and axis None."""
    partial_gradient: bool = False
    """Whether the gradient of this replicated tensor must be summed over the TP group, because a TP
    rank's gradient covers only its own shard. For example, QK norms see only the rank's heads."""
    update: Update = Update.GRADIENT
    own_values: bool = False
    """Whether the tensor's initial values come from its own module instead of from everstep."""
    pieces: int = 1
    """The number of sharding units (atoms) in one KV group or expert of the `saved` tensor."""

    def __post_init__(self) -> None:
        split = 0 <= self.atom_dim < len(self.shape)
        assert split if self.axis is not None else self.atom_dim == -1, self
        assert self.axis is None or not self.partial_gradient, self

    def local_shape(self, atoms: int) -> tuple[int, ...]:
        """Return the shape of a shard of `atoms` sharding units, or the full one if replicated."""
        if self.axis is None:
            return self.shape
        return (*self.shape[: self.atom_dim], atoms, *self.shape[self.atom_dim + 1 :])

    def split_by(self, axis: Axis, pieces: int) -> TensorSpec:
        """Return a spec of this tensor with each KV group or expert split into `pieces` parts.

        The parts are equal, and different TP ranks may own them. They form the sharding axis
        `axis`.
        """
        cut = replace(self, axis=axis, pieces=pieces)
        shape = list(self.shape)
        shape[self.atom_dim] *= pieces
        shape[cut.cut_dim] //= pieces
        return replace(cut, shape=tuple(shape))

    @property
    def cut_dim(self) -> int:
        """The dimension along which a KV group or expert is split into `pieces` sharding units."""
        if self.axis != EXPERT_BLOCK:
            return self.atom_dim + 1
        return len(self.shape) - (2 if self.name.endswith("weight1") else 1)

    @property
    def saved(self) -> TensorSpec:
        """This tensor's spec for checkpoints and checksums, with whole KV groups and experts."""
        if self.pieces == 1 or self.axis is None:
            return self
        shape = list(self.shape)
        shape[self.atom_dim] //= self.pieces
        shape[self.cut_dim] *= self.pieces
        return replace(self, axis=WHOLE[self.axis], shape=tuple(shape), pieces=1)

    def boxes(self, owned: Sequence[Range]) -> Iterator[tuple[int, Box]]:
        """Yield the slices of the unsharded checkpoint tensor that make up a TP rank's shard.

        `owned` has the rank's ranges of sharding units, such as KV groups. Each slice comes as
        (number of units, slice), in the order of the rank's local tensor.
        """
        whole: list[tuple[Range, ...]] = [(Range(0, size),) for size in self.shape]
        if self.pieces == 1:
            if self.axis is not None:
                whole[self.atom_dim] = tuple(owned)
            yield sum(map(len, owned)), tuple(whole)
            return
        width = self.shape[self.cut_dim]
        for atom in (atom for run in owned for atom in range(run.start, run.stop)):
            index, piece = divmod(atom, self.pieces)
            whole[self.atom_dim] = (Range(index, index + 1),)
            whole[self.cut_dim] = (Range(piece * width, (piece + 1) * width),)
            yield 1, tuple(whole)

    @property
    def parameter(self) -> str:
        """The name of the model parameter, without the ``#N`` suffix of a fused weight's parts."""
        return self.name.partition("#")[0]

    @property
    def is_frozen(self) -> bool:
        """Whether the tensor is never updated, and so has neither a gradient nor Adam moments."""
        return self.update is Update.NONE

    @property
    def counts_tokens(self) -> bool:
        """Whether the tensor's gradient buffer holds token counts instead of a gradient."""
        return self.update in (Update.EXPERT_BIAS, Update.EXPERT_SHARES)

    @property
    def atom_elements(self) -> int:
        """The element count of one sharding unit (atom), or of the whole tensor if replicated."""
        return prod(self.local_shape(1))

    def elements(self, atoms: int) -> int:
        """Return the number of elements of this tensor on a TP rank with `atoms` sharding units."""
        return prod(self.local_shape(atoms))


@dataclass(frozen=True, slots=True)
class AtomCounts:
    """The number of sharding units (atoms), such as KV groups, on each axis of a model.

    A built-in axis that the model lacks has 0. `others` lists any additional axes.
    """

    kv_groups: int
    mlp_columns: int
    vocab_rows: int
    experts: int = 0
    others: tuple[tuple[Axis, int], ...] = ()

    @classmethod
    def by_axis(cls, atoms: Mapping[Axis, int]) -> AtomCounts:
        """Build the counts from a mapping of each axis to its number of sharding units (atoms)."""
        return cls(**{f"{axis}s": atoms.get(axis, 0) for axis in USUAL_AXES}, others=_others(atoms))

    @property
    def axes(self) -> tuple[Axis, ...]:
        """The sharding axes on which the model has at least one sharding unit (atom)."""
        return (*filter(self.of, USUAL_AXES), *dict(self.others))

    def of(self, axis: Axis) -> int:
        """Return the number of sharding units (atoms) on `axis`."""
        return getattr(self, f"{axis}s") if axis in USUAL_AXES else dict(self.others).get(axis, 0)


@dataclass(frozen=True, slots=True)
class AtomSizes:
    """The elements in one sharding unit (atom) of each axis, summed over a model's tensors.

    ``replicated`` is the total number of elements in the replicated tensors.
    """

    kv_group: int
    mlp_column: int
    vocab_row: int
    replicated: int
    expert: int = 0
    others: tuple[tuple[Axis, int], ...] = ()

    @property
    def axes(self) -> tuple[Axis, ...]:
        """The names of all sharding axes: the built-in ones, and then any others."""
        return (*USUAL_AXES, *dict(self.others))

    def of(self, axis: Axis | None) -> int:
        """Return the number of elements in one sharding unit of `axis`, such as one KV group.

        If `axis` is None, the result is the number of elements in all replicated tensors.
        """
        if axis is None:
            return self.replicated
        return getattr(self, axis) if axis in USUAL_AXES else dict(self.others).get(axis, 0)


def total_sizes(sizes: Iterable[AtomSizes]) -> AtomSizes:
    """Add up several `AtomSizes` axis by axis, such as those of a model's pipeline stages."""
    return summed((axis, part.of(axis)) for part in sizes for axis in (None, *part.axes))


def atom_elements_by_axis(specs: tuple[TensorSpec, ...]) -> AtomSizes:
    """Return the size of one sharding unit of each axis, summed over the tensors `specs`.

    The result also has the total size of the replicated tensors. All sizes are in elements.
    """
    return summed((spec.axis, spec.atom_elements) for spec in specs)


def summed(sizes: Iterable[tuple[Axis | None, int]]) -> AtomSizes:
    """Add up (sharding axis, element count) pairs by axis."""
    total: Counter[Axis] = Counter()
    for axis, elements in sizes:
        total[axis or ""] += elements
    usual = {axis: total[axis] for axis in USUAL_AXES}
    return AtomSizes(**usual, replicated=total.pop("", 0), others=_others(total))


def _others(numbers: Mapping[Axis, int]) -> tuple[tuple[Axis, int], ...]:
    return tuple(sorted(item for item in numbers.items() if item[0] not in USUAL_AXES))
