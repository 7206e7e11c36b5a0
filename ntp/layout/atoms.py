"""Atoms: what a tensor-parallel slot may own, and how big it is.

Tensor parallelism cuts every sharded tensor along one *axis*, and on each axis there is a smallest
unit that may change hands, the *atom*. Which axes a model has is measured (`ntp.model.measure`).
The usual ones:

- ``kv_group``: a KV head with the query heads that read it, and the matching columns of the output
  projection.
- ``query_head``: in its place, where groups are cut (`ntp.model.split_kv_groups`): a head, or as
  few as the group's rows allow, with as large a part of these.
- ``mlp_column``: column j of the MLP: gate j and up j (or only up j), and column j of down.
- ``vocab_row``: one token id, in the embedding and in the output layer.
- ``expert``: one expert of the mixture-of-experts layers, whole: its gate, up and down.
- ``expert_block``: in its place, where experts are cut: a block of its columns, and as large a part
  of its output's bias.

An atom is the same unit in all tensors of its axis in all layers, so one ownership map per axis
describes a whole model. A ``TensorSpec`` ties that to storage: it gives the *global* tensor with
the atom dimension split out as a dimension of its own. A range of atoms is then a plain slice of
that dimension in any tensor, also where a tensor interleaves its parts: the gate/up weight is
``(2, ffn, hidden)``, where a flat prefix of the stored ``(2 * ffn, hidden)`` parameter would take
gates of one owner and ups of another. Merging neighbouring dimensions gives Megatron's parameter.
Where the blocks of a parameter are of unlike width, each is a tensor, ``NAME#0``, ``NAME#1``, and
they lie behind each other in every buffer.

Tensors whose axis is ``None`` (norms, biases of row-parallel layers) are whole on every slot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from math import prod

from everstep.ntp.layout.ranges import Range

Axis = str
"""A way in which tensor parallelism cuts a model, by the name of its atoms."""

USUAL_AXES = KV_GROUP, MLP_COLUMN, VOCAB_ROW, EXPERT = (
    "kv_group",
    "mlp_column",
    "vocab_row",
    "expert",
)
QUERY_HEAD, EXPERT_BLOCK = "query_head", "expert_block"
WHOLE = {QUERY_HEAD: KV_GROUP, EXPERT_BLOCK: EXPERT}
"""What the atoms of these axes are pieces of."""

Box = tuple[tuple[Range, ...], ...]
"""A part of a tensor: its indexes in each dimension."""


def axis_order(axis: Axis) -> tuple[int, Axis]:
    """Axes are listed by this key: the usual ones first, then others by name."""
    return (*USUAL_AXES, axis).index(axis), axis


class Update(StrEnum):
    """What a step does to a tensor. The last two have, in the place of a gradient, how many tokens
    each expert took (`ntp.model.router`)."""

    GRADIENT = "gradient"
    NONE = "none"
    EXPERT_BIAS = "expert_bias"
    EXPERT_SHARES = "expert_shares"


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """One named tensor: its global shape with the atom dimension split out.

    ``shape[atom_dim]`` is the number of atoms; a replicated tensor has axis None and atom_dim -1.
    ``partial_gradient``: the tensor is replicated, but a slot's gradient covers only what its own
    atoms contribute (the norms of queries and keys see the slot's heads), so the gradients of all
    slots must be summed. ``own_values``: it begins with the values that its module gives it.
    ``pieces``: so many atoms are one of the tensor as it is `saved`.
    """

    name: str
    axis: Axis | None
    shape: tuple[int, ...]
    atom_dim: int
    partial_gradient: bool = False
    update: Update = Update.GRADIENT
    own_values: bool = False
    pieces: int = 1

    def __post_init__(self) -> None:
        split = 0 <= self.atom_dim < len(self.shape)
        assert split if self.axis is not None else self.atom_dim == -1, self
        assert self.axis is None or not self.partial_gradient, self

    def local_shape(self, atoms: int) -> tuple[int, ...]:
        """Shape with `atoms` atoms on the atom dimension; the full shape where replicated."""
        if self.axis is None:
            return self.shape
        return (*self.shape[: self.atom_dim], atoms, *self.shape[self.atom_dim + 1 :])

    def in_pieces(self, axis: Axis, pieces: int) -> TensorSpec:
        """A tensor of KV groups or experts, with each cut into so many atoms of `axis`."""
        cut, shape = replace(self, axis=axis, pieces=pieces), list(self.shape)
        shape[self.atom_dim] *= pieces
        shape[cut.cut_dim] //= pieces
        return replace(cut, shape=tuple(shape))

    @property
    def cut_dim(self) -> int:
        """The dimension along which a KV group or an expert is cut into `pieces`."""
        if self.axis != EXPERT_BLOCK:
            return self.atom_dim + 1
        return len(self.shape) - (2 if self.name.endswith("weight1") else 1)

    @property
    def saved(self) -> TensorSpec:
        """The same elements as checkpoints and digests have them: in whole groups or experts."""
        if self.pieces == 1 or self.axis is None:
            return self
        shape = list(self.shape)
        shape[self.atom_dim] //= self.pieces
        shape[self.cut_dim] *= self.pieces
        return replace(self, axis=WHOLE[self.axis], shape=tuple(shape), pieces=1)

    def boxes(self, owned: Sequence[Range]) -> Iterator[tuple[int, Box]]:
        """The atoms `owned` as parts of the `saved` tensor, one after the other along the atom
        dimension; each with the number of its atoms."""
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
        """Name of the parameter that it is, or is a block of."""
        return self.name.partition("#")[0]

    @property
    def is_frozen(self) -> bool:
        """Whether no step changes it. It then has neither a gradient nor Adam's moments."""
        return self.update is Update.NONE

    @property
    def counts_tokens(self) -> bool:
        """Whether it has counts in the place of a gradient."""
        return self.update in (Update.EXPERT_BIAS, Update.EXPERT_SHARES)

    @property
    def atom_elements(self) -> int:
        """Elements of one atom in this tensor; of the whole tensor where replicated."""
        return prod(self.local_shape(1))

    def elements(self, atoms: int) -> int:
        """Elements that a slot with `atoms` atoms stores of this tensor."""
        return prod(self.local_shape(atoms))


@dataclass(frozen=True, slots=True)
class AtomCounts:
    """How many atoms a model has on the usual axes, 0 on one that it lacks, and on `others`."""

    kv_groups: int
    mlp_columns: int
    vocab_rows: int
    experts: int = 0
    others: tuple[tuple[Axis, int], ...] = ()

    @classmethod
    def by_axis(cls, atoms: Mapping[Axis, int]) -> AtomCounts:
        """The same from a number for each axis."""
        return cls(**{f"{axis}s": atoms.get(axis, 0) for axis in USUAL_AXES}, others=_others(atoms))

    @property
    def axes(self) -> tuple[Axis, ...]:
        """The axes on which there are atoms."""
        return (*filter(self.of, USUAL_AXES), *dict(self.others))

    def of(self, axis: Axis) -> int:
        """Number of atoms on `axis`."""
        return getattr(self, f"{axis}s") if axis in USUAL_AXES else dict(self.others).get(axis, 0)


@dataclass(frozen=True, slots=True)
class AtomSizes:
    """Elements that one atom of each axis carries, summed over all tensors of the model.

    ``replicated`` is the total of all tensors that every slot holds whole.
    """

    kv_group: int
    mlp_column: int
    vocab_row: int
    replicated: int
    expert: int = 0
    others: tuple[tuple[Axis, int], ...] = ()

    @property
    def axes(self) -> tuple[Axis, ...]:
        """The axes that it has a size for."""
        return (*USUAL_AXES, *dict(self.others))

    def of(self, axis: Axis | None) -> int:
        """Elements of one atom of `axis`; of all replicated tensors for None."""
        if axis is None:
            return self.replicated
        return getattr(self, axis) if axis in USUAL_AXES else dict(self.others).get(axis, 0)


def total_sizes(sizes: Iterable[AtomSizes]) -> AtomSizes:
    """Sizes of the atoms over several parts of a model, such as its pipeline stages."""
    return summed((axis, part.of(axis)) for part in sizes for axis in (None, *part.axes))


def atom_elements_by_axis(specs: tuple[TensorSpec, ...]) -> AtomSizes:
    """Total elements of one atom on each axis over all `specs`, and of the replicated tensors."""
    return summed((spec.axis, spec.atom_elements) for spec in specs)


def summed(sizes: Iterable[tuple[Axis | None, int]]) -> AtomSizes:
    """The sum of the sizes of each axis."""
    total: Counter[Axis] = Counter()
    for axis, elements in sizes:
        total[axis or ""] += elements
    usual = {axis: total[axis] for axis in USUAL_AXES}
    return AtomSizes(**usual, replicated=total.pop("", 0), others=_others(total))


def _others(numbers: Mapping[Axis, int]) -> tuple[tuple[Axis, int], ...]:
    return tuple(sorted(each for each in numbers.items() if each[0] not in USUAL_AXES))
