"""A plan says from which step on fewer replicas have changed the job's last bits."""

import pytest
from megatron_stage import LIMITS, MegatronStage, shape_of

from everstep.health.events import DeviceId

pytestmark = pytest.mark.parametrize("successors", [False, True], ids=["one leader", "new leaders"])


def without_a_node(successors):
    shape = shape_of(replicas=4, batch=24, why_new_processes="")
    stage = MegatronStage(shape, successors=successors)
    stage.commit(4)
    assert stage.plan.megatron.shrunk_at is None
    stage.lose_node(3)
    stage.answer()
    assert (len(stage.ranks), stage.plan.megatron.shrunk_at) == (6, stage.plan.resume_step)
    stage.run()
    return stage


def restart_all_ranks(stage):
    stage.now += 2 * LIMITS.flap_window_seconds
    stage.replace(stage.kill(DeviceId(1, 0)))
    stage.answer()
    assert len(stage.ranks) == 8


def test_it_lasts_through_later_plans_at_full_size(successors):
    stage = without_a_node(successors)
    first = stage.plan.resume_step
    stage.node_returns(3)
    for _ in range(2):
        stage.commit(stage.plan.resume_step + 3)
        restart_all_ranks(stage)
        assert stage.plan.megatron.shrunk_at == first
        stage.run()


def test_it_is_forgotten_if_no_step_of_the_fewer_replicas_is_kept(successors):
    stage = without_a_node(successors)
    stage.node_returns(3)
    restart_all_ranks(stage)
    assert stage.plan.megatron.shrunk_at is None
