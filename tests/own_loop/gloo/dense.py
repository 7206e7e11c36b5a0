"""Dense references: unsharded tensors, and an independent way to shard and assemble them.

The product finds atoms by offsets into flat buffers. Here every atom is an index.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import cache

import torch
from builders import member_on, model_shape
from harness import Mismatch
from torch import Tensor, nn

from benchmarks.lib.layouts import places
from benchmarks.lib.shapes import ModelShape, atom_counts
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.plan import Action, StateSource
from everstep.elastic.protocol.topology import RankPlacement
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.geometry import (
    ParallelLayout,
    ReplicaLayout,
    SlotRef,
    full_layout,
    with_active,
)
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.ntp.layout.roles import Holders
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.local_shards import BufferPlacement, LocalShards
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.trainer.own_loop.step.optim import AdamSettings, Optimizer
from everstep.trainer.own_loop.step.shard_state import ShardState

SHAPE = model_shape(
    heads=10, kv_groups=5, kv_channels=2, ffn=23, vocab=37, bias=True, norm_bias=True
)
"""Every kind of tensor, no size divisible by 4 or 3 where atoms are counted."""
ADAM = AdamSettings(beta1=0.9, beta2=0.95, epsilon=1e-8, weight_decay=0.1)


def layout_of(shape: ModelShape, tp_base: int, *active: tuple[int, ...]) -> ParallelLayout:
    """One replica per argument, with these active slots."""
    full = full_layout(atom_counts(shape), tp_base, len(active))
    return ParallelLayout(
        tp_base,
        tuple(
            with_active(replica, slots)
            for replica, slots in zip(full.replicas, active, strict=True)
        ),
    )


def plan_of(layout: ParallelLayout, holders: Holders = ()) -> OwnLoopPlan:
    """A first plan with this layout and these holders, whatever the planner would choose."""
    return OwnLoopPlan(
        generation=1,
        action=Action.CONTINUE,
        donors=(),
        movers=(),
        newcomers=(),
        source_generation=0,
        moves=(ReshardPlan(()),),
        moves_of_stages=(0,),
        resume_step=0,
        apply_vote=None,
        redone=False,
        state_source=StateSource.INITIALIZE,
        rendezvous="",
        throughput=1.0,
        alternatives=(),
        reason="",
        holders=holders,
        placement=tuple(RankPlacement(p, member_on(p.replica, p.slot)) for p in places(layout, 1)),
        stages=1,
        layout=layout,
        source_layout=None,
        kept_replicas=(),
        batch_split=(1,) * len(layout.replicas),
    )


def optimizer_for(state: ShardState, chunks: Sequence[nn.Module], dtype: torch.dtype) -> Optimizer:
    """Give the chunks of a model their parameters, as a worker does."""
    tensors = {name: each for chunk in chunks for name, each in tensors_of(chunk).items()}
    optimizer = Optimizer(state, tensors, dtype, ADAM)
    for chunk in chunks:
        chunk.to(state.master.device)
    return optimizer


def without_a_model(
    state: ShardState, dtype: torch.dtype, settings: AdamSettings = ADAM
) -> tuple[Optimizer, dict[str, Tensor]]:
    """An optimizer, and the parameters that it serves, which are in no module."""
    prepare()
    tensors: dict[str, Tensor] = {
        each.spec.name: nn.Parameter(state.master.new_zeros(()).expand(each.shape))
        for each in state.shards.placements
    }
    return Optimizer(state, tensors, dtype, settings), tensors


def generator(name: str, seed: int) -> torch.Generator:
    """Random numbers that depend on a tensor's name and a seed."""
    return torch.Generator().manual_seed(seed * 7919 + zlib.crc32(name.encode()))


@cache
def integers(spec: TensorSpec, seed: int) -> Tensor:
    """Whole numbers in float64, so that sums are exact in any order."""
    drawn = torch.randint(-99, 100, spec.shape, generator=generator(spec.name, seed))
    return drawn.double()


@cache
def normal(spec: TensorSpec, seed: int) -> Tensor:
    """Normal numbers."""
    return torch.randn(spec.shape, generator=generator(spec.name, seed), dtype=torch.float64)


def atom_ids(spec: TensorSpec, layout: ReplicaLayout, slot: int) -> Tensor:
    """Global numbers of the atoms that a slot holds, in local order."""
    assert spec.axis is not None
    pieces = layout.shards.owned(spec.axis, slot)
    return torch.tensor([atom for piece in pieces for atom in range(piece.start, piece.stop)])


def cut(spec: TensorSpec, layout: ReplicaLayout, slot: int, whole: Tensor) -> Tensor:
    """What a slot holds of a whole tensor."""
    if spec.axis is None:
        return whole
    return whole.index_select(spec.atom_dim, atom_ids(spec, layout, slot))


def whole(
    spec: TensorSpec, layout: ReplicaLayout, parts: Mapping[SlotRef, Mapping[str, Tensor]]
) -> Tensor:
    """The whole tensor, put together from what the slots of a replica hold."""
    slots = {slot: parts[SlotRef(layout.replica, slot)][spec.name] for slot in layout.active}
    first = slots[layout.active[0]]
    if spec.axis is None:
        return first
    result = first.new_full(spec.shape, float("nan"))
    for slot, part in slots.items():
        result.index_copy_(spec.atom_dim, atom_ids(spec, layout, slot), part)
    return result


def fill(
    shards: LocalShards,
    layout: ReplicaLayout,
    flat: Tensor,
    value: Callable[[TensorSpec], Tensor],
) -> Tensor:
    """Fill a slot's flat buffer with its part of whole tensors; returns it."""
    for placement in shards.placements:
        part = cut(placement.spec, layout, shards.slot, value(placement.spec))
        flat[placement.offset : placement.stop] = run_of(part, placement.elements)
    return flat


def in_atoms(spec: TensorSpec, saved: Tensor) -> Tensor:
    """A tensor of whole KV groups or experts in the shape of `spec`."""
    if spec.axis != "expert_block":
        return saved.view(spec.shape)
    columns = -2 if spec.name.endswith("weight1") else -1
    return torch.stack([block for each in saved for block in each.chunk(spec.pieces, columns)])


def named(shards: LocalShards, flat: Tensor) -> dict[str, Tensor]:
    """Copies of the tensors in a flat buffer. Those of an optimizer shard are flat runs."""
    return {p.spec.name: _copy(shards, p, flat[p.offset : p.stop]) for p in shards.placements}


def gradients_of(optimizer: Optimizer) -> dict[str, Tensor]:
    """Copies of the gradients that the optimizer applies, in the shapes of `named`."""
    shards = optimizer.state.shards
    return {
        p.spec.name: _copy(shards, p, run_of(optimizer.gradient(p.spec.name), p.elements))
        for p in shards.placements
    }


def run_of(tensor: Tensor, elements: range) -> Tensor:
    """These elements of the flattened tensor."""
    return tensor.flatten()[elements.start : elements.stop]


def _copy(shards: LocalShards, placement: BufferPlacement, run: Tensor) -> Tensor:
    return (run if shards.part else run.view(placement.shape)).clone()


def same_bits(what: str, got: Mapping[str, Tensor], wanted: Mapping[str, Tensor]) -> None:
    """Raise Mismatch unless all tensors are equal bit for bit."""
    if got.keys() != wanted.keys():
        raise Mismatch(f"{what}: tensors {sorted(got.keys() ^ wanted.keys())} on one side only")
    for name, value in got.items():
        kind = torch.int64 if value.dtype is torch.float64 else torch.int32
        if not torch.equal(value.view(kind), wanted[name].view(kind)):
            wrong = int((value != wanted[name]).sum())
            raise Mismatch(f"{what}: {wrong} of {value.numel()} elements of {name} differ")


def relative_difference(got: Tensor, wanted: Tensor) -> float:
    """Largest difference, in units of the largest wanted element."""
    scale = wanted.abs().max().item()
    return (got - wanted).abs().max().item() / (scale or 1.0)
