"""Checks of uneven shards in bfloat16 and FP8: TP4 that lost one rank is compared with TP1."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from importlib.util import find_spec
from multiprocessing.connection import Connection
from typing import Any

import torch

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.health.events import DeviceId
from everstep.ntp.layout.geometry import ReplicaLayout, full_layout, with_active
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.sequences import Packing, Sequences
from everstep.ntp.uneven.model.slot import Slot
from everstep.trainer.config.file import load
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.own_loop.rerun.runtime import MAX_TOLERANCE
from everstep.trainer.own_loop.step.device import take_device
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.layout_switch import model_numerics
from everstep.trainer.own_loop.step.optim import Optimizer, adam_settings
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.selftest.commands import DEMO_CONFIG
from everstep.trainer.selftest.gpu_check import remedies
from everstep.trainer.selftest.gpu_check.session import Row, Session, is_emulated, needs, promise
from everstep.trainer.selftest.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give

ACTIVE = (0, 1, 3)
MODEL = (
    *("model.num_layers=2", "model.kv_channels=32", "model.ffn_hidden_size=384"),
    *("train.dtype=bfloat16", "cluster.share_gpus=gloo"),
)
"""The ranks get 3, 3 and 2 KV groups. FP8 needs each rank's MLP columns in multiples of 16."""
RICH = (
    *("model.num_moe_experts=4", "model.moe_router_topk=4", "model.vocab_size=512"),
    "model.ffn_hidden_size=640",
    "model.megatron={moe_layer_freq: [0, 1], columns_per_atom: 128, window_size: [15, 0]}",
)
"""Each token is routed to all experts, because rounding could change the top k at TP1."""
FAST = ("moe_grouped_gemm", "gradient_accumulation_fusion")
FP8 = ("model.megatron={fp8: hybrid, fp8_recipe: tensorwise, columns_per_atom: 16}",)
"""This recipe computes each scale from the current tensor, so it has no state."""
LOSS_ROUNDING = 1e-2
GRADIENT_ROUNDING = {False: 0.05, True: 0.4}
"""Relative tolerance in a tensor's norm, without and with FP8. A misplaced shard is off by 1."""


def uneven(session: Session, *, fp8: bool, fast: bool = False, dropout: str = "") -> Iterator[Row]:
    """Compare the loss and gradients of one microbatch at TP3 and TP1.

    With `fast`, only TP3 uses fused kernels. `dropout` names a dropout setting to turn on. With
    dropout, sequences are packed, and TP3 uses Transformer Engine's layers if they are installed.
    """
    if fp8 and session.machine.is_emulated:
        yield needs("a real GPU", remedies.FP8)
        return
    if fp8 and not session.machine.has_fp8:
        yield needs("Transformer Engine, and a GPU with FP8", remedies.FP8)
        return
    name = "fp8" if fp8 else "fast" if fast else dropout or "bfloat16"
    # This fills the cache. Otherwise each rank would start a process that measures the model.
    for config in configurations(fp8=fp8, fast=fast, dropout=dropout):
        model_metadata(config)
    found = session.ranks(name, _rank, len(ACTIVE), fp8, fast, dropout)
    # Unlike Python's max, torch's returns NaN if any value is NaN.
    loss, gradient, repeated, noise = torch.tensor(found).amax(0).tolist()
    yield promise("loss difference of reduced TP3 from TP1", loss <= LOSS_ROUNDING, loss)
    yield promise("largest relative gradient error", gradient <= GRADIENT_ROUNDING[fp8], gradient)
    again = "a deterministic rerun is bitwise identical" + ", with cached FP8 weights" * fp8
    yield promise(again, repeated == 0)
    yield promise(
        "the default kernels are within the rerun tolerance", noise <= MAX_TOLERANCE, noise
    )


def configurations(*, fp8: bool, fast: bool, dropout: str = "") -> tuple[RunConfig, RunConfig]:
    """Return the configurations of the TP1 reference and of the uneven shards."""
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
    settings += [f"model.megatron.{field}=true" for field in FAST]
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
    """Return a rank's device and its process groups: the world, and a TP group of one rank."""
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
    """Return the largest relative error of a slot's gradient shards (`part`) against `whole`."""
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
    """Build a model, and return the mean loss of a fixed microbatch, the gradients, and the state.

    With `after_other_weights`, the model first runs with other weights, and then caches the right
    ones.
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
        placement.spec.name: optimizer.gradient(placement.spec.name).view(placement.shape).clone()
        for placement in state.shards.placements
    }
    return float(losses.detach().mean()), gradients, state


def _packing(length: int, device: torch.device) -> Packing:
    """Return two packed sequences with documents of different lengths, one of a single token."""
    starts = [0, 1, length // 3], [0, length - 5]
    positions = [[at - max(s for s in row if s <= at) for at in range(length)] for row in starts]
    on_device = torch.tensor(positions, device=device)
    return Packing(starts, on_device, torch.ones_like(on_device))
