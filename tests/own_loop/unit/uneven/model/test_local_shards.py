"""LocalShards against numbered elements: which ones its views show."""

from itertools import pairwise

import torch
from builders import owned_atoms, replica_layout
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.lib.shapes import ModelShape, tensor_specs
from everstep.ntp.layout.atoms import VOCAB_ROW, Axis, TensorSpec
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.layout.buckets import atom_boxes
from everstep.ntp.uneven.model.local_shards import ALIGNMENT, LocalShards, common_views

AtomRange = tuple[Axis | None, Range | None]
REPLICATED = None, None
PROPERTY = settings(derandomize=True, deadline=None, max_examples=25)


@st.composite
def shards(draw: st.DrawFn) -> LocalShards:
    """A slot of some layout of some small model."""
    base = draw(st.integers(1, 4))
    groups = draw(st.integers(base, 6))
    shape = ModelShape(
        layers=1,
        hidden=draw(st.integers(1, 4)),
        heads=groups * draw(st.integers(1, 3)),
        kv_groups=groups,
        kv_channels=2,
        ffn=draw(st.integers(base, 9)),
        vocab=draw(st.integers(base, 9)),
        gated=draw(st.booleans()),
        bias=draw(st.booleans()),
        tied=draw(st.booleans()),
        norm_bias=draw(st.booleans()),
    )
    active = tuple(sorted(draw(st.sets(st.integers(0, base - 1), min_size=1))))
    replica = replica_layout(shape, base, active)
    return LocalShards(tensor_specs(shape), replica.shards, draw(st.sampled_from(active)))


@st.composite
def shards_and_ranges(draw: st.DrawFn) -> tuple[LocalShards, list[AtomRange]]:
    """A slot and disjoint ranges that it owns, in any order."""
    local = draw(shards())
    chosen: list[AtomRange] = [REPLICATED] if draw(st.booleans()) else []
    for axis, owned in owned_atoms(local):
        assert owned is not None
        start = draw(st.integers(owned.start, owned.stop - 1))
        stop = draw(st.integers(start + 1, owned.stop))
        chosen.append((axis, Range(start, stop)))
    return local, draw(st.permutations(chosen))[: draw(st.integers(0, len(chosen)))]


def numbered(local: LocalShards) -> torch.Tensor:
    return torch.arange(local.total, dtype=torch.float64)


def without_padding(local, stop):
    return [n for each in local.placements for n in range(each.offset, each.stop) if n < stop]


def expected(local: LocalShards, ranges: list[AtomRange]) -> list[float]:
    """Numbers of the elements of `ranges`, found with an index for each atom."""
    found: list[float] = []
    for axis, atoms in ranges:
        for placement in local.placements:
            spec = placement.spec
            if spec.axis != axis:
                continue
            values = numbered(local)[placement.offset :][: spec.elements(_held(local, axis))]
            tensor = values.view(spec.local_shape(_held(local, axis)))
            if axis is not None and atoms is not None:
                ids = [
                    atom
                    for kind, piece in owned_atoms(local)
                    if kind is axis and piece is not None
                    for atom in range(piece.start, piece.stop)
                ]
                index = torch.tensor([ids.index(atom) for atom in range(atoms.start, atoms.stop)])
                tensor = tensor.index_select(spec.atom_dim, index)
            found += tensor.reshape(-1).tolist()
    return found


def _held(local: LocalShards, axis: Axis | None) -> int:
    return sum(
        len(piece) for kind, piece in owned_atoms(local) if kind is axis and piece is not None
    )


def views(local: LocalShards, flat: torch.Tensor, atoms: AtomRange) -> list[torch.Tensor]:
    boxes = atom_boxes([each.spec for each in local.placements], {atoms[0]: [atoms[1]]})
    return [v for name in boxes for v in common_views([local.blocks(flat)], {name: boxes[name]})]


def seen(local: LocalShards, ranges: list[AtomRange]) -> list[float]:
    """Numbers of the elements in the views of `ranges`."""
    flat = numbered(local)
    found = [view for atoms in ranges for view in views(local, flat, atoms)]
    return [number for view in found for number in view.reshape(-1).tolist()]


@PROPERTY
@given(shards_and_ranges())
def test_views_show_exactly_the_atoms(case: tuple[LocalShards, list[AtomRange]]) -> None:
    local, ranges = case
    assert seen(local, ranges) == expected(local, ranges)


@PROPERTY
@given(shards_and_ranges())
def test_views_write_through(case: tuple[LocalShards, list[AtomRange]]) -> None:
    local, ranges = case
    flat, wanted = numbered(local), numbered(local)
    wanted[torch.tensor(expected(local, ranges), dtype=torch.long)] = -1.0
    for atoms in ranges:
        for view in views(local, flat, atoms):
            view.fill_(-1.0)
    assert torch.equal(flat, wanted)


@PROPERTY
@given(shards())
def test_everything_owned_and_replicated_is_the_whole_buffer(local: LocalShards) -> None:
    everything = seen(local, [*owned_atoms(local), REPLICATED])
    assert sorted(everything) == without_padding(local, local.total)
    assert local.elements == len(everything)


@PROPERTY
@given(shards())
def test_every_parameter_is_aligned_with_the_least_padding(local):
    for before, each in pairwise(local.placements):
        assert each.offset * torch.bfloat16.itemsize % 16 == 0
        assert 0 <= each.offset - before.stop < ALIGNMENT


def test_the_blocks_of_one_parameter_stay_adjacent():
    shape = ModelShape(1, 4, 2, 2, 2, 5, 7, gated=True, bias=False, tied=True)
    specs = [TensorSpec(name, VOCAB_ROW, (7,), 0) for name in ("a#0", "a#1", "b")]
    local = LocalShards(specs, replica_layout(shape).shards, 0)
    assert [each.offset for each in local.placements] == [0, 7, 16]
