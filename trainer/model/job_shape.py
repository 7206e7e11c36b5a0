"""Configuration -> the inputs of a plan, or of a forecast of one."""

from __future__ import annotations

from everstep.elastic.planning.forecast import ElementBytes
from everstep.elastic.planning.job_shape import JobShape, PlacementRules, SplitBatchBy
from everstep.elastic.planning.job_shape import cluster_devices as devices_of
from everstep.elastic.protocol.data_order import merged
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import atom_elements_by_axis
from everstep.ntp.layout.ranges import Range
from everstep.ntp.layout.stages import stage_chunks, stage_specs, stage_work
from everstep.trainer.config.ramp import samples_before
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.described import described, sharded
from everstep.trainer.model.fit import fitting


def job_shape(config: RunConfig) -> JobShape:
    """The job's model in atoms, its grid, its batch and its length."""
    fitting(config)
    model, parallel, train = sharded(config), config.parallel, config.train
    stages = [
        stage_chunks(model.layers, parallel.pipeline, stage, parallel.virtual_pipeline)
        for stage in range(parallel.pipeline)
    ]
    ramp_steps = sum(part.steps for part in train.batch_ramp)
    return JobShape(
        start_seconds=config.cluster.start_timeout_seconds,
        return_seconds=config.cluster.return_timeout_seconds,
        counts=model.counts,
        sizes=tuple(
            atom_elements_by_axis(stage_specs(model, chunks, parallel.sequence_parallel))
            for chunks in stages
        ),
        works=tuple(stage_work(model, chunks, train.seq_length) for chunks in stages),
        batch_tolerance=train.batch_tolerance,
        ramp=(ramp_steps, samples_before(train, ramp_steps)),
        tensor=config.parallel.tensor,
        stages=parallel.pipeline,
        chunks=parallel.virtual_pipeline,
        replicas=config.parallel.replicas,
        global_batch_size=config.train.global_batch_size,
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
            part_bytes=element_bytes(config).part,
        ),
    )


def cluster_devices(config: RunConfig) -> tuple[DeviceId, ...]:
    """All devices, in order; those beyond the grid are spares."""
    return devices_of(config.cluster.nodes, config.cluster.devices_per_node)


def flops_per_token(config: RunConfig) -> float:
    """Floating-point operations of forward and backward for one token: 6 for each parameter that it
    is multiplied with, and those of attention (Chowdhery et al. 2022, PaLM, appendix B)."""
    model = described(config)
    return 6.0 * model.multiplied + 12.0 * model.attention_channels * config.train.seq_length


def element_bytes(config: RunConfig) -> ElementBytes:
    """Bytes of one element: float64 jobs keep all in float64, others in float32.

    A slot keeps the master parameter, Adam's two moments, the gradient, with weight decay a byte
    that says whether it applies; a model in half precision computes with a copy. Where the
    optimizer's state is held in parts, the model always does, and keeps the gradient; the rest is
    that of the parts.
    """
    train = config.train
    word = 8 if train.dtype == "float64" else 4
    copy = 2 if train.dtype in ("bfloat16", "float16") else 0
    decays = 1 if train.weight_decay else 0
    if train.shard_optimizer:
        return ElementBytes(
            parameter=word,
            optimizer=2 * word,
            resident=(copy or word) + word,
            part=3 * word + decays,
        )
    resident = 4 * word + decays + copy
    return ElementBytes(parameter=word, optimizer=2 * word, resident=resident)
