"""Estimate the throughput that large jobs keep after losing GPUs, and time their plans.

    python -m benchmarks.cost_of_loss [--seeds 8] [--parts forecast planning]

The jobs are those of configs/, with everstep's default settings. GPUs fail at random, and are not
replaced. Throughputs are the planner's estimates, with its default GPU and network speeds.

The manual's table assumes H100s with 400 Gbit/s and 80 GiB each, of which CUDA and NCCL take 4. To
fit an extra microbatch, the 405B recomputes SwiGLU. With FP8 it would have to recompute a whole
layer per GPU, and lose more. A full replica's DeepEP traffic is assumed to overlap with compute.

On emulated GPUs, small jobs reach a peak within 4% of the planned one on fewer replicas, beside a
guest or with a larger microbatch group. The guest's own is overestimated by 1% to 8%. With added
recomputation, plans are 2% low to 19% high. The emulator has neither fragmentation nor NCCL's
buffers.
"""

from __future__ import annotations

import argparse
import gc
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from random import Random
from statistics import mean

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.megatron_losses import MODELS, PublishedJob
from everstep.elastic.planning.forecast import ForecastLayout, outcome_of_loss
from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.shape.job_shape import preferred_devices
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.trainer.tools.selftest.commands import progress

JOBS = PublishedJob(MODELS[0], 256), *map(PublishedJob, MODELS, (2048, 16384, 2048))
LARGEST = 102_400
TOLERANCE = 0.05


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Estimate the throughput after losing GPUs.")
    parser.add_argument("--seeds", type=int, default=8, help="Random draws per row (default: 8).")
    parts = ("forecast", "planning")
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    options = parser.parse_args()
    for job in JOBS if "forecast" in options.parts else ():
        Console().print(_forecasts(job, options.seeds))
    if "planning" in options.parts:
        Console().print(_planning_times())


def _forecasts(job: PublishedJob, seeds: int) -> Table:
    """Tabulate the throughput after losing one GPU, one node, and 0.4% of the GPUs."""
    name = f"{job.model}, {job.gpus:,} GPUs"
    columns = "ideal", "replicas dropped", "with guests", f"+ {TOLERANCE:.0%} batch tolerance"
    table = Table("GPUs lost", *columns, title=f"{name}: % of full throughput")
    shape, devices = job.on_cluster()

    def outcomes(draws: Sequence[Sequence[DeviceId]], tolerance: float) -> list[ForecastLayout]:
        tolerant = replace(shape, batch_tolerance=tolerance)
        found = (outcome_of_loss(tolerant, devices, draw) for draw in draws)
        return [result for result in found if isinstance(result, ForecastLayout)]

    losses: dict[str, list[Sequence[DeviceId]]] = {"1": [devices[:1]], "a node": [devices[:8]]}
    if (many := round(0.004 * job.gpus)) > 1:
        losses[f"{many}"] = [Random(seed).sample(devices, many) for seed in range(seeds)]
    for lost, draws in losses.items():
        progress(f"{name}: {lost} lost")
        exact = outcomes(draws, 0.0)
        shares = (
            1 - len(draws[0]) / job.gpus,
            mean(outcome.dropping for outcome in exact),
            mean(outcome.throughput for outcome in exact),
            mean(outcome.throughput for outcome in outcomes(draws, TOLERANCE)),
        )
        table.add_row(lost, *(f"{100 * value:.2f}" for value in shares))
    return table


def _planning_times() -> Table:
    """Tabulate the time of each plan of the largest jobs, as they lose GPUs and get them back."""
    columns = "start", "1 lost", "0.4%", "2%", "1 more", "back"
    title = f"CPU seconds for a plan of {LARGEST:,} GPUs (target 1 s)"
    table = Table("job", "domain", *columns, title=title)
    # The controller's process collects garbage as rarely as this.
    gc.set_threshold(100_000, 50, 100)
    for model, racks in product(MODELS, (False, True)):
        domain = "72" if racks else "8"
        progress(f"Planning {model} on domains of {domain} GPUs")
        times = _plan_seconds(PublishedJob(model, LARGEST, racks))
        table.add_row(model, domain, *(f"{seconds:.2f}" for seconds in times))
    return table


def _plan_seconds(job: PublishedJob) -> Iterator[float]:
    shape, devices = job.on_cluster()
    preferred, plans = preferred_devices(shape, devices), dict[int, Plan]()
    agents = {device.node: AgentRecord(device.node, 1, (), (), "") for device in devices}
    members = [Member(device, 1) for device in devices]
    failing = Random(0).sample(devices, len(devices))
    for count in 0, 1, job.gpus // 250, job.gpus // 50, job.gpus // 50 + 1, 0:
        lost = set(failing[:count])
        workers = {member.device: member for member in members if member.device not in lost}
        situation = PlannerInput(len(plans) + 1, workers, plans, "", preferred)
        start = time.process_time()
        plan = plan_restart(shape, situation, Restart(RestorePoint(-1), -1, agents))
        yield time.process_time() - start
        assert isinstance(plan, Plan), plan.reason
        plans[plan.generation] = plan


if __name__ == "__main__":
    run_main(main)
