"""Builds the scenario of ``everstep simulate`` from a job file and the command's options."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

from everstep.elastic.config.limits import MAX_HISTORY_BYTES, read_limited
from everstep.elastic.controller.state.rates import LONGEST_SECONDS
from everstep.elastic.planning.costs.memory import FRAGMENTATION, whole_memory_problem
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import is_deterministic, job_shape
from everstep.trainer.tools.simulation.failure_traces.reader import decode_trace, read_trace
from everstep.trainer.tools.simulation.failures import DAY, PRESETS, Poisson, Trace
from everstep.trainer.tools.simulation.policies import why_not
from everstep.trainer.tools.simulation.scenario import Policy, Scenario

STATE_BYTES_PER_GIB = 750 * 10**6
"""What the training state may take of a GPU where activations are not counted: 60 GB of 80 GiB."""
OUTSIDE_BYTES = 4 * 2**30
"""The assumed memory of the CUDA context and NCCL."""
LONGEST_REPAIR_HOURS = 365 * 24


def failures_of(
    name: str,
    rate: float | None,
    nodes: int,
    days: float | None,
    replay: bool,
    repair_hours: float | None = None,
) -> Poisson | Trace:
    """Return the failure preset or failure trace that --failures names.

    Raises ValueError and OSError.
    """
    if repair_hours is not None and not 0 < repair_hours <= LONGEST_REPAIR_HOURS:
        raise ValueError(
            f"--repair-hours {repair_hours:g} must be above 0, and at most {LONGEST_REPAIR_HOURS}."
        )
    if preset := PRESETS.get(name):
        if nodes or days or replay:
            raise ValueError(
                "--trace-nodes, --trace-days and --replay apply only to a trace. Give --failures "
                "FILE, or remove them."
            )
        preset = preset.repaired_in(repair_hours) if repair_hours else preset
        return preset if rate is None else replace(preset, rate=rate)
    if not Path(name).exists():
        raise ValueError(
            f"--failures {name}: This is neither a file nor a preset. Give a trace file, or one of "
            f"{', '.join(PRESETS)}."
        )
    if rate is not None:
        raise ValueError("--rate: A trace has its own failure rate. Remove this option.")
    if repair_hours is not None:
        raise ValueError("--repair-hours: A trace has its own repair times. Remove this option.")
    text = decode_trace(read_limited(Path(name), MAX_HISTORY_BYTES), name)
    return replace(read_trace(text, name, nodes, days), replayed=replay)


def scenario_of(
    config: RunConfig,
    spare_nodes: int | None = None,
    domain: int | None = None,
    gpu_memory: int = 80,
    **fields: Any,
) -> Scenario:
    """Return the simulation scenario of a job.

    `gpu_memory` is in GiB, and `fields` has additional fields of the scenario. Raises ValueError.
    """
    cluster = config.cluster
    if config.megatron.modules:
        raise ValueError("A MIMO job whose modules have their own GPUs cannot be simulated.")
    host = cluster.devices_per_node
    if (domain := domain or host) % host:
        raise ValueError(
            f"--domain {domain} must be a multiple of cluster.devices_per_node, which is {host}."
        )
    shape = _shape_on_cluster(config, domain, gpu_memory)
    if model := shape.megatron.model:
        work = 6 * shape.global_batch_size * model.sequence * model.work(model.sizes)
        step = work * shape.tensor / shape.workers / model.flops
        fields["costs"] = {"step": step, **fields.get("costs", {})}
    own = {
        "domain": domain,
        "hosts": domain // host,
        "node": min(8, host),
        "spares": cluster.spare_devices if spare_nodes is None else spare_nodes * host,
        "snapshots": not config.megatron.without_snapshots,
        "in_place": config.megatron.may_stay,
        "deterministic": is_deterministic(config),
        "snapshot_limit": config.megatron.max_snapshot_overhead,
        "warm_up": config.megatron.warm_up,
        "replace_nodes": config.slurm.replace_nodes,
    }
    scenario = Scenario(shape, **(own | fields))
    step = scenario.all_costs.step
    scenario = replace(
        scenario,
        costs={**_hang_costs(config, step), **scenario.costs},
        job_interval=min(_between_saves(config, step), scenario.days * DAY),
        torchrun_interval=min(steps * step, scenario.days * DAY)
        if (steps := config.checkpoint.every_steps)
        else None,
    )
    if problem := why_not(scenario, Policy.RESTART):
        raise ValueError(
            f"The job does not fit, because {problem}. Raise that limit or the PP size."
        )
    return scenario


def _between_saves(config: RunConfig, step: float) -> float:
    """Return the seconds between two checkpoints under everstep, or inf if it saves none."""
    steps = config.checkpoint.every_steps
    seconds = config.checkpoint.every_seconds
    by_timer = LONGEST_SECONDS if seconds == "auto" else seconds or inf
    return min(by_timer, steps * step if steps else inf)


def _hang_costs(config: RunConfig, step: float) -> dict[str, float]:
    """Return how long everstep waits for a hung step, and then for the hung rank."""
    health = config.health
    train = config.train
    parallel = config.parallel
    # A rank's longest wait is that for one microbatch to pass through all stages and back.
    replicas = max(1, parallel.replicas // config.megatron.context)
    microbatches = train.global_batch_size / train.micro_batch_size / replicas
    wait = step * min(1.0, parallel.pipeline / microbatches)
    deadline = max(health.progress_floor_seconds, health.progress_factor * wait)
    return {"hang": deadline + health.corroboration_seconds, "stuck_rank": health.leave_seconds}


def _shape_on_cluster(config: RunConfig, domain: int, gpu_memory: int) -> JobShape:
    """Return the planner's inputs, with what a running job would know about its GPUs."""
    cluster = config.cluster
    tensor = config.parallel.tensor
    fits_rack = cluster.devices_per_node < domain >= tensor
    must_span = cluster.devices_per_node % tensor > 0 and not fits_rack
    rules = {
        "tensor_across_nodes": cluster.tensor_across_nodes or must_span,
        "device_memory_bytes": cluster.device_memory_bytes or gpu_memory * STATE_BYTES_PER_GIB,
    }
    shape = job_shape(config.model_copy(update={"cluster": cluster.model_copy(update=rules)}))
    if cluster.device_memory_bytes or not shape.megatron.model:
        return shape
    total = gpu_memory * 2**30
    memory = MemoryProfile(total, total * (1 - FRAGMENTATION), OUTSIDE_BYTES)
    unlimited = replace(shape.rules, device_memory_bytes=0)
    measured = replace(shape.with_megatron(memory=memory), rules=unlimited)
    # The estimate of the activations is too rough to refuse a job for it.
    return shape if whole_memory_problem(measured, shape.replicas) else measured
