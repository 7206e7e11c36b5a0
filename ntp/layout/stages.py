"""Layers -> pipeline stages: which consecutive part of the model each stage computes.

A stage holds one or more *chunks* (Megatron's virtual stages, for the interleaved schedule). The
layers are cut into stages x chunks runs, as even as whole layers allow, the longer ones first, and
dealt to the stages in turn: chunk c of stage s is run c * stages + s. The first run has the
embedding, the last one the final norm and the output layer. Where these share their weight, both
hold it, and the copy in the last stage is a tensor of the same name.

Pure.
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

# Transformer Engine fuses a norm with the linear layer behind it, which then owns its weights.
FUSED_NORMS = {
    ".self_attention.linear_qkv.layer_norm_": ".input_layernorm.",
    ".mlp.linear_fc1.layer_norm_": ".pre_mlp_layernorm.",
    ".linear_q_up_proj.layer_norm_": ".q_layernorm.",
    ".linear_kv_up_proj.layer_norm_": ".kv_layernorm.",
}


@dataclass(frozen=True, slots=True)
class Chunk:
    """Layers `first_layer` .. `first_layer + layers - 1`, and what comes before and after them."""

    first_layer: int
    layers: int
    has_embedding: bool
    has_output: bool

    def holds(self, spec: TensorSpec, tied: bool) -> bool:
        """Whether the chunk computes with the tensor."""
        if spec.name == EMBEDDING:
            return self.has_embedding or (tied and self.has_output)
        layer = _layer_of(spec.name)
        if layer is None:
            return self.has_embedding if spec.name.startswith("embedding.") else self.has_output
        return self.first_layer <= layer < self.first_layer + self.layers

    def global_name(self, name: str, tied: bool) -> str:
        """What the whole model calls a parameter of this chunk, whose layers count from 0."""
        if name.endswith(EMBEDDING) or (tied and name == OUTPUT):
            return EMBEDDING
        if (layer := _layer_of(name)) is not None:
            name = name.replace(f".{layer}.", f".{layer + self.first_layer}.", 1)
        for fused, apart in FUSED_NORMS.items():
            name = name.replace(fused, apart)
        return name.replace("further.layers.", "mtp.layers.")


def stage_chunks(layers: int, stages: int, stage: int, chunks: int) -> tuple[Chunk, ...]:
    """The chunks of one stage, in the order in which data passes them.

    Raises ValueError if there are fewer layers than chunks of all stages.
    """
    runs = stages * chunks
    if layers < runs:
        raise ValueError(
            f"{layers} layers cannot fill {stages} stages x {chunks} chunks = {runs}; use at most "
            f"{layers}"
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
    """The tensors of a stage, in the model's order; a tied weight once, even with both uses.

    With `sequence_parallel` a slot sees only its part of the sequence behind the embeddings, so its
    gradients of all replicated tensors there are partial.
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
    """The multiplications of a stage for a token of a sequence of `length`, by atom.

    Looking an embedding up is none. Experts get equal shares of the tokens. Causal attention sees
    half of the sequence, with each channel once for the scores and once for their sums.
    """
    counts, has_output = model.counts, any(chunk.has_output for chunk in chunks)
    heads = KV_GROUP if counts.kv_groups else QUERY_HEAD
    of_heads = counts.of(heads) * sum(t.atom_elements for t in model.tensors if t.axis == heads)
    multiplies_embedding = has_output and all(t.name != OUTPUT for t in model.tensors)
    works: list[tuple[Axis | None, int]] = []
    for spec in stage_specs(model, chunks, sequence_parallel=False):
        work = spec.atom_elements
        if spec.name.startswith("embedding."):
            work *= spec.name == EMBEDDING and multiplies_embedding
        elif spec.axis is None:
            work *= len(spec.shape) > 1
        elif spec.axis in (EXPERT, EXPERT_BLOCK):
            work = work * model.active_experts // spec.saved.shape[spec.atom_dim]
        elif spec.axis == heads:
            # The scores are spread over the layers as the weights of attention are.
            work += work * length * model.attention_channels // of_heads
        works.append((spec.axis, work))
    return summed(works)


def copied_names(model: ModelMetadata, chunks: tuple[Chunk, ...]) -> frozenset[str]:
    """Tensors of a stage that an earlier stage holds too: a tied weight behind the first stage."""
    first = any(chunk.has_embedding for chunk in chunks)
    last = any(chunk.has_output for chunk in chunks)
    return frozenset({EMBEDDING}) if model.shares_embedding and last and not first else frozenset()


def _layer_of(name: str) -> int | None:
    prefix = "decoder.layers."
    return int(name[len(prefix) :].partition(".")[0]) if name.startswith(prefix) else None
