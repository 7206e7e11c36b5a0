"""Simulation results averaged over seeds: goodput, needed spares and other job sizes. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, inf, sqrt
from statistics import fmean, stdev

from everstep.trainer.tools.simulation.costs import LOW_OVERHEAD
from everstep.trainer.tools.simulation.engine import LOSSES
from everstep.trainer.tools.simulation.failures import DAY
from everstep.trainer.tools.simulation.policies import why_not
from everstep.trainer.tools.simulation.scenario import OURS, PEERS, Policy, Scenario
from everstep.trainer.tools.simulation.spares import Track, Trials

# A larger job has more failures in each run, so the sweep over sizes gives it fewer seeds.
ALL_SEEDS_GPUS = 8192
MIN_SEEDS = 4


@dataclass(frozen=True, slots=True)
class Summary:
    """The simulation results of one recovery policy, averaged over seeds.

    `paid_goodput` counts all GPUs of the cluster, including its `spares` (in nodes), whereas
    `goodput` counts only the job's. Each margin is half of the 95% confidence interval. `lost` has
    the fraction of the wall time lost to each cause. `beats` lists the policies whose paid goodput
    on the same failures is lower, with 95% confidence.
    """

    paid_goodput: float
    paid_margin: float
    spares: int
    goodput: float
    margin: float
    lost: dict[str, float]
    interruptions: float
    rollbacks: float
    checkpoint_interval: float
    beats: list[Policy]


Comparison = Mapping[Policy, Summary]


def compare(trials: Trials, policies: Sequence[Policy] = tuple(Policy)) -> Comparison:
    """Simulate each policy that can run the job, with its best spares or with the scenario's."""
    scenario = trials.scenario
    spares = {
        policy: trials.best_spares(policy) if trials.searches else scenario.spares // scenario.host
        for policy in policies
        if not why_not(scenario, policy)
    }
    runs = {policy: trials.runs(policy, count) for policy, count in spares.items()}
    paid = {p: [run.goodput * trials.paid_share(spares[p]) for run in runs[p]] for p in runs}

    def beats(own: Policy, other: Policy) -> bool:
        gains = [a - b for a, b in zip(paid[own], paid[other], strict=True)]
        return fmean(gains) > margin(gains)

    wall = scenario.days * DAY
    return {
        policy: Summary(
            paid_goodput=fmean(paid[policy]),
            paid_margin=margin(paid[policy]),
            spares=spares[policy],
            goodput=fmean(run.goodput for run in own),
            margin=margin([run.goodput for run in own]),
            lost={cause: fmean(run.seconds[cause] for run in own) / wall for cause in LOSSES},
            interruptions=fmean(run.interruptions for run in own),
            rollbacks=fmean(run.rollbacks for run in own),
            checkpoint_interval=fmean(run.interval for run in own),
            beats=[other for other in runs if beats(policy, other)],
        )
        for policy, own in runs.items()
    }


def margin(values: Sequence[float]) -> float:
    """Return half of the 95% confidence interval of the mean, or 0 for a single value."""
    if (freedom := len(values) - 1) < 1:
        return 0.0
    # Student's t: exact for up to 3 values, and beyond that a series that is within 1 %.
    series = 1.96 + 2.372 / freedom + 2.823 / freedom**2 + 2.556 / freedom**3
    return {1: 12.706, 2: 4.303}.get(freedom, series) * stdev(values) / sqrt(len(values))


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
    with_low_overhead: dict[Policy, float]
    """everstep's paid goodput if a snapshot costs only `LOW_OVERHEAD` of a step."""
    cannot_run: dict[Policy, str]
    """The reason why each policy that is missing from `policies` cannot run the job."""
    gpu_hours_saved: dict[Policy, float]
    """The GPU-hours that each policy saves, compared with restarts. Spares count as spent."""
    dollars_saved: dict[Policy, float]
    least_spares: dict[Policy, int | None]
    """The fewest spare nodes with which each policy reaches the `target` goodput."""
    by_share: dict[float, Comparison]
    """The results if other fractions of the failures affect only a single GPU."""
    by_size: dict[int, Comparison]
    """The results for other job sizes, by number of GPUs."""
    wins: dict[Policy, dict[Policy, list[int]]]
    """The job sizes at which the gain of each of everstep's policies over each peer exceeds its 95%
    confidence interval."""


def answer(
    scenario: Scenario,
    seeds: Sequence[int],
    target: float,
    price: float,
    up_to: int,
    shares: Sequence[float],
    best_spares: bool,
    track: Track,
) -> Answer:
    """Run all simulations of `everstep simulate`.

    Besides the job itself, smaller and larger jobs are simulated, by repeatedly halving and
    doubling its size up to `up_to` GPUs. Raises ValueError for bad input, before anything is
    simulated.
    """
    shape = scenario.shape
    together = shape.megatron.replicas_together
    if not 0 <= target <= 1:
        raise ValueError(f"--target {target:g} must be from 0 to 1, such as 0.95.")
    if not 0 <= price < inf:
        raise ValueError(f"--price {price:g} must be 0 or more.")
    groups = sorted({ceil(shape.replicas // together * 2.0**power) for power in range(-6, 21)})
    sizes = [n * together for n in groups if n * together * shape.tensor * shape.stages <= up_to]

    def at_size(variant: Scenario) -> Trials:
        gpus = variant.shape.workers
        count = max(MIN_SEEDS, len(seeds) * ALL_SEEDS_GPUS // gpus)
        return Trials(variant.for_sweeps(), seeds[:count], f"{gpus:,} GPUs", track, best_spares)

    job = Trials(scenario, seeds, "the job", track)
    resized = {variant.shape.workers: at_size(variant) for variant in map(scenario.resized, sizes)}
    by_share = {
        s: Trials(replace(scenario, single_gpu_share=s), seeds, f"share {s:g}", track, best_spares)
        for s in shares
    }

    own = compare(job if best_spares else Trials(scenario, seeds, "the job", track, searches=False))
    spares = {policy: job.least_spares(policy, target) for policy in own}
    # This comes before the other sizes, while the job's layouts are still cached.
    cheap = replace(scenario, costs={**scenario.costs, "megatron_ratio": 1 + LOW_OVERHEAD})
    with_snapshots = OURS if scenario.snapshots else ()
    low = compare(Trials(cheap, seeds, "cheaper snapshots", track, best_spares), with_snapshots)
    by_size = {
        gpus: own if gpus == shape.workers else compare(trials) for gpus, trials in resized.items()
    }
    net = {p: shape.workers * e.goodput - scenario.host * e.spares for p, e in own.items()}
    saved = {p: (gpus - net[Policy.RESTART]) * scenario.days * 24 for p, gpus in net.items()}
    return Answer(
        *(shape.workers, scenario.days, len(seeds), target, price, own),
        with_low_overhead={policy: summary.paid_goodput for policy, summary in low.items()},
        cannot_run={policy: why_not(scenario, policy) for policy in Policy if policy not in own},
        gpu_hours_saved=saved,
        dollars_saved={policy: price * gpu_hours for policy, gpu_hours in saved.items()},
        least_spares=spares,
        by_share={share: compare(trials) for share, trials in by_share.items()},
        by_size=by_size,
        wins={
            ours: {
                rival: [n for n, e in by_size.items() if ours in e and rival in e[ours].beats]
                for rival in PEERS
            }
            for ours in OURS
            if any(ours in comparison for comparison in by_size.values())
        },
    )
