"""A job of three nodes does not wait for those that its launch cannot get."""

from dataclasses import replace

import pytest
from builders import failed, member_on
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.planning.shape.job_shape import LaunchedNodes
from everstep.elastic.protocol.bans import bans_for_mismatches
from everstep.elastic.protocol.journal.recovery import WaitingForDevicesEntry
from everstep.elastic.protocol.recovery_checks import RecoveryKind

LIMITS = HealthConfig()
WRONG = tuple(bans_for_mismatches({RecoveryKind.FEWER_REPLICAS: "another loss"}))


class WithoutLastNode(MegatronStage):
    def record(self, node, *args, **kwargs):
        if node != 2:
            super().record(node, *args, **kwargs)


def start(count, may_be_fewer=True, **rules):
    shape = replace(shape_of(), launched=LaunchedNodes(count, may_be_fewer, are_final=True))
    return WithoutLastNode(shape.with_megatron(**rules), runs=False, limits=LIMITS)


def lose_node(shape):
    stage = MegatronStage(shape, limits=LIMITS)
    stage.commit(4)
    stage.lose_node(1)
    stage.answer()
    return stage


def test_job_starts_at_once_on_the_nodes_that_have_met_if_it_may():
    assert len(start(2).ranks) == 4
    assert start(2, may_be_fewer=False).controller.plan is None


def test_job_waits_a_minute_for_a_node_that_was_at_the_rendezvous():
    stage = start(3)
    stage.wait(59)
    assert stage.controller.plan is None
    stage.wait(2)
    assert len(stage.ranks) == 4


class WithoutWorkers(MegatronStage):
    def record(self, node, *args, **kwargs):
        self.ready.clear()
        super().record(node, *args, **kwargs)


@pytest.mark.parametrize("may_be_fewer", [True, False])
def test_job_waits_for_gpus_that_are_not_ready_and_then_ends_with_their_error(may_be_fewer):
    shape = replace(shape_of(), launched=LaunchedNodes(3, may_be_fewer, are_final=True))
    stage = WithoutWorkers(shape, runs=False, limits=LIMITS)
    stage.handle(report := failed(member_on(0, 0), stage.now))
    stage.wait(30)
    stage.wait(29)
    assert stage.finish is None
    stage.wait(2)
    stage.wait(LIMITS.lease_seconds if may_be_fewer else LIMITS.spawn_timeout_seconds)
    assert stage.finish.outcome == "halted" and report.failure.evidence in stage.finish.reason


def test_layout_that_failed_its_check_is_banned_until_the_launch_has_trained():
    stage = start(2, wrong_layouts=WRONG)
    stage.wait(LIMITS.lease_seconds)
    assert stage.finish.outcome == "halted" and "failed its check" in stage.finish.reason
    assert len(lose_node(shape_of().with_megatron(wrong_layouts=WRONG)).ranks) == 4


@pytest.mark.parametrize(
    ("are_final", "setting", "seconds"), [(True, None, 15), (True, 900, 900), (False, None, 600)]
)
def test_job_waits_for_a_needed_node_only_if_one_can_come_or_the_user_says_so(
    are_final, setting, seconds
):
    shape = replace(shape_of(), launched=LaunchedNodes(3, True, are_final), return_seconds=setting)
    stage = lose_node(shape.with_megatron(fewest_replicas=3))
    (wait,) = (each for each in stage.effects if isinstance(each, WaitingForDevicesEntry))
    assert wait.seconds == seconds
