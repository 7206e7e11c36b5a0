"""`--verify`: the simulator's degrees and throughput are the real planner's.

benchmarks/simulate.py has the error of the estimates, which large jobs use.
"""

from dataclasses import replace
from statistics import fmean

import pytest

from everstep.trainer.tools.simulation import verify as module
from everstep.trainer.tools.simulation.failures import PRESETS
from everstep.trainer.tools.simulation.policies import layout_after
from everstep.trainer.tools.simulation.scenario import Policy, Scenario
from everstep.trainer.tools.simulation.text import verdict
from everstep.trainer.tools.simulation.verify import agree, verify
from tests.unit.trainer.tools.simulation.dense_job import job

PIPELINE = job(256, stages=4)
ACROSS = replace(PIPELINE, rules=replace(PIPELINE.rules, tensor_across_nodes=True))
SCENARIOS = {
    "no pipeline": Scenario(job(256)),
    "pipeline and spares": Scenario(PIPELINE, spares=24),
    "pipeline and tolerance": Scenario(replace(PIPELINE, batch_tolerance=0.05)),
    "across nodes": Scenario(ACROSS, spares=8),
}
SCENARIOS = {name: replace(it, live_repairs=True) for name, it in SCENARIOS.items()}


@pytest.mark.parametrize(
    "name",
    [pytest.param(e, marks=[] if "spares" in e else [pytest.mark.chaos]) for e in SCENARIOS],
)
def test_200_random_states_agree_and_the_estimates_are_close(name):
    checks = list(verify(SCENARIOS[name], range(200)))
    assert len(checks) == 2 * 200
    assert [each for each in checks if not agree(each.simulated, each.planned)] == []
    assert fmean(abs(e.estimated.throughput - e.planned.throughput) for e in checks) < 0.005


@pytest.mark.parametrize("live_repairs", [False, True])
@pytest.mark.parametrize("neighbors", [0, 16])
def test_estimate_follows_the_planner_for_an_interleaved_job_on_racks(neighbors, live_repairs):
    shape = replace(job(576, stages=4), chunks=2)
    shape = shape.with_megatron(microbatch_group=4, replicas_together=2, neighbors=neighbors)
    scenario = Scenario(shape, domain=72, hosts=18, node=4, live_repairs=live_repairs)
    checks = list(verify(scenario, range(20)))
    assert neighbors or any(check.planned.throughput < 1 for check in checks)
    assert fmean(abs(e.estimated.throughput - e.planned.throughput) for e in checks) < 0.005


def test_states_have_reduced_and_dropped_replicas():
    checks = verify(SCENARIOS["no pipeline"], range(20))
    layouts = [dict(each.planned.degrees) for each in checks if each.policy is Policy.TOLERANT]
    assert any(7 in each for each in layouts)
    assert any(sum(each.values()) < 32 for each in layouts)


@pytest.mark.parametrize("wrong", [{"throughput": 0.999}, {"degrees": ((8, 32),)}])
def test_simulator_that_flatters_is_found_in_every_state(monkeypatch, wrong):
    monkeypatch.setattr(module, "layout_after", lambda *each: layout_after(*each)._replace(**wrong))
    lines = list(verdict(list(verify(SCENARIOS["no pipeline"], range(5)))))
    assert sum(", but planned " in line for line in lines) == 2 * 5
    assert "everstep: 0 of 5 layouts are the real planner's" in lines


def test_planner_is_asked_where_it_is_fast_or_wanted():
    assert Scenario(job(2048)).asks_planner
    assert not Scenario(job(2048), replace(PRESETS["llama3"], rate=400)).asks_planner
    assert not Scenario(job(4096)).asks_planner
    assert Scenario(job(4096), planner=True).asks_planner
    assert not Scenario(job(64), planner=False).for_sweeps().asks_planner
