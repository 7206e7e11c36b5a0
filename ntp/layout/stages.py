"""Assigns the layers of a model to pipeline stages. Pure.

A stage holds one or more *chunks* (Megatron's virtual stages, for the interleaved schedule). The
layers are split as evenly as possible into stages x chunks ranges, with the longer ranges first.
These are assigned round-robin: chunk c of stage s is range c * stages + s. The first range has the
embedding, and the last has the final norm and the output layer. If the embedding and the output
layer are tied, both stages hold the weight under the same name.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from everstep.ntp.layout.atoms import (
    EXPERT,
    EXPERT_BLOCK,
    KV_GROUP,
    QUERY_HEAD,
    AtomSizes,
    Axis,
    TensorSpec,
    Update,
    summed,
)
from everstep.ntp.layout.model_metadata import EMBEDDING, OUTPUT, ModelMetadata

# Transformer Engine fuses a norm with the following linear layer, which then owns its weights.
FUSED_NORMS = {
    ".self_attention.linear_qkv.layer_norm_": ".input_layernorm.",
    ".mlp.linear_fc1.layer_norm_": ".pre_mlp_layernorm.",
    ".linear_q_up_proj.layer_norm_": ".q_layernorm.",
    ".linear_kv_up_proj.layer_norm_": ".kv_layernorm.",
}


@dataclass(frozen=True, slots=True)
class Chunk:
    """A model chunk: consecutive layers, and possibly the embedding or the output layer."""

    first_layer: int
    layers: int
    has_embedding: bool
    has_output: bool

    def holds(self, spec: TensorSpec, tied: bool) -> bool:
        """Return whether the chunk uses a tensor."""
        if spec.name == EMBEDDING:
            return self.has_embedding or (tied and self.has_output)
        layer = _layer_of(spec.name)
        if layer is None:
            return self.has_embedding if spec.name.startswith("embedding.") else self.has_output
        return self.first_layer <= layer < self.first_layer + self.layers

    def global_name(self, name: str, tied: bool) -> str:
        """Return the global name of a parameter of this chunk, whose layers count from 0."""
        if name.endswith(EMBEDDING) or (tied and name == OUTPUT):
            return EMBEDDING
        if (layer := _layer_of(name)) is not None:
            name = name.replace(f".{layer}.", f".{layer + self.first_layer}.", 1)
        for fused, unfused in FUSED_NORMS.items():
            name = name.replace(fused, unfused)
        return name.replace("further.layers.", "mtp.layers.")


def stage_chunks(layers: int, stages: int, stage: int, chunks: int) -> tuple[Chunk, ...]:
    """Return the chunks of one pipeline stage, in forward order.

    Raises ValueError if there are fewer layers than chunks in all stages together.
    """
    runs = stages * chunks
    if layers < runs:
        raise ValueError(
            f"{layers} layers cannot fill {stages} stages x {chunks} chunks = {runs} chunks. Use "
            f"at most {layers} chunks in total."
        )
    share, longer = divmod(layers, runs)
    starts = [run * share + min(run, longer) for run in range(runs + 1)]
    return tuple(
        Chunk(starts[run], starts[run + 1] - starts[run], run == 0, run == runs - 1)
        for run in range(stage, runs, stages)
    )


def stage_specs(
    model: ModelMetadata, chunks: tuple[Chunk, ...], sequence_parallel: bool
) -> tuple[TensorSpec, ...]:
    """Return the tensors of a stage in model order. A tied weight appears only once.

    With `sequence_parallel`, a TP rank sees only its part of the sequence after the embeddings, so
    its gradients of all later replicated tensors are partial.
    """
    return tuple(
        replace(spec, partial_gradient=True)
        if sequence_parallel
        and (spec.axis, spec.update) == (None, Update.GRADIENT)
        and not spec.name.startswith("embedding.")
        else spec
        for spec in model.tensors
        if any(chunk.holds(spec, model.shares_embedding) for chunk in chunks)
    )


def stage_work(model: ModelMetadata, chunks: tuple[Chunk, ...], length: int) -> AtomSizes:
    """Estimate a pipeline stage's compute cost for one sharding unit of each axis.

    The cost is in multiplications per token, for sequences of `length` tokens. Embedding lookups
    are free, and tokens are assumed to be spread evenly over the experts. Causal attention sees
    half of the sequence, and uses each channel once for the scores and once for the weighted sum.
    """
    counts = model.counts
    has_output = any(chunk.has_output for chunk in chunks)
    heads = KV_GROUP if counts.kv_groups else QUERY_HEAD
    of_heads = counts.of(heads) * sum(t.atom_elements for t in model.tensors if t.axis == heads)
    multiplies_embedding = has_output and all(t.name != OUTPUT for t in model.tensors)
    works: list[tuple[Axis | None, int]] = []
    for spec in stage_specs(model, chunks, sequence_parallel=False):
        work = spec.atom_elements
        if spec.name.startswith("embedding."):
            if not (spec.name == EMBEDDING and multiplies_embedding):
                work = 0
        elif spec.axis is None:
            if len(spec.shape) <= 1:
                work = 0
        elif spec.axis in (EXPERT, EXPERT_BLOCK):
            work = work * model.active_experts // spec.saved.shape[spec.atom_dim]
        elif spec.axis == heads:
            # The work on scores is attributed to the layers in proportion to attention weights.
            work += work * length * model.attention_channels // of_heads
        works.append((spec.axis, work))
    return summed(works)


def copied_names(model: ModelMetadata, chunks: tuple[Chunk, ...]) -> frozenset[str]:
    """Return the names of a stage's tensors that an earlier stage also holds (tied weights)."""
    first = any(chunk.has_embedding for chunk in chunks)
    last = any(chunk.has_output for chunk in chunks)
    return frozenset({EMBEDDING}) if model.shares_embedding and last and not first else frozenset()


def _layer_of(name: str) -> int | None:
    prefix = "decoder.layers."
    return int(name[len(prefix) :].partition(".")[0]) if name.startswith(prefix) else None
