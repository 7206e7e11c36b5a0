"""Compare the simulator with published simulations, using their inputs.

    python -m benchmarks.published [--seeds 20]

Nothing is fitted, and results are means of 20 seeds by default. Where a publication leaves an input
open, each plausible value gets a row.

The inputs and values of the nonuniform TP paper come from summaries of its text. Its job is a 480B
model at TP32 x PP8 with 128 replicas of 8 sequences. Every failure takes one GPU, recoveries are
free, and a TP group may shrink to 28 GPUs. The summaries do not say whether a value assumes repairs
of 3 or 5 days, so both are printed.

everstep seems to beat the paper with a free batch, but only because it catches up in larger steps,
in which the pipeline bubble weighs less. The row without those is the one to compare. Its guests
are assumed to be as fast as the planner estimates.

For that paper's job (arXiv 2504.06095), with 0.4% of its 32,768 GPUs failed, the planner estimates:

| Throughput lost | Paper | Free batch | Exact batch |
| --- | --- | --- | --- |
| Without guests | 12% | 7.0% | 11.8% |
| With guests | Up to 3% | 1.8% | 6.2% |
| With guests, if the job has TP overlap | | 5.4% | 6.2% |

A free batch is one with train.batch_tolerance. Without its larger steps, the 1.8% would be 3.1%.
The default exact batch loses 6.2% from the first failure on.

ResiHP's values come from that project's simulation (results/sim/cluster.md of
Sullivan-24/ResiHP-Megatron at e5e4b95), and are not measurements. They differ for four reasons:

- Our drop policy forms new replicas from healthy nodes, which gains up to 5 percentage points.
- We count the pipeline bubble.
- ResiHP averages only 3 seeds, each with few failures.
- ResiHP saves at fixed clock times.

ResiHP's results for torchft and NVRx agree with ours within 0.7 points with 2% spares, and are up
to 5.7 lower without any.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count, pairwise
from random import Random
from statistics import fmean, median

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from everstep.elastic.planning.costs.step import Step, plan_step
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.trainer.config.run import RunConfig
from everstep.trainer.tools.selftest.commands import progress
from everstep.trainer.tools.simulation.costs import FREE
from everstep.trainer.tools.simulation.damage import changes
from everstep.trainer.tools.simulation.engine import simulate
from everstep.trainer.tools.simulation.failures import DAY, Cause, Failure, Poisson, Scope
from everstep.trainer.tools.simulation.from_job import scenario_of
from everstep.trainer.tools.simulation.policies import layout_after
from everstep.trainer.tools.simulation.scenario import Batch, Policy, Scenario

Rows = Iterator[tuple[str, ...]]

GPUS, LLAMA3_RATE = 32768, 3.79
RESIHP_SIZES = 1024, 4096, 16384, 65536
RESIHP = {
    0.0: ("96.5 94.4 92.5 88.2", "95.8 91.8 89.9 85.6", "95.7 93.2 86.4 66.7"),
    0.02: ("99.9 99.6 98.4 93.8", "99.9 99.6 98.4 93.8", "99.5 97.9 91.8 70.8"),
}
"""For each fraction of spares, the published rows of the three `RESIHP_POLICIES`."""
_TORCHFT = {"step": 10, "redo": 5, "detect": 10, "regroup": 15, "restart": 300}
_NVRX = {"step": 10, "detect": 60, "restart": 300}
RESIHP_POLICIES = (
    ("torchft, batch shrinks", Policy.DROP, Batch.SHRINK, _TORCHFT),
    ("torchft, batch kept", Policy.DROP, Batch.KEEP, _TORCHFT),
    # ResiHP lets it shrink, unlike the policy NVRX.
    ("nvidia-resiliency-ext", Policy.RESTART, Batch.KEEP, _NVRX),
)
RESIHP_FAILURES = Poisson(
    LLAMA3_RATE,
    (
        Cause("GPU", 268, Scope.GPU, 24, 1),
        Cause("node", 53, Scope.NODE, 6, 1),
        Cause("network", 35, Scope.TWO_NODES, 2, 1),
        Cause("job", 63, Scope.JOB),
    ),
)


def main() -> None:
    """Simulate and print."""
    parser = argparse.ArgumentParser(
        description="Compare the simulator with published simulations."
    )
    parser.add_argument(
        "--seeds", type=int, default=20, help="Random draws per result (default: 20)."
    )
    seeds, ntp = range(parser.parse_args().seeds), ntp_job()
    for title, rows in {
        "Nonuniform TP, figure 3": figure_3(ntp, seeds),
        "Nonuniform TP, figure 4": figure_4(ntp, seeds),
        "Nonuniform TP, figure 6": figure_6(ntp, seeds),
        "Figure 6 under everstep: free / exact batch": figure_6_on_megatron(ntp, seeds),
        "Nonuniform TP, figure 7": figure_7(ntp, seeds),
        "ResiHP: goodput in % on 1K, 4K, 16K and 64K GPUs": resihp(seeds),
    }.items():
        progress(title)
        table = Table("", "published", "ours", title=title)
        for row in rows:
            table.add_row(*row)
        Console().print(table)


def ntp_job() -> Scenario:
    """Return the paper's 480B job. Its batch may shrink, and recovery is free."""
    model = {"layers": 100, "hidden": 20480, "ffn": 81920, "heads": 128, "query_groups": 128}
    config = _dense_job(
        {"tensor": 32, "pipeline": 8, "replicas": 128},
        {"global_batch_size": 1024, "seq_length": 16384, "batch_tolerance": 0.5},
        model,
        lowest_degree=28,
    )
    scenario = scenario_of(config, live_repairs=True)
    return replace(scenario, failures=ntp_failures(5), days=15, costs=FREE)


def _dense_job(
    parallel: dict[str, int], train: dict[str, float], model: dict[str, int], lowest_degree: int = 1
) -> RunConfig:
    """Return a job with a node for each TP group, and with a negligible vocabulary."""
    tensor = parallel["tensor"]
    nodes = parallel["pipeline"] * parallel["replicas"]
    channels = model["hidden"] // model["heads"]
    sizes = model | {
        "vocabulary": 256,
        "head_channels": channels,
        "head_parameters": 2 * model["hidden"] * channels,
        "group_parameters": 2 * model["hidden"] * channels,
        "optimizer_instances": 1,
    }
    settings = {
        # Neither publication limits GPU memory.
        "cluster": {"nodes": nodes, "devices_per_node": tensor, "device_memory_bytes": 10**13},
        "parallel": parallel,
        "script": {"path": "pretrain_gpt.py", "world_size": nodes * tensor},
        "megatron": {"guests": {"degrees": range(lowest_degree, tensor + 1), "model": sizes}},
        "train": train | {"steps": 9, "micro_batch_size": 1, "dtype": "bfloat16"},
        "checkpoint": {"every_seconds": None},
    }
    return RunConfig.model_validate(settings)


def ntp_failures(repair_days: int, factor: int = 1) -> Poisson:
    """Return the paper's failure model, in which every failure takes one GPU."""
    hardware = Cause("hardware", 78, Scope.GPU, 24 * repair_days)
    return Poisson(factor * LLAMA3_RATE, (hardware, Cause("software", 22, Scope.GPU, 3)))


def cold(scenario: Scenario, seed: int) -> list[Failure]:
    """Return the failures of a cluster that starts without outages, as in both publications."""
    return [failure for failure in scenario.draw(seed) if failure.at >= 0]


def devices_out(scenario: Scenario, failures: Sequence[Failure]) -> list[tuple[float, int, int]]:
    """Return (time, failed GPUs, intact domains) for each change from time 0 on."""
    size, out = scenario.domain, 0
    states = {0.0: (0, whole := scenario.gpus // size)}
    for at, _, before, after, *_ in changes(scenario, failures, size):
        out, whole = out + before - after, whole + (after == size) - (before == size)
        states[max(0.0, at)] = out, whole
    return [(at, *state) for at, state in states.items()]


def _lost(share: float, seed: int) -> list[int]:
    return Random(seed).sample(range(GPUS), round(share * GPUS))


def figure_3(ntp: Scenario, seeds: Sequence[int]) -> Rows:
    """Yield the fraction of GPUs that are in intact scale-up domains."""
    draws = ([Failure(0, gpu, 1, float("inf")) for gpu in _lost(0.001, seed)] for seed in seeds)
    whole = fmean(devices_out(replace(ntp, domain=64), draw)[-1][2] for draw in draws)
    yield "usable at TP64 with 0.1 % failed", "94 %", f"{whole * 64 / GPUS:.1%}"


def figure_4(ntp: Scenario, seeds: Sequence[int]) -> Rows:
    """Yield statistics of how many GPUs are down at the same time."""
    end, peaks = ntp.days * DAY, {}
    for factor, days in ((1, 3), (1, 5), (3, 3), (3, 5)):
        scenario = replace(ntp, failures=ntp_failures(days, factor), domain=64)
        runs = [devices_out(scenario, cold(scenario, seed)) for seed in seeds]
        peaks[factor, days] = peak = fmean(max(out for _, out, _ in run) for run in runs)
        case = f"{factor}x the rate, {days} days to repair"
        if factor == 1:
            spans = (pair for run in runs for pair in pairwise([*run, (end, 0, 0)]))
            above = sum(b[0] - a[0] for a, b in spans if a[1] > GPUS / 1000) / end / len(runs)
            yield f"{case}: time with over 0.1 % failed", "81 %", f"{above:.0%}"
        else:
            usable = fmean(min(whole for _, _, whole in run) for run in runs) * 64 / GPUS
            yield f"{case}: minimum usable at TP64", "80 %", f"{usable:.0%}"
            growth = " and ".join(f"{peak / peaks[1, base]:.1f}x" for base in (3, 5))
            yield f"{case}: peak relative to 1x with 3 and 5 days", "2x", growth


def figure_6(ntp: Scenario, seeds: Sequence[int]) -> Rows:
    """Yield the throughput that dropping replicas loses when 0.4% of the GPUs fail."""
    # The paper gives up a whole scale-up domain, where DROP gives up a node.
    domains = replace(ntp, node=32)
    kept = fmean(layout_after(domains, Policy.DROP, _lost(0.004, s)).throughput for s in seeds)
    yield "drop replicas", "12 %", f"{1 - kept:.1%}"


def figure_6_on_megatron(ntp: Scenario, seeds: Sequence[int]) -> Rows:
    """Yield the throughput that everstep loses, with a free and with an exact batch."""
    job = ntp.shape
    model = job.megatron.model
    assert model is not None
    # TP overlap needs sequence parallelism, and speeds up only the full replicas.
    tuned = replace(model, tp_overlap=True, sizes=replace(model.sizes, sequence=model.sequence))

    def steps(shape: JobShape, share: float) -> Iterator[Step]:
        for seed in seeds:
            layout = layout_after(replace(ntp, shape=shape), Policy.MEGATRON, _lost(share, seed))
            guests = [size for size, number in layout.guests for _ in range(number)]
            yield plan_step(shape, len(layout.full_tp_replicas), guests)

    for name, free, share in (
        ("one GPU failed", job, 1 / GPUS),
        ("0.4 %, replicas dropped", job.with_megatron(guests=None), 0.004),
        ("0.4 %, guests beside TP overlap", job.with_megatron(model=tuned), 0.004),
        ("0.4 %, guests", job, 0.004),
    ):
        exact = replace(free, batch_tolerance=0.0)
        losses = (1 - fmean(step.throughput for step in steps(it, share)) for it in (free, exact))
        yield name, "", " / ".join(f"{loss:.1%}" for loss in losses)
    microbatches = job.global_batch_size // job.micro_batch_size
    kept = fmean((1 - step.deferred / microbatches) / step.time for step in steps(job, 0.004))
    yield "  if the batch only shrank", "3 %", f"{1 - kept:.1%}"


def figure_7(ntp: Scenario, seeds: Sequence[int]) -> Rows:
    """Yield the spare domains that are needed to always keep the full batch and step time."""

    def extra_replicas(policy: Policy, seed: int) -> int:
        """Return the number of extra replicas needed. Spares run as replicas, as in the paper."""
        for extra in count():
            larger = ntp.resized(128 + extra)
            failures, larger = cold(larger, seed), replace(larger, node=32)
            layouts = simulate(larger, failures, [policy], timeline=True)[policy].timeline
            if min(layout.throughput for _, layout in layouts) * (128 + extra) > 128 - 1e-6:
                break
        return extra

    for name, published, policy in (
        ("drop replicas", "90", Policy.DROP),
        ("everstep", "16", Policy.MEGATRON),
    ):
        found = [8 * extra_replicas(policy, seed) for seed in seeds]
        yield name, published, f"{median(found):g} ({min(found)} to {max(found)})"


def resihp(seeds: Sequence[int]) -> Rows:
    """Yield the goodput of a 405B job at TP8 x PP16 over a month, saving every 20 minutes."""
    model = {"layers": 126, "hidden": 16384, "ffn": 53248, "heads": 128, "query_groups": 8}
    config = _dense_job(
        {"tensor": 8, "pipeline": 16, "replicas": 8},
        {"global_batch_size": 128, "seq_length": 8192},
        model | {"mlp_matrices": 3},
    )
    job = scenario_of(config, failures=RESIHP_FAILURES, interval=1200, live_repairs=True)

    def goodputs(scenario: Scenario, policy: Policy, spares: float, block: int) -> str:
        """Return the goodput at each size, for a policy that gives up `block` GPUs per failure."""
        cells = []
        for gpus in RESIHP_SIZES:
            sized = replace(scenario.resized(gpus // 128), spares=8 * round(spares * gpus / 8))
            runs = (simulate(replace(sized, node=block), cold(sized, s), [policy]) for s in seeds)
            cells.append(f"{100 * fmean(results[policy].goodput for results in runs):.1f}")
        return " ".join(cells)

    for spares, rows in RESIHP.items():
        for published, (name, policy, batch, costs) in zip(rows, RESIHP_POLICIES, strict=True):
            scenario = replace(job, batch=batch, costs=FREE | costs)
            yield f"{name}, {spares:.0%} spares", published, goodputs(scenario, policy, spares, 8)
            if policy is Policy.DROP and not spares:
                yield "  without regrouping", published, goodputs(scenario, policy, spares, 128)


if __name__ == "__main__":
    run_main(main)
