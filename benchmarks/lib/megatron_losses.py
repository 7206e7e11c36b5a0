"""The parts *megatron* and *planning* of `benchmarks.cost_of_loss`.

The jobs are those of configs/, on Megatron's loop with its default settings. GPUs fail at random,
and are not replaced. Throughputs are the planner's estimates, with its default GPU and network
speeds, on GPUs of 80 GiB.

The manual's table assumes H100s with 400 Gbit/s and 80 GiB each, of which CUDA and NCCL take 4. To
fit an extra microbatch, the 405B recomputes SwiGLU. With FP8 it would have to recompute a whole
layer per GPU, and lose more. A full replica's DeepEP traffic is assumed to overlap with compute.

On emulated GPUs, small jobs reach a peak within 4% of the planned one on fewer replicas, beside a
guest or with a larger microbatch group. The guest's own is overestimated by 1% to 8%. With added
recomputation, plans are 2% low to 19% high. The emulator has neither fragmentation nor NCCL's
buffers.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import product
from pathlib import Path
from random import Random
from statistics import mean
from typing import NamedTuple

from rich.table import Table

from everstep.elastic.planning.job_shape import JobShape, cluster_devices, preferred_devices
from everstep.elastic.planning.megatron.forecast import ForecastLayout, outcome_of_loss
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.memory import FRAGMENTATION
from everstep.elastic.planning.megatron.planner import Restart, RestorePoint, plan_restart
from everstep.elastic.planning.situation import Answers, PlannerInput
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.operations.simulation_scenario import OUTSIDE_BYTES
from everstep.trainer.selftest.commands import progress

CONFIGS = Path(__file__).parents[2] / "configs"
MODELS = "llama-3.1-70b", "llama-3.1-405b", "deepseek-v3"
LARGEST = 102_400
H100 = MemoryProfile(80 * 2**30, 80 * 2**30 * (1 - FRAGMENTATION), OUTSIDE_BYTES)
TOLERANCE = 0.05


class PublishedJob(NamedTuple):
    """A job of configs/ on `gpus` GPUs, with the same batch for each replica.

    It runs on nodes of 8 GPUs, or in `racks` of 18 nodes with 4 each. Experts use DeepEP on the
    former, and HybridEP on the latter, where an expert-parallel group takes 64 of a rack's GPUs.
    """

    model: str
    gpus: int
    racks: bool = False

    def on_cluster(self, spare_domains: int = 0) -> tuple[JobShape, tuple[DeviceId, ...]]:
        """Return the job and the GPUs of the fewest nodes or racks that hold it, plus spares."""
        shape = _published_shape(self.model)
        rules, replicas = rules_of(shape), self.gpus // (shape.tensor * shape.stages)
        assert rules.model is not None
        domain, node = (72, 4) if self.racks else (8, 8)
        neighbors = min(domain, rules.model.sizes.expert_parallel)
        nodes = (-(-self.gpus // (domain - domain % neighbors)) + spare_domains) * domain // node
        rules = replace(
            rules,
            memory=H100,
            fabrics=tuple((n, f"rack {n // 18}") for n in range(nodes) if self.racks),
            neighbors=neighbors if neighbors > 1 else 0,
            neighbors_share_host=neighbors > 1 and not self.racks,
        )
        batch = shape.global_batch_size * replicas // shape.replicas
        shape = replace(shape, replicas=replicas, global_batch_size=batch, scaling=None)
        return replace(shape, megatron=rules), cluster_devices(nodes, node)


JOBS = PublishedJob(MODELS[0], 256), *map(PublishedJob, MODELS, (2048, 16384, 2048))


@cache
def _published_shape(model: str) -> JobShape:
    return job_shape(load(CONFIGS / f"{model}.yaml"))


def forecasts(job: PublishedJob, seeds: int) -> Table:
    """Tabulate the throughput after losing one GPU, one node, and 0.4% of the GPUs."""
    name = f"{job.model}, {job.gpus:,} GPUs, Megatron's loop"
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


def planning_times() -> Table:
    """Tabulate the time of each plan of the largest jobs, as they lose GPUs and get them back."""
    columns = "start", "1 lost", "0.4%", "2%", "1 more", "back"
    title = f"CPU seconds for a plan of {LARGEST:,} GPUs on Megatron's loop (target 1 s)"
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
        situation = PlannerInput(len(plans) + 1, workers, Answers(), plans, "", preferred)
        start = time.process_time()
        plan = plan_restart(shape, situation, Restart(RestorePoint(-1), -1, agents))
        yield time.process_time() - start
        assert isinstance(plan, Plan), plan.reason
        plans[plan.generation] = plan
