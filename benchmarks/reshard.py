"""Measure resharding: the bytes moved, the time, and the extra memory.

    python -m benchmarks.reshard [--quick]

Four ranks over gloo form two replicas at TP2. In the first layout switch, the second replica loses
a slot, and its other slot fetches the missing shard from the first replica. In the second switch,
the slot returns in a new process. It receives its base shard from two ranks, and the replicated
tensors from one. The state is a GPT's parameters and two moments in float32, and the sizes are
those of one replica. The values are checked after each switch.

The last result is for a replica that goes from TP8 to TP7. One of its slots is measured, and a rank
that holds the whole model sends what that slot lacks.

- "moved / minimum" divides the bytes that the ranks received by the bytes that they lacked, counted
  atom by atom.
- "seconds" is the median time from a barrier until the last rank is done, including the copy of the
  state that a slot keeps.
- "time / plain" compares with one contiguous message per pair of ranks, all sent at once, plus the
  same flat copies into new memory. This baseline alternates with the switches.
- "extra memory" is how far a rank's peak resident set (from /proc) exceeds its size with the larger
  of the old and new state. The bound is chunk_bytes times in_flight, for any state.
- For TP8 to TP7, the peak growth of the resident set is divided by the growth of the state. The
  messages are small compared with the state, as they are on a GPU.

The ranks share this machine's cores, which also carry the network traffic.
"""

from __future__ import annotations

import argparse
import ctypes
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.layouts import plan_reshard, vacate
from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from benchmarks.lib.switches import Exchange
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.ntp.common.send_recv import Message
from everstep.ntp.layout.atoms import Axis, TensorSpec, atom_elements_by_axis
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout, with_active
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.ntp.uneven.comm.exchange import post
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.ntp.uneven.reshard.chunks import MIB, TransferLimits
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.selftest.commands import RunError, scratch_folder
from everstep.trainer.selftest.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give, run_ranks, say

TP_BASE, REPLICAS = 2, 2
WIDE = 8
SENDER, SURVIVOR = SlotRef(0, 0), SlotRef(1, 0)
LOST = SlotRef(1, 1)
BUFFERS, ELEMENT_BYTES = 3, 4
LIMITS = TransferLimits()
WIDE_LIMITS = TransferLimits(chunk_bytes=MIB)
PLAIN_TAG = 9
M_MMAP_THRESHOLD = -3
CPU = torch.device("cpu")
EXACT = (1 << 23) - 1
"""A mask that keeps integers small enough to be exact in float32, even after a small addition."""

MB = 1e6


def _gpt(layers: int, hidden: int, heads: int, ffn: int, vocab: int) -> ModelShape:
    return ModelShape(
        layers, hidden, heads, heads, hidden // heads, ffn, vocab, gated=True, bias=True, tied=False
    )


SHAPES = {
    "10 MB": _gpt(4, 128, 8, 320, 320),
    "100 MB": _gpt(8, 256, 8, 900, 2200),
    "1 GB": _gpt(12, 768, 12, 2048, 2000),
}
WIDE_SHAPE = _gpt(12, 768, 16, 3072, 8192)
ROUNDS = {"10 MB": 9, "100 MB": 5, "1 GB": 3}


@dataclass(frozen=True, slots=True)
class Switch:
    """A change of layout. The state of the slot LOST is never available as a source."""

    name: str
    source: ParallelLayout
    target: ParallelLayout

    @property
    def holders(self) -> frozenset[SlotRef]:
        """The slots that have their state."""
        return frozenset(self.source.slots()) - {LOST}


@dataclass(frozen=True, slots=True)
class Measured:
    """The result of a switch on one rank.

    `seconds` lasts until all ranks are done. `extra_bytes` is the peak memory beyond the larger of
    the old and new state.
    """

    received: int
    seconds: float
    plain_seconds: float
    extra_bytes: int


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description="Measure the bytes, time and memory of resharding."
    )
    parser.add_argument(
        "--quick", action="store_true", help="Run one round, and skip the largest state."
    )
    options = parser.parse_args()
    rounds = dict.fromkeys(list(SHAPES)[:-1], 1) if options.quick else ROUNDS
    with scratch_folder() as scratch:
        results = run_ranks(measure, TP_BASE * REPLICAS, scratch, rounds)
    _print(rounds, [table for table, _ in results], max(peak for _, peak in results))


def switches(shape: ModelShape) -> tuple[Switch, Switch]:
    """Return the switch in which a slot is lost, and the one in which it returns."""
    full = full_layout(atom_counts(shape), TP_BASE, REPLICAS)
    reduced = vacate(full, LOST)
    return Switch("is lost", full, reduced), Switch("returns", reduced, full)


def least_bytes(shape: ModelShape, switch: Switch) -> int:
    """Return the bytes that the target's slots lack, counted atom by atom."""
    sizes = atom_elements_by_axis(tensor_specs(shape))
    elements = 0
    for slot in switch.target.slots():
        had = _atoms(switch.source, slot) if slot in switch.holders else set()
        elements += sum(sizes.of(axis) for axis, _ in _atoms(switch.target, slot) - had)
        elements += 0 if slot in switch.holders else sizes.replicated
    return elements * BUFFERS * ELEMENT_BYTES


def _atoms(layout: ParallelLayout, slot: SlotRef) -> set[tuple[Axis, int]]:
    return {
        (axis.axis, atom)
        for axis in layout.replica(slot.replica).shards.axes
        for piece in axis.owned[slot.slot]
        for atom in range(piece.start, piece.stop)
    }


def measure(
    connection: Connection, rank: int, size: int, address: str, rounds: dict[str, int]
) -> None:
    """Run all switches on one rank, and report the results by state and switch."""
    torch.set_num_threads(1)
    # A fixed threshold makes malloc return freed memory to the system at once.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, MIB)
    groups = ProcessGroups(GroupSettings("gloo", LOOPBACK, 60.0, 600.0))
    store = RendezvousStore(address, STORE_TIMEOUT_SECONDS)
    world = GroupSpec(GroupAxis.WORLD, (), tuple(range(size)))
    groups.adopt([world], [str(r) for r in range(size)], rank, 1, store, frozenset())
    results: dict[tuple[str, str], Measured] = {}
    for state, repetitions in rounds.items():
        for switch in switches(SHAPES[state]):
            if rank == 0:
                say(connection, f"{state} of state, a slot {switch.name}")
            measured = _measure(groups.world, rank, SHAPES[state], switch, repetitions)
            results[state, switch.name] = measured
    if rank == 0:
        say(connection, f"TP{WIDE} to TP{WIDE - 1}")
    give(connection, (results, _peak_over_least(groups.world, rank)))


def _measure(
    group: StableGroup, rank: int, shape: ModelShape, switch: Switch, rounds: int
) -> Measured:
    slots = full_layout(atom_counts(shape), TP_BASE, REPLICAS).slots()
    ranks = {slot: number for number, slot in enumerate(slots)}
    slot, specs = slots[rank], tensor_specs(shape)
    sizes = atom_elements_by_axis(specs)
    plan = plan_reshard(switch.source, switch.target, switch.holders, sizes)
    original = _state(specs, switch.source, slot) if slot in switch.holders else None
    received = kept = 0

    def switch_over() -> tuple[float, int]:
        """Run one switch on a copy of the state, and return its seconds and extra memory."""
        nonlocal received, kept
        held = _copy_of(original) if original else None
        before = _reset_peak()
        _barrier(group)
        began = time.perf_counter()
        received, state = _switch(switch, plan, ranks, slot, group, specs, held, LIMITS)
        _barrier(group)
        seconds = time.perf_counter() - began
        extra = _memory("VmHWM") - max(before, _memory("VmRSS"))
        if state is not None:
            _check(specs, switch.target, slot, state)
            changed = held is not None and state.master is not held.master
            kept = sum(buffer.nbytes for buffer in state.persistent) - received if changed else 0
        return seconds, extra

    _, extra = switch_over()
    sent = Counter[int]()
    expected = Counter[int]()
    for move in plan.moves:
        nbytes = sizes.of(move.axis) * (len(move.atoms) if move.atoms else 1)
        nbytes *= BUFFERS * ELEMENT_BYTES
        sent[ranks[move.target]] += nbytes * (move.source == slot)
        expected[ranks[move.source]] += nbytes * (move.target == slot)
    sends, receives = _messages(sent), _messages(expected)
    old = torch.ones(kept, dtype=torch.uint8)

    def plain() -> float:
        _barrier(group)
        began = time.perf_counter()
        for work in post(group, sends, receives, PLAIN_TAG):
            work.wait()
        old.clone()
        _barrier(group)
        return time.perf_counter() - began

    pairs = [(switch_over()[0], plain()) for _ in range(rounds)]
    seconds, plain_seconds = (median(times) for times in zip(*pairs, strict=True))
    return Measured(received, seconds, plain_seconds, extra)


def _peak_over_least(group: StableGroup, rank: int) -> float:
    """Return SURVIVOR's peak memory growth from TP8 to TP7, divided by the growth of its state.

    SENDER holds the whole model, and sends what SURVIVOR lacks.
    """
    full = full_layout(atom_counts(WIDE_SHAPE), WIDE, REPLICAS)
    source = replace(full, replicas=(with_active(full.replicas[0], (0,)), full.replicas[1]))
    lost = SlotRef(1, WIDE - 1)
    switch = Switch("is lost", source, vacate(source, lost))
    specs = tensor_specs(WIDE_SHAPE)
    holders = frozenset(source.slots()) - {lost}
    sizes = atom_elements_by_axis(specs)
    plan = plan_reshard(source, switch.target, holders, sizes)
    plan = ReshardPlan(tuple(move for move in plan.moves if move.target == SURVIVOR))
    slots = (SENDER, SURVIVOR)
    ranks = {slot: number for number, slot in enumerate(slots)}
    ratio = 0.0
    state = _state(specs, source, slots[rank]) if rank < len(slots) else None
    if state is not None:
        slot = slots[rank]
        held, before = _held(state), _reset_peak()
        _, state = _switch(switch, plan, ranks, slot, group, specs, state, WIDE_LIMITS)
        assert state is not None, "both stay"
        if slot == SURVIVOR:
            ratio = (_memory("VmHWM") - before) / (_held(state) - held)
            _check(specs, switch.target, slot, state)
    _barrier(group)
    return ratio


def _switch(
    switch: Switch,
    plan: ReshardPlan,
    ranks: Mapping[SlotRef, int],
    slot: SlotRef,
    group: StableGroup,
    specs: Sequence[TensorSpec],
    held: ShardState | None,
    limits: TransferLimits,
) -> tuple[int, ShardState | None]:
    """Take part in a switch as a worker does. Return the bytes received, and the new state if
    any."""
    if slot not in switch.target.slots():
        return 0, None
    exchange = Exchange(plan, switch.target, slot, ranks, group, specs, held, limits)
    return exchange.group.received, exchange.complete()


def _messages(nbytes: Counter[int]) -> list[Message]:
    return [
        Message(peer, torch.zeros(size, dtype=torch.uint8).fill_(1))
        for peer, size in sorted(nbytes.items())
        if size
    ]


def _state(specs: Sequence[TensorSpec], layout: ParallelLayout, slot: SlotRef) -> ShardState:
    """Return a slot's state, with values that differ between tensors, atoms and buffers."""
    state = ShardState(specs, layout.replica(slot.replica), slot.slot, torch.float32, CPU)
    for placement in state.shards.placements:
        part = _part(placement.spec, layout, slot)
        for number, buffer in enumerate(state.persistent):
            torch.add(part, number, out=state.shards.tensor(buffer, placement))
    return state


def _copy_of(state: ShardState) -> ShardState:
    persistent = [buffer.clone() for buffer in state.persistent]
    return ShardState(
        state.specs, state.layout, state.slot, torch.float32, CPU, persistent=persistent
    )


def _held(state: ShardState) -> int:
    return sum(buffer.nbytes for buffer in state.persistent)


def _check(
    specs: Sequence[TensorSpec], layout: ParallelLayout, slot: SlotRef, state: ShardState
) -> None:
    for placement in state.shards.placements:
        part = _part(placement.spec, layout, slot)
        for number, buffer in enumerate(state.persistent):
            if not torch.equal(state.shards.tensor(buffer, placement), part + number):
                raise RunError(f"{slot} received wrong values for {placement.spec.name}.")


def _part(spec: TensorSpec, layout: ParallelLayout, slot: SlotRef) -> torch.Tensor:
    """Return a slot's shard of a tensor, cut from the whole tensor atom by atom."""
    numbers = torch.arange(prod(spec.shape), dtype=torch.int32).bitwise_and_(EXACT)
    whole = numbers.add_(len(spec.name)).float().view(spec.shape)
    if spec.axis is None:
        return whole
    owned = layout.replica(slot.replica).shards.owned(spec.axis, slot.slot)
    atoms = [atom for piece in owned for atom in range(piece.start, piece.stop)]
    return whole.index_select(spec.atom_dim, torch.tensor(atoms))


def _barrier(group: StableGroup) -> None:
    dist.all_reduce(torch.zeros(1), group=group)


def _reset_peak() -> int:
    """Reset the high-water mark of the resident set, and return the current size."""
    # Otherwise, memory that the allocator kept from earlier tensors would hide new allocations.
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return _memory("VmRSS")


def _memory(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(field))


def _print(
    rounds: dict[str, int], results: Sequence[dict[tuple[str, str], Measured]], peak: float
) -> None:
    table = Table(title="Losing and regaining a slot of two replicas at TP2, four ranks over gloo")
    for column in (
        "state",
        "the slot",
        "moved",
        "moved / minimum",
        "seconds",
        "MB/s",
        "time / plain",
    ):
        table.add_column(column, justify="right")
    table.add_column("extra memory", justify="right")
    for state in rounds:
        for switch in switches(SHAPES[state]):
            ranks = [result[state, switch.name] for result in results]
            moved = sum(measured.received for measured in ranks)
            seconds = max(measured.seconds for measured in ranks)
            plain = max(measured.plain_seconds for measured in ranks)
            extra = max(measured.extra_bytes for measured in ranks)
            table.add_row(
                state,
                switch.name,
                f"{moved / MB:.1f} MB",
                f"{moved / least_bytes(SHAPES[state], switch):.2f}",
                f"{seconds:.3f}",
                f"{moved / MB / seconds:.0f}",
                f"{seconds / plain:.2f}",
                f"{extra / MB:.1f} MB",
            )
    console = Console()
    console.print(table)
    console.print(
        f"Targets: 1.00 times the minimum bytes, and extra memory of at most "
        f"{LIMITS.chunk_bytes * LIMITS.in_flight / MB:.1f} MB"
        f" ({LIMITS.in_flight} messages of {LIMITS.chunk_bytes / MB:.1f} MB) for any state."
    )
    console.print(
        f"From TP{WIDE} to TP{WIDE - 1} a slot's peak memory grows {peak:.2f} times as much as its"
        " state (target: 1.1)."
    )


if __name__ == "__main__":
    run_main(main)
