"""Layouts against dense oracles: one owner per atom, written out as lists."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.ntp.layout.atoms import (
    EXPERT,
    KV_GROUP,
    MLP_COLUMN,
    USUAL_AXES,
    VOCAB_ROW,
    AtomCounts,
    Axis,
)
from everstep.ntp.layout.geometry import (
    AxisShards,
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
    for axis, homes in replica.shards.base_shards:
        dense = owners(replica, axis)
        sizes = [dense.count(slot) for slot in replica.active]
        assert sorted(set(dense)) == list(replica.active)
        assert max(sizes) - min(sizes) <= 1
        assert sizes == [replica.shards.local_atoms(axis, slot) for slot in replica.active]
        for slot in replica.active:
            assert replica.shards.owned(axis, slot)[0] == homes[slot]


@PROPERTY
@given(replicas())
def test_the_holders_of_a_range_own_it_together(replica: ReplicaLayout) -> None:
    for shards in replica.shards.axes:
        dense = owners(replica, shards.axis)
        for home in shards.home:
            pieces = shards.holders(home)
            assert merged(piece for _, piece in pieces) == (home,)
            for slot, piece in pieces:
                assert set(dense[piece.start : piece.stop]) == {slot}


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
    assert [shards.axis for shards in dense.axes] == [*USUAL_AXES][:3]
    assert [shards.axis for shards in sparse.axes] == [KV_GROUP, VOCAB_ROW, EXPERT]
    assert sparse.base_shards[2] == (EXPERT, tuple(Range(i, i + 2) for i in (0, 2, 4, 6)))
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


@pytest.mark.parametrize(
    "owned",
    [
        ((Range(0, 2),), (Range(2, 4),), ()),  # atoms 4, 5 lost
        ((Range(0, 2), Range(2, 3)), (), (Range(4, 6),)),  # atom 3 lost
        ((Range(0, 2), Range(3, 4)), (), (Range(4, 6), Range(2, 4))),  # atom 3 twice
        ((Range(0, 2), Range(4, 6)), (Range(2, 4), Range(4, 5)), ()),  # atom 4 twice
        ((Range(4, 6), Range(0, 2)), (Range(2, 4),), ()),  # home not first
        ((Range(0, 2), Range(4, 5), Range(5, 6)), (Range(2, 4),), ()),  # not merged
        ((Range(0, 2), Range(2, 4)), (), (Range(4, 6), Range(6, 7))),  # beyond the axis
        ((Range(0, 2),), (Range(2, 4), Range(4, 6))),  # a slot is missing
    ],
)
def test_planted_faults_in_ownership_are_rejected(owned: tuple[tuple[Range, ...], ...]) -> None:
    home = (Range(0, 2), Range(2, 4), Range(4, 6))
    with pytest.raises(ValueError, match=r"must cover|must come|needs exactly one"):
        AxisShards(KV_GROUP, home, owned)


@pytest.mark.parametrize(
    "home",
    [
        (Range(1, 2), Range(2, 4)),  # atom 0 has no home
        (Range(0, 2), Range(3, 4)),  # atom 2 has none
        (Range(2, 4), Range(0, 2)),  # not in order
        (Range(0, 3), Range(2, 4)),  # atom 2 has two
    ],
)
def test_homes_are_contiguous(home: tuple[Range, ...]) -> None:
    with pytest.raises(ValueError, match="contiguous from atom 0"):
        AxisShards(KV_GROUP, home, tuple((piece,) for piece in home))


def test_planted_faults_in_layouts_are_rejected() -> None:
    layout = full_layout(AtomCounts(6, 6, 6), 3, 2)
    replica = layout.replicas[0]
    other = full_layout(AtomCounts(6, 7, 6), 3, 1).replicas[0]
    with pytest.raises(ValueError, match="active slots are"):
        replace(replica, active=(0, 1))
    with pytest.raises(ValueError, match="in this order"):
        replace(replica.shards, axes=replica.shards.axes[::-1])
    with pytest.raises(ValueError, match="tp_base"):
        replace(replica.shards, tp_base=4)
    with pytest.raises(ValueError, match="ascending"):
        replace(layout, replicas=layout.replicas[::-1])
    with pytest.raises(ValueError, match="same base shards"):
        replace(layout, replicas=(replica, replace(other, replica=1)))
