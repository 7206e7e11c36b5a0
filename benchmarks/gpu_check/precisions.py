"""Uneven shards in bfloat16 and FP8: TP4 that lost one rank is compared with TP1."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from importlib.util import find_spec
from multiprocessing.connection import Connection
from typing import Any

import torch

from benchmarks.gpu_check.session import Row, Session, is_emulated, needs, promise
from benchmarks.lib.common import DEMO_CONFIG
from benchmarks.lib.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.health.events import DeviceId
from everstep.ntp.comm.communicator import GroupSettings
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.geometry import ReplicaLayout, full_layout, with_active
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.ntp.model.binding import tensors_of
from everstep.ntp.model.layers import build_chunk
from everstep.ntp.model.sequences import Packing, Sequences
from everstep.ntp.model.slot import Slot
from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.metadata import model_metadata
from everstep.trainer.model.provider import definition_of
from everstep.trainer.model.request import request_of
from everstep.trainer.rerun.runtime import MOST_TOLERANCE
from everstep.trainer.step.device import take_device
from everstep.trainer.step.initial_weights import initialize
from everstep.trainer.step.layout_switch import model_numerics
from everstep.trainer.step.optim import Optimizer, adam_settings
from everstep.trainer.step.shard_state import ShardState

ACTIVE = (0, 1, 3)
MODEL = (
    *("model.num_layers=2", "model.kv_channels=32", "model.ffn_hidden_size=384"),
    *("train.dtype=bfloat16", "cluster.share_gpus=gloo"),
)
"""Slots have 3, 3 and 2 KV groups. FP8 needs their MLP columns in multiples of 16."""
RICH = (
    *("model.num_moe_experts=4", "model.moe_router_topk=4", "model.vocab_size=512"),
    "model.ffn_hidden_size=640",
    "model.megatron={moe_layer_freq: [0, 1], columns_per_atom: 128, window_size: [15, 0]}",
)
"""A token takes all experts, or rounding would choose others at TP1."""
FAST = ("moe_grouped_gemm", "gradient_accumulation_fusion")
FP8 = ("model.megatron={fp8: hybrid, fp8_recipe: tensorwise, columns_per_atom: 16}",)
"""This recipe computes each scale from the current tensor, so it has no state."""
LOSS_ROUNDING = 1e-2
GRADIENT_ROUNDING = {False: 0.05, True: 0.4}
"""Relative, in the norm of a tensor, in bfloat16 and FP8; a shard in a wrong place is off by 1."""


def uneven(session: Session, *, fp8: bool, fast: bool = False, dropout: str = "") -> Iterator[Row]:
    """Compare the loss and gradients of one microbatch. With `fast`, only TP3 has fused kernels.

    With `dropout`, the name of a setting, that is on and the sequences are packed. TP3 then has
    Transformer Engine's layers, if these are installed.
    """
    if fp8 and session.machine.is_emulated:
        yield needs("a real GPU")
        return
    if fp8 and not session.machine.has_fp8:
        yield needs("Transformer Engine, and a card with FP8")
        return
    name = "fp8" if fp8 else "fast" if fast else dropout or "bfloat16"
    # This fills the cache. Otherwise each rank would start a process that measures the model.
    for config in configurations(fp8=fp8, fast=fast, dropout=dropout):
        model_metadata(config)
    found = session.ranks(name, _rank, len(ACTIVE), fp8, fast, dropout)
    # Unlike Python's, torch's maximum is nan if any is.
    loss, gradient, repeated, noise = torch.tensor(found).amax(0).tolist()
    yield promise("TP3 of 4 beside TP1: loss", loss <= LOSS_ROUNDING, loss)
    yield promise("the worst gradient", gradient <= GRADIENT_ROUNDING[fp8], gradient)
    again = "a deterministic rerun has the same bits" + ", from cached FP8 weights" * fp8
    yield promise(again, repeated == 0)
    yield promise("default kernels within the rerun tolerance", noise <= MOST_TOLERANCE, noise)


def configurations(*, fp8: bool, fast: bool, dropout: str = "") -> tuple[RunConfig, RunConfig]:
    """The configuration of the reference at TP1, and that of the uneven shards."""
    engine = "model.transformer_impl=transformer_engine"
    settings = [*MODEL, f"train.seq_length={32 if is_emulated() else 1024}", *RICH * fast]
    settings += [engine, *FP8] if fp8 else ["model.transformer_impl=local"]
    settings += [f"model.{dropout}=0.1"] * bool(dropout)
    reference, has_engine = load(DEMO_CONFIG, settings), find_spec("transformer_engine")
    if dropout and has_engine:
        return reference, load(DEMO_CONFIG, [*settings, engine])
    if not fast:
        return reference, reference
    # With Transformer Engine's layers, its fused cross entropy is the default.
    settings.append(engine if has_engine else "model.megatron.cross_entropy_loss_fusion=true")
    settings += [f"model.megatron.{each}=true" for each in FAST]
    return reference, load(DEMO_CONFIG, settings)


def _rank(
    connection: Connection, rank: int, size: int, address: str, fp8: bool, fast: bool, dropout: str
) -> None:
    plain, config = configurations(fp8=fp8, fast=fast, dropout=dropout)
    device, groups = joined(config, rank, size, address)
    counts = model_metadata(config).counts
    one, four = (full_layout(counts, degree, 1).replicas[0] for degree in (1, 4))
    reduced = with_active(four, ACTIVE)
    wanted, whole, _ = computed(plain, one, 0, groups.tensor, device)
    uneven = partial(computed, config, reduced, ACTIVE[rank], groups.world, device)
    loss, part, state = uneven()
    torch.use_deterministic_algorithms(True)
    (_, first, _), (_, again, _) = uneven(), uneven(after_other_weights=True)
    differs = not all(map(torch.equal, first.values(), again.values()))
    norm, exact = (torch.cat([*map(torch.flatten, e.values())]).norm() for e in (part, first))
    noise = abs(float(norm / exact) - 1)
    error = worst(state, part, whole, groups.world)
    give(connection, (abs(loss - wanted), error, float(differs), noise))


def joined(
    config: RunConfig, rank: int, size: int, address: str
) -> tuple[torch.device, ProcessGroups]:
    """The device of a rank, and its groups: the world of all ranks, and a tensor group of one."""
    device, backend = take_device(DeviceId(0, 0), config)
    seconds = STORE_TIMEOUT_SECONDS
    groups = ProcessGroups(GroupSettings(backend, LOOPBACK, seconds, seconds, device))
    specs = [
        GroupSpec(GroupAxis.WORLD, (), tuple(range(size))),
        GroupSpec(GroupAxis.TENSOR, (rank,), (rank,)),
    ]
    groups.adopt(
        specs, [*map(str, ACTIVE)], rank, 1, RendezvousStore(address, seconds), frozenset()
    )
    return device, groups


def worst(
    state: ShardState, part: dict[str, torch.Tensor], whole: dict[str, torch.Tensor], group: Any
) -> float:
    """The largest relative difference between a slot's `part` of a gradient and the `whole`."""
    errors = []
    for spec in state.specs:
        right, found = state.local_part(spec, whole[spec.name]), part[spec.name]
        if spec.partial_gradient:
            torch.distributed.all_reduce(found, group=group)
        errors.append((found - right).norm() / right.norm())
    return float(torch.stack(errors).max())


def computed(
    config: RunConfig,
    layout: ReplicaLayout,
    slot: int,
    group: Any,
    device: torch.device,
    after_other_weights: bool = False,
) -> tuple[float, dict[str, torch.Tensor], ShardState]:
    """The mean loss of a fixed microbatch in a new model, its gradients by name, and the state.

    `after_other_weights`: the model first computes with others, and then caches the right ones.
    """
    shape, numerics = model_metadata(config), model_numerics(config)
    state = ShardState(shape.tensors, layout, slot, numerics.dtype, device)
    initialize(state, config.train.seed, config.model.init_method_std, shape.layers)
    own = Slot.of(layout.shards, slot, group)
    model: Any = build_chunk(definition_of(request_of(config)), numerics, own)
    optimizer = Optimizer(state, tensors_of(model), numerics.dtype, adam_settings(config.train))
    model.to(device).begin_run()
    size, generator = (2, 2, config.train.seq_length), torch.Generator().manual_seed(0)
    inputs, labels = torch.randint(config.vocabulary, size, generator=generator).to(device)
    if config.model.hidden_dropout or config.model.attention_dropout:
        own.sequences = Sequences(_packing(config.train.seq_length, device), (1, 2), None, device)
    for _ in range(2 * after_other_weights):
        state.master.neg_()
        optimizer.publish()
        model.begin_run()
        model(inputs, None, None, labels=labels)
    losses = model(inputs, None, None, labels=labels)
    losses.sum().backward()
    gradients = {
        each.spec.name: optimizer.gradient(each.spec.name).view(each.shape).clone()
        for each in state.shards.placements
    }
    return float(losses.detach().mean()), gradients, state


def _packing(length: int, device: torch.device) -> Packing:
    """Two sequences with documents of unlike lengths, one of them a single token."""
    starts = [0, 1, length // 3], [0, length - 5]
    positions = [[at - max(s for s in row if s <= at) for at in range(length)] for row in starts]
    on_device = torch.tensor(positions, device=device)
    return Packing(starts, on_device, torch.ones_like(on_device))
