"""Reshards in many chunks: any pair of layouts, the memory they need, and a peer lost midway."""

from __future__ import annotations

import os
import random
import signal
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from dense import fill, normal
from harness import Cluster, Rank
from switches import CPU, Exchange
from test_reshard import DEFAULT_LIMITS, FULL, LOST, SIZES, SPECS, TINY
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.lib.layouts import plan_reshard, vacate
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, with_active
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.ntp.uneven.comm.acked_exchange import AckedExchange
from everstep.ntp.uneven.comm.process_groups import is_connection_error
from everstep.ntp.uneven.reshard.chunks import TransferLimits
from everstep.trainer.own_loop.planning.senders import NoHolder
from everstep.trainer.own_loop.step.shard_state import ShardState

pytestmark = pytest.mark.chaos

CONFIRMATION_BYTES = 1


@dataclass(frozen=True, slots=True)
class Case:
    """A switch between any two layouts; who holds nothing of the source starts from nothing."""

    source: ParallelLayout
    target: ParallelLayout
    plan: ReshardPlan
    holders: frozenset[SlotRef]
    limits: TransferLimits


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a case did on one rank. `wrong`: what differs from the reference, "" if nothing."""

    received: int
    peak_bytes: int
    messages: dict[int, int]
    wrong: str


class AllocationMeter(TorchDispatchMode):
    """Counts the bytes of tensors with memory of their own that were made since it was entered.

    ``peak`` is the most that were alive at once.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now = self.peak = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        given = {a.untyped_storage().data_ptr() for a in args if isinstance(a, Tensor)}
        if isinstance(result, Tensor) and result.untyped_storage().data_ptr() not in given:
            nbytes = result.untyped_storage().nbytes()
            self.now += nbytes
            self.peak = max(self.peak, self.now)
            weakref.finalize(result, self._gone, nbytes)
        return result

    def _gone(self, nbytes: int) -> None:
        self.now -= nbytes


def random_layout(rng: random.Random) -> ParallelLayout:
    """Some of the replicas, each with some of its slots."""
    chosen = sorted(rng.sample(range(len(FULL.replicas)), rng.randint(1, len(FULL.replicas))))
    return ParallelLayout(
        FULL.tp_base,
        tuple(
            with_active(FULL.replicas[number], tuple(sorted(rng.sample(range(4), size))))
            for number in chosen
            for size in [rng.randint(1, 4)]
        ),
    )


def random_case(rng: random.Random) -> Case:
    """A switch that is possible, with limits that make many chunks, some of a few bytes."""
    while True:
        source, target = random_layout(rng), random_layout(rng)
        alive = sorted(set(source.slots()) & set(target.slots()))
        holders = frozenset(rng.sample(alive, rng.randint(0, len(alive))))
        try:
            plan = plan_reshard(source, target, holders, SIZES)
        except NoHolder:
            continue
        if plan.moves:
            # An atom has 512 bytes of a fused query, key and value weight in float32.
            chunk = rng.choice([500, 2000, 1 << 20])
            limits = TransferLimits(chunk, rng.randint(1, 6), rng.choice([200, 1000, 1 << 20]))
            return Case(source, target, plan, holders, limits)


def filled(layout: ParallelLayout, slot: SlotRef) -> ShardState:
    """What a slot holds in a layout."""
    replica = layout.replica(slot.replica)
    state = ShardState(SPECS, replica, slot.slot, torch.float32, CPU)
    for seed, buffer in enumerate(state.persistent):
        fill(state.shards, replica, buffer, lambda spec, seed=seed: normal(spec, seed))
    return state


def differences(what: str, got: Sequence[Tensor], wanted: Sequence[Tensor]) -> list[str]:
    """The buffers that differ in any bit."""
    return [
        f"{what} {number}"
        for number, pair in enumerate(zip(got, wanted, strict=True))
        if not torch.equal(*(buffer.view(torch.uint8) for buffer in pair))
    ]


def cases_rank(rank: Rank, cases: list[Case]) -> list[Outcome | None]:
    """Run all cases in one world of which each uses some ranks."""
    slot = FULL.slots()[rank.rank]
    groups = rank.groups()
    ranks = rank.adopt(groups, FULL, slot)
    outcomes: list[Outcome | None] = []
    for case in cases:
        if slot not in case.target.slots():
            outcomes.append(None)
            continue
        source = filled(case.source, slot) if slot in case.holders else None
        held = source.persistent if source else []
        before, wanted = [each.clone() for each in held], filled(case.target, slot).persistent
        with AllocationMeter() as meter:
            exchange = Exchange(
                case.plan, case.target, slot, ranks, groups.world, SPECS, source, case.limits
            )
        # What stays allocated is the place of what was received.
        counted, staging = exchange.group, meter.peak - meter.now
        assert meter.now - CONFIRMATION_BYTES <= (
            counted.received if source else sum(e.nbytes for e in wanted)
        )
        wrong = differences("source", held, before)
        wrong += differences("target", exchange.complete().persistent, wanted)
        outcomes.append(Outcome(counted.received, staging, counted.messages, ", ".join(wrong)))
    return outcomes


@pytest.mark.parametrize("seed", range(3))
def test_any_pair_of_layouts(cluster: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    cases = [random_case(rng) for _ in range(5)]
    ran = cluster.run(cases_rank, len(FULL.slots()), cases)
    for number, case in enumerate(cases):
        outcomes = [outcomes[number] for outcomes in ran if outcomes[number] is not None]
        assert not [outcome.wrong for outcome in outcomes if outcome.wrong], (seed, number)
        # Bytes on the wire are those that had to move, for three kinds of state in float32.
        assert sum(outcome.received for outcome in outcomes) == case.plan.elements(SIZES) * 12
        peak = max(outcome.peak_bytes for outcome in outcomes)
        assert peak <= case.limits.chunk_bytes * case.limits.in_flight + CONFIRMATION_BYTES, (
            seed,
            number,
        )


def switch(source: ParallelLayout, target: ParallelLayout, limits: TransferLimits) -> Case:
    """A switch of which all slots but LOST were part before."""
    holders = frozenset(source.slots()) - {LOST}
    return Case(source, target, plan_reshard(source, target, holders, SIZES), holders, limits)


def test_contiguous_pieces_are_not_copied(cluster: Cluster) -> None:
    # A replaced process gets whole local tensors, each as a message between flat buffers.
    case = switch(FULL, FULL, TransferLimits(direct_bytes=1))
    for (outcome,) in cluster.run(cases_rank, len(FULL.slots()), [case]):
        assert outcome.wrong == "" and outcome.peak_bytes <= CONFIRMATION_BYTES


def test_a_small_reshard_is_one_message_per_pair(cluster: Cluster) -> None:
    reduced = vacate(FULL, LOST)
    cases = [switch(FULL, reduced, DEFAULT_LIMITS), switch(reduced, FULL, DEFAULT_LIMITS)]
    ran = cluster.run(cases_rank, len(FULL.slots()), cases)
    for number, case in enumerate(cases):
        pairs = {(move.source, move.target) for move in case.plan.moves}
        sent = {
            (slot, FULL.slots()[peer]): count
            for slot, outcomes in zip(FULL.slots(), ran, strict=True)
            if outcomes[number] is not None
            for peer, count in outcomes[number].messages.items()
        }
        assert sent == dict.fromkeys(pairs, 1)


VICTIM = SlotRef(1, 1)
"""It sends to LOST when that returns."""


@dataclass(frozen=True, slots=True)
class AfterLoss:
    """What a survivor saw: the error, if any; whether the source changed or the target lives on."""

    error: str | None
    source_changed: bool
    target_kept: bool
    wrong: bool


def lossy_rank(rank: Rank, dies_at: int) -> AfterLoss:
    """Heal LOST while VICTIM dies at a window of its own, then go on without both of them."""
    slots = FULL.slots()
    slot = slots[rank.rank]
    groups = rank.groups()
    store = rank.store()
    reduced = vacate(FULL, LOST)
    holders = frozenset(reduced.slots())
    ranks = rank.adopt(groups, FULL, slot, 1, store)
    if slot == VICTIM:
        _die_at_window(dies_at)
    source = filled(reduced, slot) if slot in holders else None
    held = source.persistent if source else []
    before = [buffer.clone() for buffer in held]
    plan = plan_reshard(reduced, FULL, holders, SIZES)
    error: str | None = None
    try:
        with AllocationMeter() as meter:
            Exchange(plan, FULL, slot, ranks, groups.world, SPECS, source, TINY)
        # As the worker does before anybody promotes what it received.
        torch.distributed.all_reduce(torch.zeros(1), group=groups.world)
    except RuntimeError as caught:
        assert is_connection_error(caught), caught
        error = str(caught)
        # Wakes those that wait for this rank.
        groups.abort()
    changed, kept_alive = bool(differences("source", held, before)), meter.now > CONFIRMATION_BYTES
    wrong = False
    smaller = vacate(reduced, VICTIM)
    if slot in smaller.slots():
        ranks = rank.adopt(groups, smaller, slot, 2, store)
        assert source is not None
        wanted = filled(smaller, slot).persistent
        plan = plan_reshard(reduced, smaller, holders - {VICTIM}, SIZES)
        exchange = Exchange(plan, smaller, slot, ranks, groups.world, SPECS, source, TINY)
        wrong = bool(differences("target", exchange.complete().persistent, wanted))
    return AfterLoss(error, changed, kept_alive, wrong)


def _die_at_window(number: int) -> None:
    """Have this process killed when it has posted its window `number`."""
    posted = 0

    def post(self: AckedExchange, *args: Any) -> None:
        nonlocal posted
        original(self, *args)
        if posted == number:
            os.kill(os.getpid(), signal.SIGKILL)
        posted += 1

    original = AckedExchange.post
    AckedExchange.post = post


@pytest.mark.parametrize("dies_at", [0, 2])
def test_a_peer_is_lost_midway(cluster: Cluster, dies_at: int) -> None:
    slots = FULL.slots()
    victim = slots.index(VICTIM)
    ran = cluster.run(lossy_rank, len(slots), dies_at, dies={victim})
    for slot, outcome in zip(slots, ran, strict=True):
        if slot != VICTIM:
            assert outcome.error is not None, slot
            assert not (outcome.source_changed or outcome.target_kept or outcome.wrong), outcome
