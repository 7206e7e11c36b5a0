"""Derives the planner's inputs (the job shape) from a job's configuration."""

from __future__ import annotations

import os
from dataclasses import fields, replace

from everstep.elastic.planning.job_shape import (
    ElementBytes,
    GuestRules,
    JobShape,
    MegatronRules,
    PlacementRules,
    ReplicaRange,
    SplitBatchBy,
    megatron_shape,
)
from everstep.elastic.planning.job_shape import cluster_devices as devices_of
from everstep.elastic.planning.megatron_model import MegatronModel
from everstep.elastic.planning.module_grids import ModuleGrid
from everstep.elastic.planning.own_loop.mirror_ring import with_best_mirror_ring
from everstep.elastic.planning.pace import paces
from everstep.elastic.protocol.data_order import merged
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK, AtomCounts, atom_elements_by_axis
from everstep.ntp.layout.expert_parallel import EpGroups
from everstep.ntp.layout.padding import Sizes
from everstep.ntp.layout.ranges import Range
from everstep.ntp.layout.stages import stage_chunks, stage_specs, stage_work
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.replica_range import why_fixed
from everstep.trainer.config.run import MOST_STEPS, RunConfig
from everstep.trainer.config.stages import largest_batch
from everstep.trainer.model.fit import validated_metadata
from everstep.trainer.model.metadata import sharded
from everstep.trainer.model.revisions import has_fixed_microbatches

USUAL_PEAK_FLOPS = 989e12
"""The peak FLOP/s of an H100 in bfloat16, used for estimates if model.peak_flops is not set."""
USUAL_UTILIZATION = 0.4
"""The fraction of its peak FLOP/s that a GPU is assumed to sustain in training."""


def job_shape(config: RunConfig) -> JobShape:
    """Return the planner's inputs: sharding units (atoms), parallel sizes, batch size and steps."""
    if config.on_megatron_loop:
        return replace(_megatron_shape(config), scaling=_replica_range(config))
    validated_metadata(config)
    model, parallel, train = sharded(config), config.parallel, config.train
    stages = [
        stage_chunks(model.layers, parallel.pipeline, stage, parallel.virtual_pipeline)
        for stage in range(parallel.pipeline)
    ]
    ramp_steps = sum(part.steps for part in train.batch_ramp)
    specs = [stage_specs(model, chunks, parallel.sequence_parallel) for chunks in stages]
    frozen = [tuple(spec for spec in of_stage if spec.is_frozen) for of_stage in specs]
    shape = JobShape(
        start_seconds=config.cluster.start_timeout_seconds,
        return_seconds=config.cluster.return_timeout_seconds,
        counts=model.counts,
        sizes=tuple(map(atom_elements_by_axis, specs)),
        frozen=tuple(map(atom_elements_by_axis, frozen)) if any(frozen) else (),
        works=tuple(stage_work(model, chunks, train.seq_length) for chunks in stages),
        scaling=_replica_range(config),
        batch_tolerance=train.batch_tolerance,
        fixed_microbatches=has_fixed_microbatches(config),
        ramp=(ramp_steps, samples_before(train, ramp_steps)),
        tensor=config.parallel.tensor,
        stages=parallel.pipeline,
        chunks=parallel.virtual_pipeline,
        replicas=config.parallel.replicas,
        global_batch_size=largest_batch(train),
        micro_batch_size=config.train.micro_batch_size,
        steps=config.train.steps,
        max_skipped_updates=config.train.max_skipped_updates,
        split_batch_by=SplitBatchBy(config.train.split_batch_by),
        each_replica_reads=config.checkpoint.read == "each",
        optimizer_copies=config.train.optimizer_copies,
        left_out=merged(Range(step, step + 1) for step in config.data.leave_out),
        rules=PlacementRules(
            tensor_across_nodes=config.cluster.tensor_across_nodes,
            least_gain=config.cluster.least_gain,
            device_memory_bytes=config.cluster.device_memory_bytes,
            element_bytes=element_bytes(config).resident,
            guest_bytes=element_bytes(config).guest,
            part_bytes=element_bytes(config).moved,
            expert_bytes=element_bytes(config).expert,
            frozen_bytes=element_bytes(config).frozen,
            packs_ep_groups=config.cluster.placement == "packed",
        ),
    )
    return _with_ep_groups(shape, config) if parallel.ep_group > 1 else shape


def _replica_range(config: RunConfig) -> ReplicaRange:
    parallel, spares = config.parallel, config.cluster.spare_devices
    sizes = parallel.replicas, parallel.min_replicas, parallel.most_replicas
    return ReplicaRange(*sizes, spares, why_fixed(config))


def _megatron_shape(config: RunConfig) -> JobShape:
    """Return the planner's inputs for a job on Megatron's loop, as if it started at step 0."""
    cluster, parallel, train, megatron = (
        config.cluster,
        config.parallel,
        config.train,
        config.megatron,
    )
    together = megatron.replicas_together
    fewest, why = -(-parallel.min_replicas // together) * together, ""
    if megatron.why_not_fewer:
        fewest, why = parallel.replicas, megatron.why_not_fewer
    elif parallel.min_replicas > together:
        why = f"parallel.min_replicas is {parallel.min_replicas}"
    elif together > 1:
        why = f"its context-parallel, expert-parallel and optimizer groups span {together} replicas"
    why_no_guests = _why_no_guests(config)
    shape = megatron_shape(
        tensor=parallel.tensor,
        stages=parallel.pipeline,
        replicas=parallel.replicas,
        global_batch_size=train.global_batch_size,
        micro_batch_size=train.micro_batch_size,
        steps=train.steps,
        rules=PlacementRules(
            tensor_across_nodes=cluster.tensor_across_nodes,
            least_gain=cluster.least_gain,
            device_memory_bytes=cluster.device_memory_bytes,
        ),
        megatron=MegatronRules(
            replicas_together=together,
            fewest_replicas=fewest,
            why_not_fewer=why,
            adjacent_replicas=megatron.adjacent_replicas,
            context=megatron.context,
            microbatch_group=megatron.microbatch_group,
            guests=None if why_no_guests else _guest_rules(config),
            why_no_guests=why_no_guests,
            model=_megatron_model(config),
            modules=module_grids(config),
            shares_save=_shares_save(config),
        ),
        start_seconds=cluster.start_timeout_seconds,
        return_seconds=cluster.return_timeout_seconds,
    )
    ramp_steps = sum(part.steps for part in train.batch_ramp)
    ramp = (ramp_steps, samples_before(train, ramp_steps))
    # Megatron decides what skipped updates mean: with float16, a run begins with many.
    return replace(shape, ramp=ramp, chunks=megatron.virtual_stages, max_skipped_updates=MOST_STEPS)


def module_grids(config: RunConfig) -> tuple[ModuleGrid, ...]:
    """Return the parallel layouts of the MIMO modules that run on their own GPUs."""
    return tuple(ModuleGrid(**module.model_dump()) for module in config.megatron.modules)


def _shares_save(config: RunConfig) -> bool:
    """Return whether the run starts from --save, but not at the latest iteration there."""
    load, save = config.megatron.load, config.checkpoint.location
    is_same = load.folder is not None and os.path.realpath(load.folder) == os.path.realpath(save)
    return is_same and (load.finetune or bool(load.step) or load.iteration is not None)


def _why_no_guests(config: RunConfig) -> str:
    megatron = config.megatron
    if megatron.damaged_replicas == "drop":
        return "megatron.damaged_replicas is drop"
    if why := megatron.guests.why_not or megatron.why_not_fewer:
        return why
    return "" if megatron.guests.degrees else "the job file has no megatron.guests.degrees"


def _guest_rules(config: RunConfig) -> GuestRules:
    guests = config.megatron.guests
    return GuestRules(
        degrees=tuple(degree for degree in guests.degrees if degree <= config.parallel.tensor),
        why_no_other_degrees=guests.why_no_other_degrees or "",
        always=config.megatron.damaged_replicas == "guest",
    )


def _megatron_model(config: RunConfig) -> MegatronModel | None:
    if (model := config.megatron.guests.model) is None:
        return None
    train, given = config.train, model.model_dump()
    sizes = Sizes(
        tensor=config.parallel.tensor,
        sequence=train.seq_length if given.pop("sequence_parallel") else 0,
        **{field.name: given.pop(field.name) for field in fields(Sizes) if field.name in given},
    )
    return MegatronModel(
        sizes=sizes,
        sequence=train.seq_length,
        weight_bytes=4 if train.dtype == "float32" else 2,
        flops=USUAL_UTILIZATION * (config.model.peak_flops or USUAL_PEAK_FLOPS),
        network_bytes=config.megatron.network_gbps * 1e9 / 8,
        **given,
    )


def _with_ep_groups(shape: JobShape, config: RunConfig) -> JobShape:
    parallel, atoms = config.parallel, {axis: shape.counts.of(axis) for axis in shape.counts.axes}
    axis = EXPERT_BLOCK if EXPERT_BLOCK in atoms else EXPERT
    owned = atoms.pop(axis) if parallel.shares_experts else 0
    shape = replace(shape, counts=AtomCounts.by_axis(atoms))
    _, *by_degree = paces(shape)
    speeds = (0, *(max(1, round(1000 * by_degree[-1] / pace)) for pace in by_degree))
    dense = tuple(stage for stage, sizes in enumerate(shape.sizes) if not sizes.of(axis))
    ep_groups = EpGroups(
        parallel.most_replicas,
        parallel.ep_group,
        parallel.context,
        axis,
        owned,
        _mirrors(config),
        speeds,
        dense,
    )
    return with_best_mirror_ring(replace(shape, ep_groups=ep_groups), cluster_devices(config))


def _mirrors(config: RunConfig) -> int:
    """Return the number of mirrors (backup copies) of each expert."""
    parallel = config.parallel
    is_alone = parallel.shares_experts and parallel.ep_group == parallel.replicas
    return min(config.train.optimizer_mirrors, parallel.expert - 1) if is_alone else 0


def cluster_devices(config: RunConfig) -> tuple[DeviceId, ...]:
    """Return all GPUs of the cluster in order. GPUs beyond the layout's needs are spares."""
    return devices_of(config.cluster.nodes, config.cluster.devices_per_node)


def element_bytes(config: RunConfig) -> ElementBytes:
    """Return the bytes of GPU memory that one parameter needs, including its optimizer state.

    A TP rank keeps the gradient, the master weight and Adam's two moments, all in float32 (float64
    in a float64 job). Half precision or the distributed optimizer adds a copy of the weight for
    computing. With expert parallelism, experts do not use the distributed optimizer, and their
    backup copies on other ranks need no weight for computing. A frozen parameter has neither a
    gradient nor moments.
    """
    word = 8 if config.train.dtype == "float64" else 4
    copy = 2 if config.train.dtype in ("bfloat16", "float16") else 0
    holders = 1 + _mirrors(config)
    return ElementBytes(
        parameter=word,
        optimizer=2 * word,
        resident=4 * word + copy,
        guest=word + (copy or word),
        expert=4 * word * holders + copy,
        frozen=ElementBytes(word, 0, word + copy, copy or word, word * holders + copy),
    )
