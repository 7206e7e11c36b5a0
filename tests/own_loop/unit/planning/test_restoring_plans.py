"""Plans roll back to a checkpoint only if state is lost, and again if a restore fails."""

from __future__ import annotations

from dataclasses import replace

import pytest
from builders import answer, job_shape
from clusters import Cluster, start

from everstep.elastic.checkpoint.manifest import INITIAL, CheckpointId
from everstep.elastic.planning.situation import Answers
from everstep.elastic.protocol.plan import Action, Plan, StateSource
from everstep.elastic.protocol.plan_delta import changed, difference
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import USUAL_AXES
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.ranges import merged
from everstep.trainer.own_loop.planning.forecast import stage_moves
from everstep.trainer.own_loop.planning.planner import plan_generation
from everstep.trainer.own_loop.planning.session import Session

SAVED = CheckpointId(3, 1)


def forgotten(**shape: int | bool) -> Cluster:
    """All replicas lost the same slot behind step 5, and there is a checkpoint of step 3."""
    running = start(job_shape(**shape), per_node=2)
    lost = [(replica, 0, 1) for replica in range(running.shape.replicas)]
    return running.without_places(*lost).with_settings(checkpoint=SAVED)


def restored(cluster: Cluster) -> Plan:
    plan = cluster.next_plan()
    assert isinstance(plan, Plan) and plan.rolls_back, plan
    return plan


def test_the_first_replica_reads_and_the_others_get_all_of_theirs_from_it() -> None:
    plan = restored(forgotten(replicas=3))
    (moves,) = stage_moves(plan)
    first, *others = plan.layout.replicas
    assert others and {move.source.replica for move in moves} == {first.replica}
    for replica in others:
        for slot in replica.active:
            gained = [m for m in moves if m.target == SlotRef(replica.replica, slot)]
            assert sum(move.axis is None for move in gained) == 1
            for axis in USUAL_AXES:
                atoms = [move.atoms for move in gained if move.axis == axis and move.atoms]
                owned = replica.shards.owned(axis, slot)
                assert merged(atoms) == merged(owned), (replica, slot, axis)


def test_nothing_moves_where_every_replica_reads() -> None:
    assert restored(forgotten(each_replica_reads=True)).moves_of(0).moves == ()


def test_a_quarantined_worker_that_holds_the_state_is_better_than_a_checkpoint() -> None:
    running = start(job_shape(), per_node=2).without_places((0, 0, 1))
    held = frozenset({DeviceId(1, 1)})
    plan = running.with_settings(checkpoint=SAVED, quarantined=held).next_plan()
    assert isinstance(plan, Plan) and not plan.rolls_back
    assert (
        plan.state_source is StateSource.PEERS
        and "because otherwise no surviving worker" in plan.reason
    )


@pytest.mark.parametrize("checkpoint", [None, INITIAL])
def test_a_job_without_checkpoints_begins_as_ever(checkpoint: CheckpointId | None) -> None:
    shape = job_shape()
    begun = start(shape, per_node=2)
    new = replace(begun, history={}).with_settings(checkpoint=checkpoint)
    plan = new.next_plan()
    assert isinstance(plan, Plan) and not plan.rolls_back
    assert (plan.state_source, plan.action) == (StateSource.INITIALIZE, Action.CONTINUE)


def test_a_job_that_is_started_again_goes_on_from_its_checkpoint() -> None:
    new = replace(start(job_shape(), per_node=2), history={}).with_settings(checkpoint=SAVED)
    plan = restored(new)
    assert (plan.resume_step, plan.checkpoint, plan.source_generation) == (4, SAVED, 0)
    assert "the job was restarted; step 3 is restored" in plan.reason
    again = replace(new, history={1: plan}).next_plan()
    assert isinstance(again, Plan)


def test_the_start_is_the_last_resort() -> None:
    plan = restored(forgotten().with_settings(checkpoint=INITIAL))
    assert (plan.resume_step, plan.state_source) == (0, StateSource.INITIALIZE)
    assert plan.checkpoint is None and plan.source_layout is None and not plan.moves_of(0).moves
    assert "the job restarts from step 0" in plan.reason


@pytest.mark.parametrize("checkpoint", [SAVED, INITIAL])
def test_a_restore_that_failed_before_anybody_switched_is_made_again(
    checkpoint: CheckpointId,
) -> None:
    cluster = forgotten().with_settings(checkpoint=checkpoint)
    first = restored(cluster)
    cluster = replace(cluster, history={**cluster.history, first.generation: first})
    situation = cluster.situation()
    members = [member for _, member in first.placement]
    stale = answer(3, members[0], SlotRef(0, 0), Session(5), 1)
    empty = answer(3, members[1], None, Session(), 0)
    for answers in ([stale, empty], [empty], [stale]):
        again = plan_generation(cluster.shape, replace(situation, answers=Answers(answers)))
        assert isinstance(again, Plan) and again.rolls_back
        assert again.resume_step == first.resume_step


def test_what_was_restored_in_full_is_not_read_again() -> None:
    cluster = forgotten()
    first = restored(cluster)
    cluster = replace(cluster, history={**cluster.history, first.generation: first})
    generation, (here, there) = first.generation, first.placement
    received = answer(3, here.member, here.coordinate.slot_ref, Session(3), 0, generation)
    # It never heard of that plan, and still holds what was committed before.
    stale = answer(3, there.member, there.coordinate.slot_ref, Session(5), 1)
    answers = Answers([received, stale])
    plan = plan_generation(cluster.shape, replace(cluster.situation(), answers=answers))
    assert isinstance(plan, Plan) and not plan.rolls_back
    assert (plan.resume_step, plan.source_generation) == (4, generation)
    assert there.member in plan.newcomers


@pytest.mark.parametrize("checkpoint", [SAVED, INITIAL])
def test_a_restoring_plan_can_be_told_as_a_change(checkpoint: CheckpointId) -> None:
    cluster = forgotten().with_settings(checkpoint=checkpoint)
    plan = restored(cluster)
    change = difference(cluster.plan, plan)
    assert change is not None and changed(cluster.plan, change) == plan
