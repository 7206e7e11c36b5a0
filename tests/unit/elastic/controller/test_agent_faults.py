"""A lost node is attributed only to the fault that fired in that life of its agent.

The controller that handled the fault and its successor must agree on that.
"""

from __future__ import annotations

import pytest
from megatron_stage import MegatronStage

from everstep.elastic.controller.base.events import NodeLost
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.messages import ComponentFault


@pytest.fixture(params=[False, True], ids=["same controller", "successors"])
def stage(request: pytest.FixtureRequest) -> MegatronStage:
    stage = MegatronStage(successors=request.param)
    stage.commit(0)
    return stage


def strike(stage: MegatronStage, life: int | None) -> None:
    """Fault 4 strikes the agent of node 1."""
    fault = ComponentFault(4, "agent of node1", 1, 2, stage.now, life)
    stage.handle(fault)


def blamed(stage: MegatronStage, node: int) -> list[tuple[int | None, int]]:
    """The node is lost. Returns the fault, and the step, of each failure."""
    effects = stage.handle(NodeLost(node, "its agent's lease ended"))
    return [(it.fault, it.at_step) for it in effects if isinstance(it, FailureEntry)]


def test_a_node_that_a_fault_took_is_put_down_to_it(stage: MegatronStage) -> None:
    strike(stage, life=1)
    assert blamed(stage, 0) == [(None, 1)] * 2
    assert blamed(stage, 1) == [(4, 2)] * 2
    assert blamed(stage, 1) == []


def test_a_fault_does_not_explain_the_loss_of_a_later_life(stage: MegatronStage) -> None:
    strike(stage, life=1)
    assert blamed(stage, 1) == [(4, 2)] * 2
    stage.node_returns(1)
    assert blamed(stage, 1) == [(None, 1)] * 2


def test_a_fault_whose_loss_was_not_seen_does_not_explain_a_later_one(
    stage: MegatronStage,
) -> None:
    strike(stage, life=1)
    stage.node_returns(1)
    assert blamed(stage, 1) == [(None, 1)] * 2


def test_a_fault_that_struck_an_agent_before_it_had_a_record_took_no_node(
    stage: MegatronStage,
) -> None:
    strike(stage, life=None)
    assert blamed(stage, 1) == [(None, 1)] * 2
