"""The simulator's means over 200 seeds, compared with formulas of probability theory.

A mean may be 3.3 standard errors from its formula, which is the 99.9 % interval. That interval must
also be narrow, or else any formula would pass.
"""

from dataclasses import replace
from itertools import pairwise
from math import exp, expm1, sqrt
from statistics import fmean, stdev, variance

import pytest

from benchmarks.goodput import on_cluster
from benchmarks.published import devices_out
from everstep.trainer.tools.simulation.costs import FREE
from everstep.trainer.tools.simulation.engine import simulate
from everstep.trainer.tools.simulation.failures import PRESETS, Cause, Outage, Poisson, Scope, Trace
from everstep.trainer.tools.simulation.scenario import Batch, Policy, Scenario
from tests.unit.trainer.tools.simulation.dense_job import job

SEEDS = range(200)
MINUTE, HOUR, DAY = 60, 3600, 86400
BUGS = (Cause("bug", 1, Scope.JOB),)
# Three in four failures take a GPU for 20 h in the median, and the others a node for 48 h.
HARDWARE = (Cause("GPU", 3, Scope.GPU, 20, 1.0), Cause("host", 1, Scope.NODE, 48))


def per_second(scenario):
    """Failures of the job's own GPUs."""
    return scenario.failures.rate / 1000 * scenario.shape.workers / 8 / DAY


def results(scenario, policy):
    return [simulate(scenario, scenario.draw(seed), [policy])[policy] for seed in SEEDS]


def goodputs(scenario, policy):
    return [each.goodput for each in results(scenario, policy)]


def assert_mean(values, expected, narrower_than):
    interval = 3.3 * stdev(values) / sqrt(len(values))
    assert interval < narrower_than
    assert fmean(values) == pytest.approx(expected, abs=interval)


def over_time(scenario, seed, column):
    states = [*devices_out(scenario, scenario.draw(seed)), (scenario.days * DAY,)]
    return sum(a[column] * (b[0] - a[0]) for a, b in pairwise(states)) / (scenario.days * DAY)


def chance_of_no_outage(scenario, gpus):
    """The outages that cover a block of GPUs form an M/G/infinity queue. Their number is Poisson,
    with the rate times the mean repair time as its mean."""
    of_node = scenario.failures.rate / 1000 / 24
    single = 3 / 4 * of_node / 8 * 20 * exp(1 / 2)
    return exp(-gpus * single - max(1, gpus // 8) * of_node / 4 * 48)


def test_llama_3_has_419_failures_in_54_days_with_a_poisson_spread():
    scenario = Scenario(job(16384), PRESETS["llama3"], days=54, live_repairs=True)
    draws = [[each for each in scenario.draw(seed) if each.at >= 0] for seed in SEEDS]
    counts = list(map(len, draws))
    assert_mean(counts, 419, 6)
    assert_mean([sum(each.gpus == 1 for each in draw) for draw in draws], 268, 5)
    assert variance(counts) == pytest.approx(419, rel=3.3 * sqrt(2 / 199))


def test_resampled_trace_keeps_its_rate_and_its_time_out_on_another_cluster():
    outages = tuple(Outage(day * DAY, day % 3, Scope.NODE, 2 * DAY) for day in (1, 2, 3, 19))
    scenario = Scenario(job(8 * 64), Trace(10, 20 * DAY, outages), days=30)
    counts = [sum(each.at >= 0 for each in scenario.draw(seed)) for seed in SEEDS]
    assert_mean(counts, 4 * 64 / 10 * 30 / 20, 1.5)
    # The outages of days 19 and 1 touch, on one node, and none overlap.
    assert_mean([over_time(scenario, seed, 1) for seed in SEEDS], 512 * 8 / 200, 1)


def test_gpus_out_on_average_and_from_the_first_moment():
    scenario = Scenario(job(1024), Poisson(100, HARDWARE), days=10, live_repairs=True)
    expected = 1024 * (1 - chance_of_no_outage(scenario, 1))
    assert_mean([over_time(scenario, seed, 1) for seed in SEEDS], expected, 0.05 * expected)
    at_first = [devices_out(scenario, scenario.draw(seed))[0][1] for seed in SEEDS]
    assert_mean(at_first, expected, 0.1 * expected)


def test_stratified_failures_have_the_same_downtime_with_little_spread():
    scenario = on_cluster(Scenario(job(1024)), 1024, PRESETS["llama3"], failures=500)
    expected = 1024 * (1 - exp(-3.79 / 1000 * 356 / 419 * 132.8 / 24))
    assert_mean([over_time(scenario, seed, 1) for seed in range(20)], expected, 0.01 * expected)


def test_outages_under_way_at_the_start_last_as_in_the_steady_state():
    scenario = Scenario(
        job(1024), Poisson(100, (Cause("GPU", 1, Scope.GPU, 20, 1.5),)), days=2, live_repairs=True
    )
    expected = 1024 * (1 - exp(-100 / 1000 / 24 / 8 * 20 * exp(1.5**2 / 2)))
    assert_mean([over_time(scenario, seed, 1) for seed in SEEDS], expected, 0.05 * expected)


@pytest.mark.parametrize("domain", [8, 64])
def test_share_of_whole_domains(domain):
    scenario = Scenario(job(1024), Poisson(50, HARDWARE), domain=domain, days=10)
    shares = [over_time(scenario, seed, 2) * domain / 1024 for seed in SEEDS]
    assert_mean(shares, chance_of_no_outage(scenario, domain), 0.015)


def test_dropping_replicas_of_one_node_for_free_keeps_the_share_of_whole_nodes():
    scenario = Scenario(job(512), Poisson(50, HARDWARE), days=10, costs=FREE)
    assert_mean(goodputs(scenario, Policy.DROP), chance_of_no_outage(scenario, 8), 0.005)


def test_job_trains_whenever_no_process_has_died_for_as_long_as_a_recovery():
    costs = {"detect": 100, "in_place": 1500}
    crashes = Poisson(100, (Cause("crash", 1, Scope.GPU),))
    scenario = Scenario(job(1024), crashes, days=5, costs=FREE | costs)
    assert_mean(goodputs(scenario, Policy.MEGATRON), exp(-per_second(scenario) * 1600), 0.01)


def test_only_snapshots_survive_a_failure_of_the_whole_job():
    scenario = Scenario(job(1024), Poisson(50, BUGS), days=5)
    found = simulate(scenario, scenario.draw(0))
    survivors = [policy for policy, each in found.items() if not each.rollbacks]
    assert survivors == [Policy.MEGATRON, Policy.TOLERANT]
    assert found[Policy.MEGATRON].seconds["recovery"] > 0


def daly(rate, interval, save, restart):
    """The exact goodput under exponential failures, which also strike saves and restarts (Daly
    2006): an interval with its save is expected to take the time of the denominator."""
    return interval / (exp(rate * restart) * expm1(rate * (interval + save)) / rate)


def test_best_interval_is_young_and_dalys():
    save, restart = 60, 600
    costs = FREE | {"save": save, "restart": restart}
    scenario = Scenario(job(1024), Poisson(50, BUGS), days=15, costs=costs)
    rate, found = per_second(scenario), results(scenario, Policy.RESTART)
    best = max(range(1, 10_000), key=lambda interval: daly(rate, interval, save, restart))
    young = sqrt(2 * save / rate)
    assert best == pytest.approx(young, rel=0.05)
    assert fmean(each.interval for each in found) == pytest.approx(best, rel=0.05)
    at_best = [each.goodput for each in found]
    assert_mean(at_best, daly(rate, best, save, restart), 0.004)
    for interval in (young / 2, young * 2):
        worse = goodputs(replace(scenario, interval=interval), Policy.RESTART)
        assert_mean(worse, daly(rate, interval, save, restart), 0.005)
        assert fmean(worse) < fmean(at_best) - 0.01


@pytest.mark.parametrize(("gpus", "minutes", "days"), [(2048, 30, 30), (8000, 5, 7)])
def test_metas_formula_for_the_effective_training_time_ratio(gpus, minutes, days):
    """That of arXiv 2410.21680, at its rate of 6.5. It is of the first order in the failure rate,
    so it holds where failures are rare. Here GPUs fail, and spares replace their nodes."""
    interval, restart, save = minutes * MINUTE, 5 * MINUTE, 10
    failures = Poisson(6.5, (Cause("GPU", 1, Scope.GPU, 1),))
    costs = FREE | {"save": save, "restart": restart}
    scenario = Scenario(job(gpus), failures, spares=64, days=days, costs=costs, interval=interval)
    expected = (1 - per_second(scenario) * (restart + interval / 2)) / (1 + save / interval)
    assert_mean(goodputs(scenario, Policy.RESTART), expected, 0.002)


@pytest.mark.parametrize(
    "fields",
    [
        *({"batch": batch} for batch in Batch),
        {"time_limit": DAY, "requeue_to_grow": True, "planner": False},
        {"time_limit": HOUR, "live_repairs": True, "planner": False},
    ],
)
@pytest.mark.parametrize(("rate", "spares"), [(0, 0), (4, 0), (400, 16), (4000, 0)])
def test_time_by_cause_sums_to_the_wall_time(rate, spares, fields):
    failures = replace(PRESETS["llama3"], rate=rate)
    scenario = Scenario(job(128, stages=2), failures, spares=spares, days=5, **fields)
    for seed in range(3):
        found = simulate(scenario, scenario.draw(seed))
        assert list(found) == list(Policy)
        for result in found.values():
            assert sum(result.seconds.values()) == pytest.approx(5 * DAY, rel=1e-9)
            assert min(result.seconds.values()) >= -1e-6


def test_same_seed_gives_the_same_output_and_another_seed_does_not():
    def output(seed):
        scenario = Scenario(job(2048, stages=4), spares=16)
        return simulate(scenario, scenario.draw(seed), timeline=True)

    first, other = output(7), output(8)
    assert output(7) == first
    assert all(first[policy].goodput != other[policy].goodput for policy in Policy)
