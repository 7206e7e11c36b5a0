"""The distributed optimizer in plans: who holds its shards, what moves, and its memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace

import pytest
from builders import DEMO, devices_of, job_shape, member_on
from hypothesis import given, settings
from hypothesis import strategies as st
from journals import fields_of
from typer.testing import CliRunner

from everstep.elastic.planning.job_shape import (
    ElementBytes,
    JobShape,
    PlacementRules,
    preferred_devices,
)
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.plan_delta import changed, difference
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import full_layout
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.ntp.layout.roles import Holders
from everstep.trainer.cli.main import app
from everstep.trainer.own_loop.controller.journal_entries import plan_entry
from everstep.trainer.own_loop.planning.forecast import forecast, plans_after, stopped
from everstep.trainer.own_loop.planning.memory import sharding_problem
from everstep.trainer.own_loop.planning.planner import plan_generation
from everstep.trainer.own_loop.planning.shard_holders import choose_holders
from everstep.trainer.own_loop.planning.shard_moves import Holding, Recut, shard_moves


def holders_on(nodes: Mapping[int, int], copies: int, before: Holders = ()) -> Holders:
    """For replicas of one device each, on these nodes."""
    full = full_layout(AtomCounts(1, 0, 0), 1, max(nodes) + 1)
    layout = replace(full, replicas=tuple(e for e in full.replicas if e.replica in nodes))
    rows = {
        r: [RankPlacement(Coordinate(r, 0, 0), member_on(node, r))] for r, node in nodes.items()
    }
    return choose_holders(layout, rows, copies, before)


def apart(replicas: Iterable[int]) -> dict[int, int]:
    return {replica: replica for replica in replicas}


@pytest.mark.parametrize(
    ("replicas", "copies", "holders"),
    [
        (4, 0, ()),
        (3, 2, ()),
        (5, 3, ()),
        (2, 1, ((0,), (1,))),
        (5, 2, ((0, 2), (1, 3))),
        (6, 3, ((0, 2, 4), (1, 3, 5))),
    ],
)
def test_there_are_as_many_shards_as_have_all_their_mirrors(replicas, copies, holders):
    assert holders_on(apart(range(replicas)), copies) == holders


def test_holders_stay_together_and_a_guest_fills_in():
    four = holders_on(apart(range(8)), 2)
    three = holders_on(apart({*range(8)} - {5}), 2, four)
    assert three == ((0, 4), (2, 6), (3, 7))
    assert holders_on(apart({*range(8)} - {5, 2}), 2, three) == ((0, 4), (6, 1), (3, 7))
    assert holders_on(apart(range(8)), 2, three) == (*three, (1, 5))


@given(st.integers(1, 3), st.lists(st.sets(st.integers(0, 11), min_size=4), min_size=1, max_size=5))
def test_an_owner_and_its_mirror_are_on_two_nodes_wherever_that_can_be(per_node, history):
    holders: Holders = ()
    for present in history:
        nodes = {replica: replica // per_node for replica in present}
        holders = holders_on(nodes, 2, holders)
        used = [replica for each in holders for replica in each]
        assert len(set(used)) == len(used) == len(nodes) // 2 * 2
        elsewhere = len(nodes) - max(Counter(nodes.values()).values())
        separate = sum(nodes[owner] != nodes[mirror] for owner, mirror in holders)
        assert separate == min(len(holders), elsewhere)
        assert holders_on(nodes, 2, holders) == holders


def elements(holding: Holding, atoms=None) -> set[tuple]:
    """What a worker holds, within `atoms` if given. An atom has 7 elements, cut like a bucket."""
    part, own = holding.part, range(7)
    if part is not None:
        length = -(-7 // part.count)
        own = own[part.number * length :][:length]
    owned = {None: (), **{each.axis: each.owned[holding.slot] for each in holding.shards.axes}}

    def within(ranges) -> set[tuple]:
        runs = [(axis, run) for axis, some in ranges.items() for run in some]
        found = {
            (axis, a, e) for axis, run in runs for a in range(run.start, run.stop) for e in own
        }
        return found | ({()} if None in ranges else set())

    return within(owned) & within(owned if atoms is None else atoms)


def check_moves(before: Plan, plan: Plan) -> None:
    """Each worker gets each of its elements once, from one that held it under `before`."""
    assert plan.moves == (ReshardPlan(()),) and plan.source_holders == before.holders
    had = {
        member: (
            p.stage,
            before.layout.replica(p.replica).shards,
            p.slot,
            before.part_of(p.replica),
        )
        for p, member in before.placement
    }
    ranks = range(len(plan.participants))
    for stage in range(plan.stages):
        found = {rank: shard_moves(plan, stage, rank) for rank in ranks}
        for rank, moves in found.items():
            assert len({(move.source.rank, move.target.rank) for move in moves}) == len(moves)
            for move in moves:
                assert rank in (move.source.rank, move.target.rank)
                assert move in found[move.source.rank] and move in found[move.target.rank]
                assert had[plan.participants[move.source.rank].member] == (stage, *move.source[1:])
        for rank, (place, member) in enumerate(plan.placement):
            shards = plan.layout.replica(place.replica).shards
            own = Holding(rank, shards, place.slot, plan.part_of(place.replica))
            moves = [move for move in found[rank] if move.target.rank == rank]
            if place.stage != stage or had.get(member) == (stage, *own[1:]):
                assert not moves
                continue
            got = {m.source.rank: elements(m.source, m.atoms) & elements(own) for m in moves}
            assert Counter(e for some in got.values() for e in some) == Counter(elements(own))
            if member in had and had[member][0] == stage:
                assert got[rank] == elements(Holding(rank, *had[member][1:])) & elements(own)


@given(st.data(), st.integers(1, 3), st.integers(1, 2), st.integers(2, 7))
@settings(max_examples=25, deadline=None)
def test_losses_and_returns_give_each_worker_its_shard_once(data, copies, stages, replicas):
    shape = job_shape(3, replicas, stages=stages, optimizer_copies=copies, global_batch_size=48)
    devices = devices_of(shape, spares=data.draw(st.integers(0, 1)))
    preferred, plan = preferred_devices(shape, devices), plans_after(shape, devices, ()).before
    lives = dict.fromkeys(devices, 1)
    for _ in range(3):
        gone = data.draw(st.sets(st.sampled_from(devices), max_size=2))
        lives |= {device: lives[device] + 1 for device in gone}
        workers = {
            device: Member(device, lives[device]) for device in devices if device not in gone
        }
        before, plan = plan, plan_generation(shape, stopped(plan, workers, preferred))
        if isinstance(plan, NoPlan):
            assert len(gone) >= min(copies, replicas) and "no surviving worker holds" in plan.reason
            assert ("of optimizer shard" in plan.reason) == bool(before.holders)
            return
        assert changed(before, difference(before, plan)) == plan
        if plan.recuts:
            check_moves(before, plan)


def sharded(replicas: int, limit: int = 0, copies: int = 2) -> JobShape:
    """Replicas of four slots with 300 elements each, which take the bytes of bfloat16."""
    rules = PlacementRules(
        device_memory_bytes=limit, element_bytes=18, guest_bytes=6, part_bytes=12
    )
    sizes = {"counts": AtomCounts(12, 0, 0), "stage_sizes": AtomSizes(100, 0, 0, 0)}
    batch = 24 * replicas
    return job_shape(
        4, replicas, optimizer_copies=copies, rules=rules, global_batch_size=batch, **sizes
    )


def after(shape: JobShape, *lost: tuple[int, int], spares: int = 0) -> Plan | NoPlan:
    failed = [Coordinate(replica, 0, slot) for replica, slot in lost]
    plans = plans_after(shape, devices_of(shape, spares=spares), failed)
    return plans if isinstance(plans, NoPlan) else plans.after


def test_the_journal_has_the_roles():
    plan = after(sharded(8), (1, 2))
    fields = fields_of(plan_entry(plan, None, sharded(8).sizes, 0))
    assert fields["holders"] == ((0, 4), (2, 6), (3, 7))
    assert "has 3 shards instead of 4, and replicas 1, 5 are guests" in fields["reason"]
    assert "every replica holds the full optimizer state" in after(sharded(4), (1, 2)).reason


def test_a_lost_shard_is_named():
    assert after(sharded(4), (0, 1), (1, 1), (2, 0)).recuts
    lost = after(sharded(4), (1, 1), (3, 1))
    assert "KV groups 3-5 of optimizer shard 2 of 2, which replicas 1 and 3 held" in lost.reason


def test_a_spare_gets_its_shard_from_the_mirror_and_nothing_else_moves():
    plan = after(sharded(8), (1, 2), spares=1)
    moves = [move for rank in range(32) for move in Recut(plan, 0).moves_to(rank)]
    assert [(m.source.rank, m.target.rank) for m in moves if m.atoms.keys() - {None}] == [(22, 6)]
    assert {move.target.rank for move in moves} == {6}


@pytest.mark.parametrize(
    ("replicas", "spares", "moved"),
    [
        (8, 1, 75),
        # Three shards instead of four: their holders have 1/4, 1/6 and 1/4 of their new thirds.
        (8, 0, 2 * 1200 * (1 - 1 / 4 - 1 / 6 - 1 / 4)),
        # All four hold everything then, and the reduced replica has half of three slots.
        (4, 0, 4 * 1200 - 3 * 600 - 450),
    ],
)
def test_the_forecast_and_the_journal_count_what_is_recut(replicas, spares, moved):
    shape = sharded(replicas)
    found = forecast(shape, devices_of(shape, spares=spares), [Coordinate(1, 0, 2)])
    entry = plan_entry(found.after, found.before, shape.sizes, 0)
    assert found.moved == entry.moved_elements == round(moved)


def test_the_forecast_has_the_memory_of_each_role():
    shape = sharded(8)
    found = forecast(shape, devices_of(shape), [Coordinate(1, 0, 2)])
    assert found.memory(ElementBytes(4, 8, resident=18, guest=6)) == (300 * 9, 300 * 10)


def test_a_reduced_replica_fits_as_a_guest_and_not_with_all_of_the_state():
    guest = after(sharded(5, limit=300 * 12), (4, 0))
    assert guest.layout.replica(4).degree == 3 and "WARNING" not in guest.reason
    # It would need 400 * 18 bytes.
    dropped = after(sharded(3, limit=300 * 18), (2, 0))
    assert list(dropped.rows) == [0, 1] and "WARNING" not in dropped.reason


def test_replicas_that_are_reduced_alike_keep_their_shards():
    plan = after(sharded(8, limit=400 * 9 + 300 * 3), (0, 0), (1, 0), (2, 0), (3, 0), (4, 1))
    assert plan.holders == ((0, 1), (2, 3)) and len(plan.rows) == 8


def test_a_plan_that_exceeds_the_limit_warns_and_keeps_its_mirrors():
    """Two replicas are dropped, and the others take over their shards."""
    lost = [(replica, slot) for replica in (0, 1) for slot in range(4)]
    assert "WARNING" not in after(sharded(8, limit=300 * 13), *lost).reason
    plan = after(sharded(8, limit=300 * 13 - 1), *lost)
    assert list(map(len, plan.holders)) == [2, 2, 2]
    assert plan.reason.endswith(
        "WARNING: replica 2 needs 3000 bytes per GPU with 1/3 of the optimizer state (3900 "
        "during resharding), above cluster.device_memory_bytes (3899), so it may run out of "
        "memory; raise cluster.spare_devices, parallel.replicas or parallel.pipeline, or lower "
        "train.optimizer_mirrors"
    )


@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("replicas", range(3, 10))
def test_a_job_starts_if_an_even_share_fits_and_is_told_what_one_loss_needs(replicas, copies):
    even = -(-300 * (6 * replicas + 12 * copies) // replicas)
    for limit in range(even, 300 * 33, 300):
        shape = sharded(replicas, limit, copies)
        before, plan, _ = plans_after(shape, devices_of(shape), [Coordinate(0, 0, 0)])
        is_told = bool(sharding_problem(shape))
        assert is_told == ("WARNING" in before.reason + plan.reason), (limit, plan.reason)
        assert is_told == (before.has_warning or plan.has_warning)


def test_everstep_plan_warns_of_a_loss_that_would_not_fit():
    def output(limit: int) -> str:
        given = "parallel.tensor=2", "parallel.replicas=4", "train.shard_optimizer=true"
        given += ("train.dtype=float64",)
        words = [w for e in (*given, f"cluster.device_memory_bytes={limit}") for w in ("--set", e)]
        result = CliRunner().invoke(app, ["plan", str(DEMO), *words])
        assert result.exit_code == 0, result.output
        return " ".join(result.output.split())

    roomy = output(10**12)
    assert "WARNING" not in roomy
    parameters = int(roomy.split("The model has ")[1].split()[0].replace(",", ""))
    # In float64 an element takes 28 bytes at full strength, and 44 during the recut.
    tight = output(parameters // 2 * 36)
    assert "WARNING After the loss of one GPU without a spare, a full replica needs" in tight
