"""Estimate the cost of one lost GPU for the large jobs in configs/, and time the planner.

    python -m benchmarks.expert_parallel

Throughput and memory are the planner's estimates. The time covers the plan after the loss, its
digest, and the expert moves of all stages, which the controller computes for its journal.
"""

from __future__ import annotations

import time
from pathlib import Path
from statistics import median

from everstep.elastic.planning.job_shape import preferred_devices
from everstep.elastic.planning.own_loop import ep_group_pace
from everstep.elastic.planning.own_loop.expert_moves import expert_moves
from everstep.elastic.planning.own_loop.forecast import Forecast, forecast, stopped
from everstep.elastic.planning.own_loop.planner import plan_generation
from everstep.elastic.protocol.plan import Plan
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import cluster_devices, element_bytes, job_shape

CONFIGS = Path(__file__).parents[1] / "configs"
JOBS = ("mixtral-8x7b", "deepseek-v3", "llama-3.1-405b")
RUNS = 7


def row(job: str) -> str:
    """Return the table row of one job."""
    config = load(CONFIGS / f"{job}.yaml", ())
    shape, devices = job_shape(config), cluster_devices(config)
    preferred = preferred_devices(shape, devices)
    lost = next(iter(preferred))
    ahead = forecast(shape, devices, [lost])
    assert isinstance(ahead, Forecast), ahead
    workers = {member.device: member for place, member in ahead.before.placement if place != lost}
    seconds = []
    for _ in range(RUNS):
        situation = stopped(ahead.before, workers, preferred)
        ep_group_pace._ep_group_costs.cache_clear()
        began = time.perf_counter()
        plan = plan_generation(shape, situation)
        assert isinstance(plan, Plan) and plan.digest
        for stage in range(plan.stages):
            expert_moves(plan, stage)
        seconds.append(time.perf_counter() - began)
    before, after = (nbytes / 1e9 for nbytes in ahead.memory(element_bytes(config)))
    return (
        f"{job:16}{shape.workers:8}{ahead.after.throughput:12.1%}{before:8.1f}{after:7.1f} GB"
        f"{median(seconds) * 1e3:8.0f} ms (at most {max(seconds) * 1e3:.0f})"
    )


if __name__ == "__main__":
    print(f"{'job':16}{'GPUs':>8}{'throughput':>12}{'memory':>8}{'after':>7}{'planning':>14}")
    for name in JOBS:
        print(row(name), flush=True)
