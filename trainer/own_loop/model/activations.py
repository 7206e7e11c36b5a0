"""Estimates the activation memory of one GPU on everstep's loop. Pure.

The estimate follows Korthikanti et al. 2022, "Reducing activation recomputation in large
transformer models", section 4, with the widths in the model metadata. For each token, a layer keeps
the inputs of its two norms and two blocks, which only sequence parallelism shards. It also keeps
the outputs of its column-parallel matrices and the inputs of its row-parallel ones. Attention is
fused and keeps no scores, so selective recomputation saves nothing here. Tokens are assumed to be
spread evenly over the experts. Dropout masks, workspaces and fragmentation are not counted.
"""

from __future__ import annotations

from math import prod

from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK, KV_GROUP, QUERY_HEAD, VOCAB_ROW
from everstep.ntp.layout.model_metadata import EMBEDDING, ModelMetadata
from everstep.ntp.layout.stages import stage_chunks, stage_specs
from everstep.ntp.uneven.layout.micro_batches import in_flight, micro_batch_sizes
from everstep.trainer.config.run import RunConfig


def activation_bytes(
    config: RunConfig, model: ModelMetadata, pipeline_stage: int, degree: int, samples: int
) -> int:
    """Estimate the peak activation memory per GPU in a pipeline stage, for the largest TP shard.

    `degree` is the replica's TP size, and `samples` is its local batch size. `model` must come from
    `trainer.own_loop.model.metadata.sharded`.
    """
    parallel, train = config.parallel, config.train
    grid = parallel.pipeline, parallel.virtual_pipeline
    if not (sizes := micro_batch_sizes(samples, train.micro_batch_size, *grid)):
        return 0
    chunks = stage_chunks(model.layers, grid[0], pipeline_stage, grid[1])
    layers = sum(chunk.layers for chunk in chunks)
    hidden = next(tensor.shape[-1] for tensor in model.tensors if tensor.name == EMBEDDING)
    stream = hidden / (degree if parallel.sequence_parallel else 1)

    # An unfused gated MLP also keeps its activated gates, as wide as its second matrix's input.
    gates = config.model.gated_linear_unit and not config.model.megatron.get(
        "bias_activation_fusion"
    )
    kept, logits = 4 * stream * layers, 0
    for spec in stage_specs(model, chunks, sequence_parallel=False):
        if spec.axis is None or not spec.parameter.rstrip("12").endswith("weight"):
            continue
        atoms = spec.shape[spec.atom_dim]
        own = -(-atoms // degree)
        copies = 1 + (gates and spec.name.endswith(("linear_fc2.weight", "weight2")))
        if spec.axis == VOCAB_ROW:
            logits = own * spec.atom_elements // hidden * chunks[-1].has_output
        elif spec.axis in (EXPERT, EXPERT_BLOCK):
            # Each of the two matrices also keeps a copy of the token's row for each expert.
            width = copies * prod(spec.shape) / hidden / spec.saved.shape[spec.atom_dim] + hidden
            kept += model.active_experts * width / degree
        else:
            # A matrix of latent attention reads the latent, and not the residual stream.
            width = spec.atom_elements / (hidden if spec.shape[0] == hidden else spec.shape[-1])
            kept += copies * own * width
            if spec.axis in (KV_GROUP, QUERY_HEAD) and parallel.context > 1:
                # Attention keeps the keys and values of the whole sequence. Their width is the
                # width of the attention inputs minus the width of the output.
                keys = -width if "linear_proj" in spec.name else width
                kept += own * keys * (parallel.context - 1)

    earlier = pipeline_stage if grid[1] == 1 else 2 * pipeline_stage / grid[1]
    at_once = min(len(sizes), max(1, in_flight(max(len(sizes), grid[0]), *grid) - earlier))
    kept = (
        at_once * layers * stream + kept / layers
        if config.model.recompute_granularity == "full"
        else at_once * kept
    )
    size = {"float64": 8, "float32": 4}.get(train.dtype, 2)
    # The cross-entropy keeps two full-precision tensors, plus the logits in half precision.
    per_token = kept * size + logits * (2 * size if size > 2 else 10)
    return round(per_token * sizes[0] * train.seq_length / parallel.context)
