"""Derives the planner's inputs (the job shape) from a job's configuration."""

from __future__ import annotations

from dataclasses import fields
from math import gcd

from everstep.elastic.planning.shape.job_shape import (
    GuestRules,
    JobShape,
    PlacementRules,
    ReplicaRange,
    ScriptRules,
)
from everstep.elastic.planning.shape.job_shape import cluster_devices as devices_of
from everstep.elastic.planning.shape.model_sizes import ModelSizes
from everstep.elastic.planning.shape.module_grids import ModuleGrid
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range, merged
from everstep.ntp.padded.padding import Sizes
from everstep.trainer.config.checkpoint_flags import SAVE, load_flags
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.config.replica_range import why_fixed
from everstep.trainer.config.run import RunConfig
from everstep.trainer.script.plain_load import why_no_restart

USUAL_PEAK_FLOPS = 989e12
"""The peak FLOP/s of an H100 in bfloat16, used for estimates if model.peak_flops is not set."""
USUAL_UTILIZATION = 0.4
"""The fraction of its peak FLOP/s that a GPU is assumed to sustain in training."""


def job_shape(config: RunConfig) -> JobShape:
    """Return the planner's inputs, as if the job started at step 0."""
    cluster = config.cluster
    parallel = config.parallel
    train = config.train
    megatron = config.megatron
    together = megatron.replicas_together
    fewest = -(-parallel.min_replicas // together) * together
    why = ""
    if megatron.why_not.fewer_replicas:
        fewest = parallel.replicas
        why = megatron.why_not.fewer_replicas
    elif parallel.min_replicas > together:
        why = f"parallel.min_replicas is {parallel.min_replicas}"
    elif together > 1:
        why = f"its context-parallel, expert-parallel and optimizer groups span {together} replicas"
    why_no_guests = _why_no_guests(config)
    neighbors, share_host = _neighbors(config)
    return JobShape(
        tensor=parallel.tensor,
        stages=parallel.pipeline,
        replicas=parallel.replicas,
        global_batch_size=train.global_batch_size,
        micro_batch_size=train.micro_batch_size,
        steps=train.steps,
        rules=PlacementRules(
            tensor_across_nodes=bool(cluster.tensor_across_nodes),
            least_gain=cluster.least_gain,
            device_memory_bytes=cluster.device_memory_bytes,
        ),
        megatron=ScriptRules(
            replicas_together=together,
            fewest_replicas=fewest,
            why_not_fewer=why,
            adjacent_replicas=megatron.adjacent_replicas,
            neighbors=neighbors,
            neighbors_share_host=share_host,
            why_exact_batch=megatron.why_not.batch_tolerance or "",
            why_no_recomputation=megatron.why_not.recomputation or "",
            cuda_graphs=megatron.cuda_graphs,
            context=megatron.context,
            microbatch_group=megatron.microbatch_group,
            guests=None if why_no_guests else _guest_rules(config),
            why_no_guests=why_no_guests,
            model=_megatron_model(config),
            modules=module_grids(config),
            shares_save=_shares_save(config),
            why_new_processes=megatron.why_new_processes,
            may_train_on=megatron.warm_up != "imports" and not is_deterministic(config),
            why_no_plain_resume=_why_no_plain_resume(config),
            loads_base_model=_loads_base_model(config),
            error_with_hooks=megatron.error_with_hooks or "",
            only_restarts=bool(megatron.why_no_hooks),
            why_no_restart=why_no_restart(config),
        ),
        start_seconds=cluster.start_timeout_seconds,
        return_seconds=cluster.return_timeout_seconds,
        chunks=megatron.virtual_stages,
        batch_tolerance=train.batch_tolerance,
        scaling=replica_range(config),
        left_out=left_out(config),
    )


def is_deterministic(config: RunConfig) -> bool:
    """Return whether the job would rather wait than change its last bits."""
    # A job file may have gained the flag after its derived settings were written.
    return config.megatron.deterministic or "--deterministic-mode" in config.script.arguments


def left_out(config: RunConfig) -> tuple[Range, ...]:
    """Return the global batches that the job's settings skip."""
    return merged(Range(step, step + 1) for step in config.data.leave_out)


def replica_range(config: RunConfig) -> ReplicaRange:
    """Return the numbers of replicas that the job may have."""
    parallel = config.parallel
    spares = config.cluster.spare_devices
    sizes = parallel.replicas, parallel.min_replicas, parallel.most_replicas
    return ReplicaRange(*sizes, spares, why_fixed(config))


def cluster_devices(config: RunConfig) -> tuple[DeviceId, ...]:
    """Return all GPUs of the cluster in order. GPUs beyond the layout's needs are spares."""
    return devices_of(config.cluster.nodes, config.cluster.devices_per_node)


def module_grids(config: RunConfig) -> tuple[ModuleGrid, ...]:
    """Return the parallel layouts of the MIMO modules that run on their own GPUs."""
    return tuple(ModuleGrid(**module.model_dump()) for module in config.megatron.modules)


def _neighbors(config: RunConfig) -> tuple[int, bool]:
    """Return how many consecutive ranks must share an NVLink domain, and whether even a host."""
    cluster = config.cluster
    megatron = config.megatron
    if megatron.why_no_hooks and not (megatron.neighbors or cluster.tensor_across_nodes):
        # The command's groups are unknown, but the size of any that fits a node divides this.
        ranks = gcd(cluster.devices_per_node, config.parallel.devices)
        return (ranks, True) if ranks > 1 else (0, False)
    # On smaller hosts, only a build of DeepEP for multi-node NVLink can run at all.
    fits_host = megatron.neighbors <= cluster.devices_per_node
    return megatron.neighbors, megatron.neighbors_share_host and fits_host


def _why_no_plain_resume(config: RunConfig) -> str:
    if not config.checkpoint.is_on:
        return "the command has no --save"
    flags = load_flags(config.megatron.load, config.checkpoint.location, config.script.arguments)
    if flags.get("--load") != SAVE:
        return "the command's --load is not its --save"
    # Megatron ignores a pretrained checkpoint once --load has one.
    spent = [name for name in flags if name not in ("--load", "--pretrained-checkpoint")]
    return f"the command would apply {' and '.join(spent)} again" if spent else ""


def _loads_base_model(config: RunConfig) -> bool:
    load = config.megatron.load
    is_elsewhere = load.folder and not is_same_folder(load.folder, config.checkpoint.location)
    return config.checkpoint.is_on and bool(is_elsewhere or load.pretrained)


def _shares_save(config: RunConfig) -> bool:
    """Return whether the run starts from --save, but not at the latest iteration there."""
    load = config.megatron.load
    save = config.checkpoint.location
    is_same = is_same_folder(load.folder, save)
    return is_same and (load.finetune or bool(load.step) or load.iteration is not None)


def _why_no_guests(config: RunConfig) -> str:
    megatron = config.megatron
    if megatron.damaged_replicas == "drop":
        return "megatron.damaged_replicas is drop"
    if why := megatron.why_not.guests or megatron.why_not.fewer_replicas:
        return why
    is_wanted = megatron.damaged_replicas == "guest" or megatron.is_trusted
    if (flag := megatron.guests.random_flag) and not is_wanted:
        return (
            f"{flag} draws other random numbers in a guest, so no check could show that it trains "
            "correctly; set megatron.damaged_replicas to guest"
        )
    return "" if megatron.guests.degrees else "the job file has no megatron.guests.degrees"


def _guest_rules(config: RunConfig) -> GuestRules:
    guests = config.megatron.guests
    why_not = config.megatron.why_not
    return GuestRules(
        degrees=tuple(degree for degree in guests.degrees if degree <= config.parallel.tensor),
        why_no_other_degrees=why_not.other_degrees or "",
        why_same_stages=why_not.fewer_stages or "",
        always=config.megatron.damaged_replicas == "guest",
    )


def _megatron_model(config: RunConfig) -> ModelSizes | None:
    if (model := config.megatron.guests.model) is None:
        return None
    train = config.train
    given = model.model_dump()
    sizes = Sizes(
        tensor=config.parallel.tensor,
        sequence=train.seq_length if given.pop("sequence_parallel") else 0,
        context=config.megatron.context,
        **{field.name: given.pop(field.name) for field in fields(Sizes) if field.name in given},
    )
    return ModelSizes(
        sizes=sizes,
        sequence=train.seq_length,
        weight_bytes=4 if train.dtype == "float32" else 2,
        node_gpus=config.cluster.devices_per_node,
        flops=USUAL_UTILIZATION * (config.model.peak_flops or USUAL_PEAK_FLOPS),
        network_bytes=config.megatron.network_gbps * 1e9 / 8,
        **given,
    )
