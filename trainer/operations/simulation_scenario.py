"""Builds the scenario of ``everstep simulate`` from a job file and the command's options."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

from everstep.elastic.config.limits import MAX_HISTORY_BYTES, read_limited
from everstep.elastic.controller.save_interval import LONGEST_SECONDS
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.memory import FRAGMENTATION, whole_memory_problem
from everstep.elastic.protocol.gpu_memory import MemoryProfile
from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.config.megatron_defaults import HEALTH
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.operations.failure_traces.reader import decode_trace, read_trace
from everstep.trainer.simulation.failures import DAY, PRESETS, Poisson, Trace
from everstep.trainer.simulation.policies import why_not
from everstep.trainer.simulation.scenario import Policy, Scenario

STATE_BYTES_PER_GIB = 750 * 10**6
"""What the training state may take of a GPU where activations are not counted: 60 GB of 80 GiB."""
OUTSIDE_BYTES = 4 * 2**30
"""The assumed memory of the CUDA context and NCCL."""
LONGEST_REPAIR_HOURS = 365 * 24
_DEEP_EP_RANKS = 8
"""The consecutive ranks that DeepEP takes for one node."""
_SIZES = {
    "layers": "num_layers",
    "hidden": "hidden_size",
    "heads": "num_attention_heads",
    "query_groups": "num_query_groups",
    "head_channels": "kv_channels",
    "ffn": "ffn_hidden_size",
    "vocabulary": "vocab_size",
    "experts": "num_moe_experts",
    "expert_ffn": "moe_ffn_hidden_size",
    "experts_per_token": "moe_router_topk",
}
"""The name in the section `model` for each size in `megatron.guests.model`."""
_LATENT = {
    "q_lora_rank": 512,
    "kv_lora_rank": 512,
    "qk_head_dim": 128,
    "qk_pos_emb_head_dim": 64,
    "v_head_dim": 128,
}
"""The sizes of multi-latent attention, with megatron-core's defaults."""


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
    """Return the simulation scenario of a job, for both Megatron's and everstep's loop.

    `gpu_memory` is in GiB, and `fields` has additional fields of the scenario. Raises ValueError.
    """
    cluster = config.cluster
    other = None
    if config.megatron.modules:
        raise ValueError("A MIMO job whose modules have their own GPUs cannot be simulated.")
    host = cluster.devices_per_node
    if (domain := domain or host) % host:
        raise ValueError(
            f"--domain {domain} must be a multiple of cluster.devices_per_node, which is {host}."
        )
    shape = _shape_on_cluster(config, domain, gpu_memory)
    with suppress(ValueError):  # The other loop may not support this job.
        converted = _on_everstep(config) if shape.megatron else on_megatron(config)
        other = _shape_on_cluster(converted, domain, gpu_memory)
    if (megatron := shape.megatron or (other and other.megatron)) and (model := megatron.model):
        work = 6 * shape.global_batch_size * model.sequence * model.work(model.sizes)
        step = work * shape.tensor / shape.workers / model.flops
        fields["costs"] = {"step": step, **fields.get("costs", {})}
    own = {
        "domain": domain,
        "hosts": domain // host,
        "node": min(8, host),
        "spares": cluster.spare_devices if spare_nodes is None else spare_nodes * host,
        "snapshots": not config.megatron.without_snapshots,
        "in_place": not (megatron and megatron.why_new_processes),
        "snapshot_limit": config.megatron.max_snapshot_overhead,
        "warm_spares": config.megatron.warm_up == "script",
    }
    scenario = Scenario(shape, other=other, **(own | fields))
    step = scenario.all_costs.step
    scenario = replace(
        scenario,
        costs={**_hang_costs(config, step), **scenario.costs},
        megatron_interval=min(_between_saves(config, step), scenario.days * DAY),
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
    """Return the seconds between two checkpoints on Megatron's loop, or inf if it saves none."""
    steps = config.checkpoint.every_steps
    seconds = config.checkpoint.every_seconds
    by_timer = LONGEST_SECONDS if seconds == "auto" else seconds or inf
    return min(by_timer, steps * step if steps else inf)


def _hang_costs(config: RunConfig, step: float) -> dict[str, float]:
    """Return how long Megatron's loop waits for a hung step, and then for the hung rank."""
    health = config.health
    train = config.train
    parallel = config.parallel
    if not config.on_megatron_loop:
        health = health.model_copy(update=HEALTH | health.model_dump(exclude_defaults=True))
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
    fits_rack = config.on_megatron_loop and cluster.devices_per_node < domain >= tensor
    must_span = cluster.devices_per_node % tensor > 0 and not fits_rack
    rules = {
        # everstep's loop lets a TP group span nodes by default, but that has no simulated cost.
        "tensor_across_nodes": cluster.tensor_across_nodes or must_span,
        "device_memory_bytes": cluster.device_memory_bytes or gpu_memory * STATE_BYTES_PER_GIB,
    }
    shape = job_shape(config.model_copy(update={"cluster": cluster.model_copy(update=rules)}))
    if cluster.device_memory_bytes or not (shape.megatron and shape.megatron.model):
        return shape
    total = gpu_memory * 2**30
    memory = MemoryProfile(total, total * (1 - FRAGMENTATION), OUTSIDE_BYTES)
    unlimited = replace(shape.rules, device_memory_bytes=0)
    measured = replace(shape.with_megatron(memory=memory), rules=unlimited)
    # The estimate of the activations is too rough to refuse a job for it.
    return shape if whole_memory_problem(measured, shape.replicas) else measured


def on_megatron(config: RunConfig) -> RunConfig:
    """Return a job of everstep's loop as `everstep megatron` would describe it.

    Like NVIDIA's recipes, it overlaps TP communication in a dense model, and uses DeepEP if the
    experts span nodes. A guest loses both. Raises ValueError if the job file lacks the sizes.
    """
    parallel = config.parallel
    sizes = _model_sizes(config)
    deep_ep = parallel.expert > _DEEP_EP_RANKS and parallel.expert % _DEEP_EP_RANKS == 0
    deep_ep &= config.cluster.devices_per_node % _DEEP_EP_RANKS == 0
    sizes |= {"flex_dispatcher": deep_ep, "ep_overlap": deep_ep}
    sizes["tp_overlap"] = parallel.sequence_parallel and not sizes["experts"]
    megatron = MegatronConfig.model_validate(
        {
            **config.megatron.model_dump(include={"damaged_replicas", "network_gbps"}),
            "context": parallel.context,
            "replicas_together": parallel.ep_group,
            "neighbors": _DEEP_EP_RANKS if deep_ep else 0,
            "neighbors_share_host": deep_ep,
            "recovery": "restart" if deep_ep else config.megatron.recovery,
            "virtual_stages": parallel.virtual_pipeline,
            "microbatch_group": parallel.pipeline if parallel.virtual_pipeline > 1 else 0,
            "guests": {"degrees": range(1, parallel.tensor + 1), "model": sizes},
        }
    )
    script = config.script.model_copy(update={"loop": "megatron"})
    return config.model_copy(update={"script": script, "megatron": megatron})


def _model_sizes(config: RunConfig) -> dict[str, Any]:
    """Return the setting megatron.guests.model for a job of everstep's loop."""
    model = config.model
    parallel = config.parallel
    extra = dict[str, Any](config.model.megatron)
    if not ((hidden := model.hidden_size) and model.num_layers and model.num_attention_heads):
        raise ValueError("The job file does not have the sizes of its model.")
    sizes: dict[str, Any] = {ours: getattr(model, theirs) or 0 for ours, theirs in _SIZES.items()}
    sizes |= {
        "layers": model.num_layers + (extra.get("mtp_num_layers") or 0),
        "query_groups": model.query_groups,
        "head_channels": model.head_channels,
        "head_parameters": 2 * hidden * model.head_channels,
        "group_parameters": 2 * hidden * model.head_channels,
        "ffn": model.ffn_size,
        "mlp_matrices": 2 + model.gated_linear_unit,
        "sequence_parallel": parallel.sequence_parallel,
        "optimizer_instances": 1,
        "recomputed_layers": model.num_layers if model.recompute_granularity == "full" else 0,
    }
    if model.num_moe_experts:
        pattern = extra.get("moe_layer_freq", 1)
        sparse = -(-model.num_layers // pattern) if isinstance(pattern, int) else sum(pattern)
        sizes |= {
            "expert_layers": sizes["layers"] - model.num_layers + sparse,
            "expert_hidden": hidden,
            "expert_ffn": model.expert_ffn_size,
            "shared_ffn": extra.get("moe_shared_expert_intermediate_size") or 0,
            "expert_parallel": parallel.expert,
        }
    if extra.get("multi_latent_attention"):
        query, latent, key, rotary, value = (extra.get(*item) or 0 for item in _LATENT.items())
        sizes |= {
            "head_channels": (key + rotary + value) // 2,
            "head_parameters": (query or hidden) * (key + rotary) + value * hidden,
            "group_parameters": latent * (key + value),
            "latent_parameters": hidden * (query + latent + rotary),
            # DeepSeek-V3 was trained with these.
            "recomputed_modules": ("layernorm", "mla_up_proj", "moe_act"),
        }
    return sizes


def _on_everstep(config: RunConfig) -> RunConfig:
    megatron = config.megatron
    if (sizes := megatron.guests.model) is None or sizes.latent_parameters:
        raise ValueError("The job file does not have the sizes of a plain GPT.")
    model = {theirs: size for ours, theirs in _SIZES.items() if (size := getattr(sizes, ours))}
    parallel = config.parallel.model_dump(include={"tensor", "pipeline", "replicas"})
    parallel |= {"context": megatron.context, "virtual_pipeline": megatron.virtual_stages}
    parallel |= {"expert": sizes.expert_parallel * sizes.expert_tensor if sizes.experts else 1}
    batch = {
        "steps",
        "global_batch_size",
        "micro_batch_size",
        "seq_length",
        "dtype",
        "batch_tolerance",
    }
    train = config.train.model_dump(include=batch) | {
        "shard_optimizer": sizes.optimizer_instances > 0
    }
    model["gated_linear_unit"] = sizes.mlp_matrices == 3
    tree = {"cluster": config.cluster.model_dump(), "parallel": parallel, "model": model}
    return RunConfig.model_validate(tree | {"train": train})
