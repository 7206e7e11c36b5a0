"""Moving shards: bytes over the least possible, seconds over plain messages, and extra memory.

    python -m benchmarks.reshard [--quick]

Theory of operation. Four ranks over gloo are two replicas at TP2. In the first switch a slot of the
second replica is lost: its neighbour fetches what it lacks from the first replica, the one holder
of it. In the second switch the slot returns in a fresh process, and gets its home from two holders
and the replicated tensors from one. The state is a GPT's parameters and two moments in float32; its
size is that of one replica. Whether a switch left the right elements is checked.

The last figure is of a replica that goes from TP8 to TP7. One of its slots is measured; a rank that
holds the whole model sends what this slot lacks.

- Bytes over least: what the ranks received, over what they lacked, counted atom by atom.
- Seconds: from a barrier until the last rank is done, including the copy of what a slot keeps; the
  median of some rounds. Plain messages are the same bytes between the same ranks, one contiguous
  message a pair, all at once, and the same copies from flat to flat into new memory, in turns with
  the switches.
- Extra memory: how far the resident set of a rank rises above what it is with the larger of its old
  and its new state (the high-water mark of /proc, reset before), at most. It is bounded by
  chunk_bytes times in_flight, whatever the state.
- Peak over least, from TP8 to TP7: how far the resident set rises at most, over how much larger the
  new state is. The messages are small beside the state, as they are on a GPU.

The ranks share this machine's cores, which also are the network.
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

from benchmarks.lib.common import BenchmarkError, run_main, scratch_folder
from benchmarks.lib.layouts import plan_reshard, vacate
from benchmarks.lib.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give, run_ranks, say
from benchmarks.lib.shapes import ModelShape, atom_counts, tensor_specs
from benchmarks.lib.switches import Exchange
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.ntp.comm.communicator import GroupSettings
from everstep.ntp.comm.exchange import Message, post
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.comm.stable_group import StableGroup
from everstep.ntp.layout.atoms import Axis, TensorSpec, atom_elements_by_axis
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout, with_active
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.ntp.reshard.chunks import MIB, TransferLimits
from everstep.ntp.reshard.plan import ReshardPlan
from everstep.trainer.step.shard_state import ShardState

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
"""Whole numbers of this many bits, and a bit more, are exact in float32."""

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
    """A change of layout. Nobody has the state of LOST, neither before nor after."""

    name: str
    source: ParallelLayout
    target: ParallelLayout

    @property
    def holders(self) -> frozenset[SlotRef]:
        """The slots that have their state."""
        return frozenset(self.source.slots()) - {LOST}


@dataclass(frozen=True, slots=True)
class Measured:
    """A switch on one rank; `seconds` are until all ranks were done, `extra_bytes` beyond the
    larger state."""

    received: int
    seconds: float
    plain_seconds: float
    extra_bytes: int


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Switches of layout: bytes, seconds, memory.")
    parser.add_argument("--quick", action="store_true", help="one round, without the largest state")
    options = parser.parse_args()
    rounds = dict.fromkeys(list(SHAPES)[:-1], 1) if options.quick else ROUNDS
    with scratch_folder() as scratch:
        results = run_ranks(measure, TP_BASE * REPLICAS, scratch, rounds)
    _print(rounds, [table for table, _ in results], max(peak for _, peak in results))


def switches(shape: ModelShape) -> tuple[Switch, Switch]:
    """A slot is lost, and returns."""
    full = full_layout(atom_counts(shape), TP_BASE, REPLICAS)
    reduced = vacate(full, LOST)
    return Switch("is lost", full, reduced), Switch("returns", reduced, full)


def least_bytes(shape: ModelShape, switch: Switch) -> int:
    """What the slots of the target lack, counted atom by atom."""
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
    """One rank: give what it measured, by state and switch."""
    torch.set_num_threads(1)
    # What is freed leaves the process at once, however large what was freed before.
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
        """The seconds of a switch, and its extra memory. It uses up the state it begins with."""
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
            kept = sum(each.nbytes for each in state.persistent) - received if changed else 0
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
    """How far the memory of SURVIVOR rises at most when its replica goes from TP8 to TP7, over how
    much more it then holds. SENDER has the whole model, and sends what it lacks."""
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
    """Take part in a switch as a worker does; the bytes received, and the next state if any."""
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
    """What a slot holds: elements that tell tensors, atoms and buffers apart."""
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
                raise BenchmarkError(f"{slot} got a wrong {placement.spec.name}")


def _part(spec: TensorSpec, layout: ParallelLayout, slot: SlotRef) -> torch.Tensor:
    """What a slot holds of a tensor, cut from the whole atom by atom."""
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
    """Let the high-water mark of the resident set begin anew; returns where it begins."""
    # Else what the allocator has kept of earlier tensors would pass for nothing.
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return _memory("VmRSS")


def _memory(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith(field))


def _print(
    rounds: dict[str, int], results: Sequence[dict[tuple[str, str], Measured]], peak: float
) -> None:
    table = Table(title="A slot of two replicas at TP2, four ranks over gloo")
    for column in ("state", "the slot", "moved", "over least", "seconds", "MB/s", "over plain"):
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
        f"Targets: 1.00 over least; extra memory at most "
        f"{LIMITS.chunk_bytes * LIMITS.in_flight / MB:.1f} MB"
        f" ({LIMITS.in_flight} messages of {LIMITS.chunk_bytes / MB:.1f} MB) whatever the state."
    )
    console.print(
        f"From TP{WIDE} to TP{WIDE - 1} a slot's memory rises by {peak:.2f} times what it gains at"
        " most (target: 1.1)."
    )


if __name__ == "__main__":
    run_main(main)
