"""Layouts against dense oracles: one owner per atom, written out as lists."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.ntp.layout.atoms import (
    AXES,
    EXPERT,
    KV_GROUP,
    MLP_COLUMN,
    VOCAB_ROW,
    AtomCounts,
    Axis,
)
from everstep.ntp.layout.geometry import (
    ReplicaLayout,
    full_layout,
    reduced,
)
from everstep.ntp.layout.ranges import Range, merged

PROPERTY = settings(derandomize=True, deadline=None, max_examples=100)


@st.composite
def random_counts(draw: st.DrawFn, base: int, most: int = 64) -> AtomCounts:
    """A model with attention, a vocabulary, and MLP columns or experts or both."""
    some = st.integers(base, max(base, most))
    columns, experts = draw(st.sampled_from([(True, False), (False, True), (True, True)]))
    return AtomCounts(
        kv_groups=draw(some),
        mlp_columns=draw(some) if columns else 0,
        vocab_rows=draw(some),
        experts=draw(some) if experts else 0,
    )


@st.composite
def replicas(draw: st.DrawFn) -> ReplicaLayout:
    """A replica with some of its slots."""
    base = draw(st.integers(1, 8))
    (full,) = full_layout(draw(random_counts(base)), base, 1).replicas
    return reduced(full, tuple(sorted(draw(st.sets(st.integers(0, base - 1), min_size=1)))))


def atoms_of(replica: ReplicaLayout, axis: Axis, slot: int) -> list[int]:
    """The atoms of a slot in storage order."""
    return [
        atom
        for piece in replica.shards.owned(axis, slot)
        for atom in range(piece.start, piece.stop)
    ]


def owners(replica: ReplicaLayout, axis: Axis) -> list[int]:
    """Owner of each atom; fails where an atom has none or two."""
    dense = [-1] * replica.shards.axis(axis).atoms
    for slot in range(replica.shards.tp_base):
        for atom in atoms_of(replica, axis, slot):
            assert dense[atom] == -1
            dense[atom] = slot
    assert -1 not in dense
    return dense


@PROPERTY
@given(replicas())
def test_owned_once_balanced_and_anchored(replica: ReplicaLayout) -> None:
    for shards in replica.shards.axes:
        axis, homes = shards.axis, shards.home
        dense = owners(replica, axis)
        sizes = [dense.count(slot) for slot in replica.active]
        assert sorted(set(dense)) == list(replica.active)
        assert max(sizes) - min(sizes) <= 1
        assert sizes == [replica.shards.local_atoms(axis, slot) for slot in replica.active]
        for slot in replica.active:
            home, *adopted = replica.shards.owned(axis, slot)
            assert home == homes[slot] and tuple(adopted) == merged(adopted)


def test_homes_and_first_loss() -> None:
    layout = full_layout(AtomCounts(4, 10, 11), 4, 2)
    base_shards = layout.replicas[0].shards.axis(MLP_COLUMN).home
    assert base_shards == (Range(0, 3), Range(3, 6), Range(6, 8), Range(8, 10))
    shards = reduced(layout.replica(1), (0, 2, 3)).shards
    assert shards.owned(MLP_COLUMN, 0) == (Range(0, 3), Range(3, 4))
    assert shards.owned(MLP_COLUMN, 1) == ()


def test_user_mistakes_are_named() -> None:
    with pytest.raises(ValueError, match="3 kv_group atoms cannot fill 4 slots"):
        full_layout(AtomCounts(3, 10, 10), 4, 1)
    with pytest.raises(ValueError, match="at least 1"):
        full_layout(AtomCounts(3, 10, 10), 2, 0)
    with pytest.raises(ValueError, match="5 expert atoms cannot fill 6 slots"):
        full_layout(AtomCounts(6, 6, 6, 5), 6, 1)
    with pytest.raises(ValueError, match="one or more of"):
        full_layout(AtomCounts(0, 0, 0), 1, 1)


def test_a_model_has_the_axes_on_which_it_has_atoms() -> None:
    dense = full_layout(AtomCounts(4, 10, 11), 4, 2).replicas[0].shards
    sparse = full_layout(AtomCounts(4, 0, 11, 8), 4, 2).replicas[0].shards
    assert [shards.axis for shards in dense.axes] == [*AXES][:3]
    assert [shards.axis for shards in sparse.axes] == [KV_GROUP, VOCAB_ROW, EXPERT]
    assert sparse.axis(EXPERT).home == tuple(Range(i, i + 2) for i in (0, 2, 4, 6))
    assert sparse.owned(MLP_COLUMN, 3) == ()
    assert sparse.local_atoms(MLP_COLUMN, 3) == 0
    with pytest.raises(ValueError, match="has no mlp_column atoms"):
        sparse.axis(MLP_COLUMN)


def test_replicas_are_found_by_number() -> None:
    full = full_layout(AtomCounts(2, 2, 2), 2, 9)
    some = replace(full, replicas=full.replicas[1:8:3])
    assert [some.replica(number).replica for number in (1, 4, 7)] == [1, 4, 7]
    for number in (0, 2, 8):
        with pytest.raises(ValueError, match=f"no replica {number}"):
            some.replica(number)
