"""Atoms, the smallest units of tensor-parallel sharding, in which `ntp.layout.compat` counts.

Tensor parallelism splits every sharded tensor along one *axis*. On each axis, the *atom* is the
smallest unit that can move from one slot (TP rank) to another:

- ``kv_group``: a KV head, the query heads that read it, and the matching columns of the output
  projection.
- ``mlp_column``: column j of the MLP, which is gate j and up j (or only up j), and column j of
  down.
- ``vocab_row``: one token id, in the embedding and in the output layer.
- ``expert``: one whole expert of the mixture-of-experts layers, with its gate, up and down
  matrices.

An atom is the same unit in all tensors of its axis in all layers, so one ownership map per axis
describes a whole model.
"""

from __future__ import annotations

from dataclasses import dataclass

Axis = str
"""A dimension that tensor parallelism shards, named after its unit, such as the KV group."""

AXES = KV_GROUP, MLP_COLUMN, VOCAB_ROW, EXPERT = (
    "kv_group",
    "mlp_column",
    "vocab_row",
    "expert",
)


@dataclass(frozen=True, slots=True)
class AtomCounts:
    """The number of sharding units (atoms), such as KV groups, on each axis of a model.

    An axis that the model lacks has 0.
    """

    kv_groups: int
    mlp_columns: int
    vocab_rows: int
    experts: int = 0

    @property
    def axes(self) -> tuple[Axis, ...]:
        """The sharding axes on which the model has at least one sharding unit (atom)."""
        return tuple(filter(self.of, AXES))

    def of(self, axis: Axis) -> int:
        """Return the number of sharding units (atoms) on `axis`."""
        return getattr(self, f"{axis}s") if axis in AXES else 0
