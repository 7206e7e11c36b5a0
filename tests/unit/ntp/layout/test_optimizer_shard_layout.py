"""Optimizer shards have equal sizes, and hold each atom of each tensor once."""

from __future__ import annotations

from builders import full_layouts
from hypothesis import given
from hypothesis import strategies as st

from everstep.ntp.layout.atoms import AtomCounts, TensorSpec
from everstep.ntp.layout.geometry import ParallelLayout, full_layout
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.uneven.layout.checkpoint_shards import atoms_of_part


def layers_of(layout: ParallelLayout, layers: int) -> list[TensorSpec]:
    """Two tensors of each axis, and a replicated one, for each layer."""
    specs = []
    for layer in range(layers):
        for axis, base_shards in layout.base_shards:
            atoms = base_shards[-1].stop
            specs += [
                TensorSpec(f"{layer}.{axis}.in", axis, (atoms, 3), 0),
                TensorSpec(f"{layer}.{axis}.out", axis, (2, atoms), 1),
            ]
        specs.append(TensorSpec(f"{layer}.norm", None, (5,), -1))
    return specs


@given(full_layouts(), st.integers(1, 5), st.integers(1, 9))
def test_every_atom_is_in_one_part(layout: ParallelLayout, layers: int, count: int) -> None:
    specs = layers_of(layout, layers)
    parts = [
        atoms_of_part(specs, layout.base_shards, OptimizerShard(number, count))
        for number in range(count)
    ]
    for spec in specs:
        if spec.axis is None:
            assert all(spec.name not in part for part in parts)
            continue
        atoms = sorted(
            atom for part in parts for r in part[spec.name] for atom in range(r.start, r.stop)
        )
        assert atoms == list(range(spec.shape[spec.atom_dim]))


def test_parts_are_of_the_same_size_and_have_whole_layers() -> None:
    layout = full_layout(AtomCounts(8, 1376, 4000), 4, 1)
    specs = layers_of(layout, 32)
    for count in (2, 3, 7, 16):
        sizes, pieces = [], []
        for number in range(count):
            part = atoms_of_part(specs, layout.base_shards, OptimizerShard(number, count))
            ranges = [r for found in part.values() for r in found]
            sizes.append(sum(map(len, ranges)))
            pieces.append(len(ranges))
        assert max(sizes) - min(sizes) <= 4 * 6  # an atom of each line and slot
        # Of the tensors that are cut, few are in several parts.
        assert sum(pieces) <= 4 * 6 * (32 + count)
