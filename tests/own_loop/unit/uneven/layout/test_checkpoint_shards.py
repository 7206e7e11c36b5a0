"""Every element of a checkpoint has one writer, whatever the layout."""

from collections import Counter
from collections.abc import Iterator, Sequence

import pytest
from builders import histories
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.ntp.layout.atoms import KV_GROUP, AtomCounts, TensorSpec
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout
from everstep.ntp.uneven.layout.checkpoint_shards import checkpoint_shard

SOME = settings(derandomize=True, deadline=None, max_examples=25)


def specs_of(layout: ParallelLayout, layers: int = 3) -> tuple[TensorSpec, ...]:
    """A tensor of each axis, and a replicated one, for each layer."""
    atoms = {axis: base_shards[-1].stop for axis, base_shards in layout.base_shards}
    return tuple(
        spec
        for layer in range(layers)
        for spec in (
            *(
                TensorSpec(f"{layer}.{axis}", axis, (number, 2), 0)
                for axis, number in atoms.items()
            ),
            TensorSpec(f"{layer}.norm", None, (5,), -1),
        )
    )


def atoms_written(
    specs: Sequence[TensorSpec], layout: ParallelLayout, ref: SlotRef
) -> Iterator[tuple[str, int]]:
    """The atoms in a slot's share that it holds. A replicated tensor counts as one atom."""
    boxes, shards = checkpoint_shard(specs, layout, ref), layout.replica(ref.replica).shards
    for spec in specs:
        for box in boxes[spec.name]:
            if spec.axis is None:
                assert box.shape == spec.shape
                yield spec.name, 0
                continue
            assert (box.start[1:], box.shape[1:]) == ((0,), spec.shape[1:])
            for atom in range(box.start[0], box.start[0] + box.shape[0]):
                if any(run.start <= atom < run.stop for run in shards.owned(spec.axis, ref.slot)):
                    yield spec.name, atom


@given(histories())
@SOME
def test_every_element_is_written_once_and_by_a_slot_that_owns_it(
    history: list[ParallelLayout],
) -> None:
    for layout in history:
        specs = specs_of(layout)
        written = Counter[tuple[str, int]]()
        for ref in layout.slots():
            written.update(atoms_written(specs, layout, ref))
        assert written == Counter(
            (spec.name, atom)
            for spec in specs
            for atom in range(1 if spec.axis is None else spec.shape[spec.atom_dim])
        )


@given(st.integers(1, 6), st.integers(1, 4), st.integers(1, 40))
@SOME
def test_replicas_write_equal_shares_of_a_deep_model(
    replicas: int, tp_base: int, groups_a_slot: int
) -> None:
    atoms = tp_base * groups_a_slot
    specs = [TensorSpec(f"{n}", KV_GROUP, (atoms, 1), 0) for n in range(4 * replicas)]
    layout = full_layout(AtomCounts(atoms, 0, 0), tp_base, replicas)
    written = [
        sum(len(list(atoms_written(specs, layout, SlotRef(r, slot)))) for slot in range(tp_base))
        for r in range(replicas)
    ]
    assert max(written) - min(written) <= tp_base


def test_a_slot_of_an_absent_replica_writes_nothing_and_says_so() -> None:
    layout = full_layout(AtomCounts(4, 0, 0), 2, 2)
    with pytest.raises(ValueError, match="no replica 2"):
        checkpoint_shard((), layout, SlotRef(2, 0))
