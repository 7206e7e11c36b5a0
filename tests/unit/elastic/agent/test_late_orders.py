"""Copies of orders, however late, change nothing that an agent or its workers do."""

from random import Random
from typing import get_args

import pytest
from builders import first_plan
from msgspec.structs import replace

from everstep.elastic.agent import events
from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol import messages as m
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.pair_tests import NodePair, RunPairTest
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory, publication
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.proofs import CheckLevel, CheckLevelChanged
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import (
    CheckUpdate,
    SettingsChanged,
    UpdateChecked,
    UpdateRequested,
)
from everstep.elastic.worker.restarts import KillRank, RankEnded, Restarts
from everstep.health.events import FaultKind

HEALTH = HealthConfig()
PLAN = first_plan()
FIRST, SECOND = WORKERS = tuple(assignment.member for assignment in PLAN.placement[:2])
ORDERS = m.Order | m.AgentMessage


def story():
    """Yield the orders and answers of a job with three recoveries."""
    plans = {1: PLAN}
    yield m.Adopt(PLAN)
    for number in 2, 3, 4:
        snapshot = SnapshotId(number - 1, number)
        yield m.Quiesce(number, True, (), "a failure", ask_agents=True)
        yield events.WorkerWrote(FIRST, m.Quiesced(number, FIRST, 0.0))
        yield m.Fence(FIRST, FaultKind.HANG, f"did not stop for generation {number}")
        yield events.WorkerWrote(SECOND, m.Quiesced(number, SECOND, 0.0))
        for writers in (0, 1), (0, 0):
            yield m.WriteSnapshot(snapshot, writers, "folder")
            yield m.SnapshotWritten(0, snapshot)
        yield RunPairTest(number, number, (NodePair(WORKERS, ""),), 10.0)
        plan = replace(PLAN, generation=number)
        yield publication(plans, plan)
        plans[number] = plan
        yield from (
            m.WholePlan(plan),
            m.ScaleState(),
            FailureRecord(),
            m.LeaderAlive(),
            m.BurnInVerdict(is_trusted=True),
            m.StorageHolds(),
            m.Leave(0, 0),
        )
        yield from (m.WarmSpares(number, WORKERS, 10.0), m.SnapshotRequested(number))
        yield CheckLevelChanged(number, CheckLevel(), number)
        yield SettingsChanged(requests=tuple(map(str, range(number))))
        yield CheckUpdate(FIRST, UpdateRequested(str(number)), None)
        yield ProfileRequested(number, number, (0,), 0, 1)
        yield events.WorkerWrote(FIRST, UpdateChecked(str(number)))
        yield from (m.NewFault(number, ""), m.FaultFiredNotice(number), m.HealRequested(number))
        for step in 1, 2:
            yield m.SaveRequested(number, step, "it is due", last=step == 2)
    yield m.Stop("done", "completed")


STORY = list(story())


class Node:
    """An agent whose first worker runs the state machine of its restarts."""

    def __init__(self):
        self.agent = AgentMachine(0, 1, (FIRST.device, SECOND.device), "", (), HEALTH)
        self.agent.handle(events.Recorded(()))
        self.agent.handle(events.Notice.FORK_SERVER_READY)
        for worker in WORKERS:
            self.agent.handle(events.WorkerWrote(worker, m.Ready(worker)))
        self.plans = PlanHistory()
        self.save_request = None
        self.restarts = Restarts(FIRST, HEALTH, may_stay=False)

    def handle(self, event):
        """Return the effects of the agent, and those of the worker."""
        effects, of_worker = self.agent.handle(event), []
        for order in (it.message for it in effects if isinstance(it, events.SendToWorkers)):
            if isinstance(order, m.Adopt | PlanChange):
                self.plans.add(order)
                of_worker += self.restarts.handle(m.Adopt(self.plans.newest()), 0.0)
            elif isinstance(order, m.Quiesce | m.WarmSpares):
                of_worker += self.restarts.handle(order, 0.0)
            elif isinstance(order, m.SaveRequested):
                self.save_request = order
            elif isinstance(order, RunPairTest) and self.restarts.admit_test(order):
                of_worker.append(order)
        if KillRank() in of_worker:
            of_worker += self.restarts.handle(RankEnded(), 0.0)
        return effects, of_worker


def may_be_carried_out(copy, past):
    """Return whether an order does no harm if it is carried out again after the events `past`."""
    last = max(index for index, it in enumerate(past) if type(it) is type(copy))
    since = {type(getattr(it, "message", it)) for it in past[last:]}
    match copy:
        case RunPairTest() | CheckLevelChanged():
            return True  # The agent passes it on, and the worker or its rank ignores it.
        case SettingsChanged():
            return True  # The agent drops an old one before its state machine sees it.
        case m.Fence():
            return copy == past[last] and m.Quiesce not in since
        case CheckUpdate():
            return copy == past[last] or UpdateChecked in since
        case m.WriteSnapshot():
            return copy == past[last] or m.SnapshotWritten in since
        case m.StorageHolds():
            return True
    return isinstance(
        copy,
        m.WarmSpares | m.SnapshotRequested | m.FaultFiredNotice | m.HealRequested,
    )


def test_the_story_has_every_kind_of_order():
    assert set(get_args(ORDERS)) <= set(map(type, STORY))


@pytest.mark.parametrize("seed", range(20))
def test_orders_that_arrive_again_at_any_later_time_change_nothing(seed):
    random, calm, disturbed, past = Random(seed), Node(), Node(), []
    for event in STORY:
        assert disturbed.handle(event) == calm.handle(event), event
        past.append(event)
        orders = [it for it in past if isinstance(it, ORDERS)]
        for copy in random.sample(orders, random.randint(0, len(orders))):
            effects, of_worker = disturbed.handle(copy)
            assert not of_worker and not any(isinstance(it, events.Kill) for it in effects), copy
            assert not effects or may_be_carried_out(copy, past), copy
        assert disturbed.save_request == calm.save_request
        for node in calm, disturbed:
            node.agent.flush_progress()


def test_a_controller_may_return_to_an_order_that_was_answered():
    node, snapshot = Node(), SnapshotId(1, 1)
    for writers in (0, 1), (0, 1), (0, 0), (0, 1):
        order = m.WriteSnapshot(snapshot, writers, "folder")
        assert node.agent.handle(order) == [events.WriteShards(order)]
        node.agent.handle(m.SnapshotWritten(0, snapshot, "the disk is full"))
