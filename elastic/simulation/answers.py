"""Simulation results averaged over seeds: goodput, needed spares and other job sizes. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from math import ceil, inf, sqrt
from statistics import fmean, stdev

from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.simulation.engine import LOSSES, Result, simulate
from everstep.elastic.simulation.failures import DAY, Trace
from everstep.elastic.simulation.policies import why_not
from everstep.elastic.simulation.scenario import Policy, Scenario

Track = Callable[[str, Sequence[int]], Iterable[int]]
"""A progress display that takes a label and the seeds to simulate, and yields the seeds."""

MOST_SPARES = 0.25
"""The most spares that the search tries, as a fraction of the job's GPUs (at least 8 domains)."""


@dataclass(frozen=True, slots=True)
class Summary:
    """The simulation results of one recovery policy, averaged over seeds.

    `margin` is half of the 95% confidence interval of the goodput. `lost` has the fraction of the
    wall time lost to each cause. `beats` lists the policies whose goodput on the same failures is
    lower, with 95% confidence.
    """

    goodput: float
    margin: float
    lost: dict[str, float]
    interruptions: float
    rollbacks: float
    checkpoint_interval: float
    beats: list[Policy]


Comparison = Mapping[Policy, Summary]


def compare(scenario: Scenario, seeds: Iterable[int]) -> Comparison:
    """Simulate every recovery policy that can run the job, and return the summary of each."""
    runs: dict[Policy, list[Result]] = {}
    for seed in seeds:
        for policy, result in simulate(scenario, scenario.draw(seed)).items():
            runs.setdefault(policy, []).append(result)

    def beats(own: Policy, other: Policy) -> bool:
        gains = [a.goodput - b.goodput for a, b in zip(runs[own], runs[other], strict=True)]
        return fmean(gains) > _margin(gains)

    wall = scenario.days * DAY
    return {
        policy: Summary(
            goodput=fmean(run.goodput for run in own),
            margin=_margin([run.goodput for run in own]),
            lost={cause: fmean(run.seconds[cause] for run in own) / wall for cause in LOSSES},
            interruptions=fmean(run.interruptions for run in own),
            rollbacks=fmean(run.rollbacks for run in own),
            checkpoint_interval=fmean(run.interval for run in own),
            beats=[other for other in runs if beats(policy, other)],
        )
        for policy, own in runs.items()
    }


def _margin(values: Sequence[float]) -> float:
    """Return half of the 95% confidence interval of the mean, or 0 for a single value."""
    if (freedom := len(values) - 1) < 1:
        return 0.0
    # Student's t: exact for up to 3 values, and beyond that a series that is within 1 %.
    series = 1.96 + 2.372 / freedom + 2.823 / freedom**2 + 2.556 / freedom**3
    return {1: 12.706, 2: 4.303}.get(freedom, series) * stdev(values) / sqrt(len(values))


def least_spares(
    scenario: Scenario, policy: Policy, target: float, seeds: Sequence[int], track: Track
) -> int | None:
    """Return the fewest spare scale-up domains that give a mean goodput of `target`, or None."""
    most = max(8, ceil(MOST_SPARES * scenario.shape.workers / scenario.domain))
    source = scenario.failures
    if isinstance(source, Trace) and source.replayed:
        most = min(most, (source.nodes * scenario.node - scenario.shape.workers) // scenario.domain)
    # A smaller cluster has the same failures, except for those of the spares that it lacks.
    draw = cache(replace(scenario, spares=most * scenario.domain).draw)

    @cache
    def suffice(domains: int) -> bool:
        trial = replace(scenario, spares=domains * scenario.domain).for_sweeps()
        draws = map(draw, track(f"{policy} with {domains} spare nodes", seeds))
        return (
            fmean(simulate(trial, failures, [policy])[policy].goodput for failures in draws)
            >= target
        )

    if suffice(0):
        return 0
    return bisect_left(range(most), True, key=suffice) if suffice(most) else None


@dataclass(frozen=True, slots=True)
class Answer:
    """The results that `everstep simulate` prints. The field names are the keys of `--json`."""

    gpus: int
    days: float
    seeds: int
    target: float
    price: float
    """The price of a GPU-hour in dollars."""
    policies: Comparison
    cannot_run: dict[Policy, str]
    """The reason why each policy that is missing from `policies` cannot run the job."""
    gpu_hours_saved: dict[Policy, float]
    """The GPU-hours that each policy saves, compared with restarts."""
    dollars_saved: dict[Policy, float]
    least_spares: dict[Policy, int | None]
    """The fewest spare nodes with which each policy reaches the `target` goodput."""
    by_share: dict[float, Comparison]
    """The results if other fractions of the failures affect only a single GPU."""
    by_size: dict[int, Comparison]
    """The results for other job sizes, by number of GPUs."""
    wins: dict[Policy, dict[Policy, list[int]]]
    """The job sizes at which each training loop's gain over each competing policy exceeds its 95%
    confidence interval."""


def answer(
    scenario: Scenario,
    seeds: Sequence[int],
    target: float,
    price: float,
    up_to: int,
    shares: Sequence[float],
    track: Track,
) -> Answer:
    """Run all simulations of `everstep simulate`.

    Besides the job itself, smaller and larger jobs are simulated, by repeatedly halving and
    doubling its size up to `up_to` GPUs. Raises ValueError for bad input, before anything is
    simulated.
    """
    shape, together = scenario.shape, rules_of(scenario.on_megatron).replicas_together
    if not 0 <= target <= 1:
        raise ValueError(f"--target {target:g} must be from 0 to 1, such as 0.95.")
    if not 0 <= price < inf:
        raise ValueError(f"--price {price:g} must be 0 or more.")
    groups = sorted({ceil(shape.replicas // together * 2.0**power) for power in range(-6, 21)})
    sizes = [n * together for n in groups if n * together * shape.tensor * shape.stages <= up_to]
    resized = {
        variant.shape.workers: variant.for_sweeps() for variant in map(scenario.resized, sizes)
    }
    by_share = {share: replace(scenario, single_gpu_share=share) for share in shares}

    own = compare(scenario, track("the job", seeds))
    spares = {policy: least_spares(scenario, policy, target, seeds, track) for policy in own}
    by_size = {
        gpus: own if gpus == shape.workers else compare(variant, track(f"{gpus:,} GPUs", seeds))
        for gpus, variant in resized.items()
    }
    hours = shape.workers * scenario.days * 24
    saved = {
        p: hours * (summary.goodput - own[Policy.RESTART].goodput) for p, summary in own.items()
    }
    return Answer(
        *(shape.workers, scenario.days, len(seeds), target, price, own),
        cannot_run={policy: why_not(scenario, policy) for policy in Policy if policy not in own},
        gpu_hours_saved=saved,
        dollars_saved={policy: price * gpu_hours for policy, gpu_hours in saved.items()},
        least_spares=spares,
        by_share={
            s: compare(variant, track(f"a share of {s:g}", seeds))
            for s, variant in by_share.items()
        },
        by_size=by_size,
        wins={
            loop: {
                rival: [n for n, e in by_size.items() if loop in e and rival in e[loop].beats]
                for rival in (Policy.RESTART, Policy.DROP)
            }
            for loop in (Policy.EVERSTEP, Policy.MEGATRON)
            if any(loop in comparison for comparison in by_size.values())
        },
    )
