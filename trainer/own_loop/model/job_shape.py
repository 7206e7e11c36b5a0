"""Derives the planner's inputs (the job shape) from a job's configuration and its model."""

from __future__ import annotations

from dataclasses import replace

from everstep.elastic.planning.job_shape import (
    ElementBytes,
    JobShape,
    PlacementRules,
    SplitBatchBy,
)
from everstep.elastic.planning.pace import paces
from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK, AtomCounts, atom_elements_by_axis
from everstep.ntp.layout.expert_parallel import EpGroups
from everstep.ntp.layout.stages import stage_chunks, stage_specs, stage_work
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.stages import largest_batch
from everstep.trainer.model.job_shape import cluster_devices, left_out, replica_range
from everstep.trainer.own_loop.model.fit import validated_metadata
from everstep.trainer.own_loop.model.metadata import sharded
from everstep.trainer.own_loop.model.revisions import has_fixed_microbatches
from everstep.trainer.own_loop.planning.mirror_ring import with_best_mirror_ring


def shape_from_model(config: RunConfig) -> JobShape:
    """Return the shape of a job from its measured model. Raises ModelRefused."""
    validated_metadata(config)
    model = sharded(config)
    parallel = config.parallel
    train = config.train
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
        scaling=replica_range(config),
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
        left_out=left_out(config),
        rules=PlacementRules(
            tensor_across_nodes=config.cluster.tensor_across_nodes is not False,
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


def _with_ep_groups(shape: JobShape, config: RunConfig) -> JobShape:
    parallel = config.parallel
    atoms = {axis: shape.counts.of(axis) for axis in shape.counts.axes}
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
