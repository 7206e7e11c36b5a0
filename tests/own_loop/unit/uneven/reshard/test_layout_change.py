"""A slot's next buffers compared with unsharded tensors, and the memory needed to build them."""

from __future__ import annotations

from math import prod
from typing import Any

import pytest
import torch
from builders import model_shape
from dense import without_a_model
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.lib.layouts import plan_reshard
from benchmarks.lib.shapes import atom_counts, tensor_specs
from everstep.ntp.layout.atoms import atom_elements_by_axis
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout, with_active
from everstep.ntp.uneven.layout.buckets import atom_boxes
from everstep.ntp.uneven.model.local_shards import ALIGNMENT, LocalShards, common_views
from everstep.ntp.uneven.reshard.layout_change import LayoutChange
from everstep.trainer.own_loop.step.shard_state import ShardState

SHAPE = model_shape(heads=16, kv_groups=8, ffn=47, vocab=61, bias=True, norm_bias=True)
SPECS = tensor_specs(SHAPE)
SIZES = atom_elements_by_axis(SPECS)
TP_BASE = 8
FULL = full_layout(atom_counts(SHAPE), TP_BASE, 2)
CPU = torch.device("cpu")


class MemoryMeter(TorchDispatchMode):
    """The most bytes that tensors made inside it held at once; `given` were there before."""

    def __init__(self, *args: Tensor) -> None:
        super().__init__()
        self._storages: dict[int, Any] = {}
        self.peak = 0
        for each in args:
            self._watch(each)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor):
            self._watch(result)
        return result

    def _watch(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        self._storages.setdefault(storage._cdata, storage._weak_ref())
        self.peak = max(self.peak, self.held())

    def held(self) -> int:
        """Bytes held now."""
        alive = {
            key: storage
            for key, reference in self._storages.items()
            if (storage := torch.UntypedStorage._new_with_weak_ptr(reference)) is not None
        }
        self._storages = {key: self._storages[key] for key in alive}
        return sum(storage.nbytes() for storage in alive.values())


def changed(layout: ParallelLayout, active: tuple[int, ...]) -> ParallelLayout:
    """The layout with these slots of its second replica."""
    return ParallelLayout(TP_BASE, (layout.replicas[0], with_active(layout.replicas[1], active)))


def values(shards: LocalShards, where: ParallelLayout, slot: SlotRef, kind: int) -> Tensor:
    """What the slot holds of tensors of numbered elements, atom by atom."""
    flat = torch.zeros(shards.total, dtype=torch.float64)
    for number, placement in enumerate(shards.placements):
        spec = placement.spec
        whole = torch.arange(prod(spec.shape), dtype=torch.float64).view(spec.shape)
        whole += 1e6 * number + 1e9 * kind
        if spec.axis is not None:
            owned = where.replica(slot.replica).shards.owned(spec.axis, slot.slot)
            atoms = [atom for piece in owned for atom in range(piece.start, piece.stop)]
            whole = whole.index_select(spec.atom_dim, torch.tensor(atoms))
        shards.tensor(flat, placement).copy_(whole)
    return flat


def shards_of(where: ParallelLayout, slot: SlotRef) -> LocalShards:
    return LocalShards(SPECS, where.replica(slot.replica).shards, slot.slot)


def gained(before: ParallelLayout, after: ParallelLayout, slot: SlotRef) -> list:
    """The boxes of the moves to a slot."""
    holders = frozenset(before.slots()) & frozenset(after.slots())
    moves = plan_reshard(before, after, holders, SIZES).moves
    return [atom_boxes(SPECS, {each.axis: [each.atoms]}) for each in moves if each.target == slot]


slots = st.sets(st.integers(0, TP_BASE - 1), min_size=1).map(lambda found: tuple(sorted(found)))


@settings(derandomize=True, deadline=None, max_examples=30)
@given(slots, slots, slots, st.data())
def test_any_slot_goes_from_any_layout_to_any_other(
    first: tuple[int, ...], second: tuple[int, ...], third: tuple[int, ...], data: st.DataObject
) -> None:
    # What was adopted in two steps lies elsewhere than what was adopted in one.
    before = changed(changed(FULL, first), second)
    after = changed(before, third)
    stay = sorted(set(second) & set(third))
    if not stay:
        return
    slot = SlotRef(1, data.draw(st.sampled_from(stay)))
    old, new, boxes = shards_of(before, slot), shards_of(after, slot), gained(before, after, slot)
    present, completed = [values(old, before, slot, kind) for kind in range(3)], []
    wanted = [values(new, after, slot, kind) for kind in range(3)]
    change = LayoutChange((old, present), (new, completed), boxes)
    for blocks, whole in zip(change.gained, wanted, strict=True):
        for spec, box, received in blocks:
            received.copy_(*common_views([new.blocks(whole)], {spec.name: [box]}))
    change.complete()
    assert all(torch.equal(*pair) for pair in zip(completed, wanted, strict=True))


def test_elements_that_were_neither_kept_nor_gained_are_noticed() -> None:
    slot, after = SlotRef(1, 0), changed(FULL, (0, 1))
    present = shards_of(FULL, slot), [values(shards_of(FULL, slot), FULL, slot, 0)]
    with pytest.raises(AssertionError, match="neither kept nor gained"):
        LayoutChange(
            present, (shards_of(after, slot), []), gained(FULL, after, slot)[1:]
        ).complete()


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("before", "after"), [(8, 7), (7, 6), (4, 3), (2, 1), (7, 8), (1, 8)])
def test_a_change_takes_no_more_memory_than_the_larger_layout(
    before: int, after: int, dtype: torch.dtype
) -> None:
    source = changed(FULL, tuple(range(before)))
    target = changed(source, tuple(range(after)))
    slot = SlotRef(1, 0)
    state = ShardState(SPECS, source.replicas[1], slot.slot, dtype, CPU, bucket_elements=1)
    optimizer, _ = without_a_model(state, dtype)
    buffers = [buffer for each in optimizer.buckets for buffer in (each.parameters, each.gradients)]
    meter = MemoryMeter(*buffers, *state.persistent)
    present = meter.held()
    with meter:
        following = ShardState(
            SPECS, target.replicas[1], slot.slot, dtype, CPU, persistent=(), bucket_elements=1
        )
        change = LayoutChange(state.flat, following.flat, gained(source, target, slot))
        assert meter.held() == present + sum(e.values.nbytes for k in change.gained for e in k)
        optimizer.close()
        change.complete()
        state = following
        optimizer, _ = without_a_model(state, dtype)
    # The two layouts differ in their padding.
    padding = ALIGNMENT * len(SPECS) * state.master.itemsize
    # In full precision, DDP's copy of the parameters is freed bucket by bucket.
    copy = max(each.gradients.nbytes for each in optimizer.buckets) * (dtype is state.master.dtype)
    assert 0 <= meter.peak - max(present, meter.held()) <= padding + copy
