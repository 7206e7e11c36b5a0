"""A rank dies in an NVLS collective, and its neighbors die of CUDA's error 226."""

from dataclasses import replace

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import ConnectionLost, Failed
from everstep.elastic.protocol.pair_tests import RunPairTest
from everstep.health.classify import ProcessExited, classify

ILLEGAL = "AcceleratorError: CUDA error: an illegal memory access was encountered"
CONTAINED = "CUDA error: Invalid access of peer GPU memory over nvlink or a hardware error"


def training(why_new_processes="", **options):
    shape = shape_of(tensor=4, across_nodes=False, why_new_processes=why_new_processes)
    stage = MegatronStage(replace(shape, steps=100_000), limits=HealthConfig(), **options)
    stage.commit(4)
    return stage


def exits(stage, member, error=CONTAINED):
    stage.now += 0.01
    exited = ProcessExited(*member, 1 if error else -9, "", error)
    failure = classify(exited, device_healthy=True, now=stage.now)
    stage.fail(Failed(failure, None, None, None), starting=True)
    stage.replace(member)


def reports(stage, member):
    stage.report(member.device.node, ConnectionLost(stage.plan.generation, member, CONTAINED))
    stage.wait(stage.limits.corroboration_seconds)


def survives(stage, member):
    pass


def blame(stage, error, steps_between, neighbor=survives, position=0):
    """Crash rank 1 repeatedly, after `position` of its neighbors, and return all verdicts."""
    for number in range(1, 6):
        neighbors = stage.ranks[:4]
        culprit = neighbors.pop(1)
        for member in neighbors[:position]:
            neighbor(stage, member)
        exits(stage, culprit, error)
        for member in neighbors[position:]:
            neighbor(stage, member)
        stage.answer_and_retry()
        if stage.finish or stage.plan.megatron.saves_first:
            break
        stage.run()
        if steps_between:
            stage.commit(4 + number * steps_between)
        stage.now += 100
    return (
        [(it["kind"], it["error"], it["devices"]) for it in stage.entries("attempt_failed")],
        [it["device"] for it in stage.entries("quarantined")],
        [it["without"] for it in stage.entries("retry")],
        stage.entries("pair_test"),
    )


@pytest.mark.parametrize("options", [{}, {"why_new_processes": "off"}, {"successors": True}])
@pytest.mark.parametrize(
    ("error", "steps_between"), [(ILLEGAL, 0), (ILLEGAL, 50), ("", 50)], ids=["bug", "rare", "kill"]
)
@pytest.mark.parametrize("neighbor", [exits, reports])
def test_neighbors_change_no_verdict_in_any_order(options, error, steps_between, neighbor):
    alone = blame(training(**options), error, steps_between)
    assert any(alone)
    for position in (0, 1, 3):
        assert blame(training(**options), error, steps_between, neighbor, position) == alone


@pytest.mark.parametrize("neighbor", [exits, reports])
@pytest.mark.parametrize("fails_pair_test", [True, False])
def test_job_leaves_a_node_whose_error_226_has_no_culprit(neighbor, fails_pair_test):
    stage = training()
    stage.broken_links = {1} if fails_pair_test else set()
    for _ in range(2 if fails_pair_test else 3):
        for member in stage.ranks[4:8]:
            neighbor(stage, member)
        stage.answer_and_retry()
        stage.run()
    assert {member.device.node for member in stage.ranks} == {0, 2}


def test_uncorrectable_nvlink_error_still_quarantines_its_gpu():
    error = "CUDA error: uncorrectable NVLink error detected during the execution"
    attempts, quarantined, *_ = blame(training(), error, 50, exits, 3)
    assert not attempts
    assert quarantined[0] == "node0/1"


@pytest.mark.parametrize("is_outage", [False, True])
def test_error_226_in_one_step_is_waited_out_only_if_the_pair_test_fails(is_outage):
    stage = training("off")
    stage.broken_links = {0, 1, 2} if is_outage else set()
    for _ in range(20):
        reports(stage, stage.ranks[0])
        stage.answer_and_retry()
        if stage.plan.megatron.saves_first:
            break
        stage.run()
    assert stage.plan.megatron.saves_first
    pauses = [retry for retry in stage.entries("retry") if retry["seconds"]]
    assert (len(pauses) > 1) == is_outage


def test_only_the_networks_round_turns_off_nvlink_between_trays():
    class Racks(MegatronStage):
        def record(self, node, **fields):
            super().record(node, fabric=f"rack{node // 4}", **fields)

    stage = Racks(shape_of(replicas=8, batch=32))
    stage.commit(4)
    while not stage.entries("pair_test"):
        reports(stage, stage.ranks[0])
        stage.answer_and_retry()
        stage.run()
    assert [order.avoids_nvlink for order in stage.sent(RunPairTest)] == [True, False]
