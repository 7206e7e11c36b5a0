"""Validates a job's settings against the metadata of its model."""

from __future__ import annotations

import json
from collections.abc import Iterator
from math import gcd, inf

from everstep.ntp.layout.atoms import EXPERT, Update
from everstep.ntp.layout.model_metadata import ModelMetadata, ModelRefused, is_named
from everstep.trainer.config.hf import too_long
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.stages import stages_of
from everstep.trainer.config.train import USUALLY_UNDECAYED
from everstep.trainer.config.versions import is_older
from everstep.trainer.own_loop.data.samples import has_conversations
from everstep.trainer.own_loop.model.metadata import expert_blocks, model_metadata
from everstep.trainer.own_loop.planning.senders import atom_name


def validated_metadata(config: RunConfig, *, checked: bool = False) -> ModelMetadata:
    """Return the metadata of a job's model, after validating the job's settings against it.

    Raises ModelRefused with one line for each problem. `checked` is as in `model_metadata`.
    """
    model = model_metadata(config, checked=checked)
    if problems := list(validation_errors(config, model)):
        raise ModelRefused("\n".join(problems))
    return model


def validation_errors(config: RunConfig, model: ModelMetadata) -> Iterator[str]:
    """Yield a message, with its remedy, for each setting that does not fit the model."""
    parallel, shapes = config.parallel, {spec.name: spec.shape for spec in model.tensors}
    if parallel.split_kv_groups and model.pieces == 1:
        yield (
            "parallel.split_kv_groups: This model's KV groups cannot be split. Splitting needs "
            "standard attention in which a group's numbers of heads and of weight rows have a "
            "common divisor. Set it to false."
        )
    yield from _ep_group_errors(config, model)
    finest = model.by_heads()
    is_cut = parallel.shares_experts or parallel.expert_atoms
    for axis, fields in finest.fields.items():
        if axis == EXPERT and is_cut:
            continue
        if (atoms := finest.counts.of(axis)) < parallel.tensor:
            yield (
                f"parallel.tensor: The TP degree is {parallel.tensor}, but the model has {atoms} "
                f"{atom_name(axis)}s ({', '.join(fields)}), which cannot be split. Set it to "
                f"{atoms} or less."
            )
    if model.layers < (chunks := parallel.pipeline * parallel.virtual_pipeline):
        yield (
            f"parallel.pipeline: {model.layers} layers cannot fill {parallel.pipeline} stages x "
            f"{parallel.virtual_pipeline} = {chunks} chunks. Use fewer stages or virtual stages."
        )
    table, length = shapes.get("embedding.position_embeddings.weight"), config.train.seq_length
    if table and table[0] < length:
        yield (
            f"train.seq_length: The sequence length is {length}, but the model has {table[0]} "
            f"positions. Set it to {table[0]} or less."
        )
    yield from _stage_errors(config, model, table[0] if table else None)
    if model.other_mixers and (config.train.document_masking or has_conversations(config)):
        setting, remedy = "data", "Train it on plain documents instead of chat data."
        if config.train.document_masking:
            setting, remedy = "train.document_masking", "Set it to false."
        yield (
            f"{setting}: Masking between documents works only if attention is the only module that "
            f"mixes positions, but the model has {', '.join(model.other_mixers)}. {remedy}"
        )
    if model.not_run and parallel.tensor > 1 and not parallel.sequence_parallel:
        yield (
            "parallel.sequence_parallel: Set it to true. Without it, everstep must run the model "
            "on a CPU to find the gradients that need a TP all-reduce, and that failed:\n"
            f"{model.not_run}"
        )
    yield from _engine_errors(config, model)
    undecayed = sorted(set(config.train.no_weight_decay) - set(USUALLY_UNDECAYED))
    named = [("parameter_groups", group.parameters) for group in config.train.parameter_groups]
    named += [("freeze", (pattern,)) for pattern in config.train.freeze]
    for setting, patterns in [*(("no_weight_decay", (pattern,)) for pattern in undecayed), *named]:
        if not any(is_named(spec.parameter, patterns) for spec in model.tensors):
            yield (
                f"train.{setting}: {', '.join(patterns)!r} matches no parameter. Parameters have "
                f"names such as {' and '.join(list(shapes)[:2])}. Run `everstep model check` to "
                "list them."
            )
    if config.train.freeze and all(spec.update is not Update.GRADIENT for spec in model.tensors):
        yield (
            f"train.freeze: {', '.join(config.train.freeze)!r} matches every parameter, so nothing "
            "would be trained. Leave some parameters unfrozen."
        )


def _stage_errors(config: RunConfig, model: ModelMetadata, table: int | None) -> Iterator[str]:
    """Yield the validation errors of the training stages after the first.

    `table` is the number of learned position embeddings, if the model has them.
    """
    fields, hf_config = model.settings | config.model.megatron, config.model.hf_config
    kind = str(fields.get("position_embedding_type", "rope"))
    rotates = kind in ("rope", "yarn") or str(fields.get("multi_latent_attention")) == "True"
    for stage, given in zip(stages_of(config.train)[1:], config.train.stages, strict=True):
        where, length, why = f"train.stages, stage {stage.number}", given.seq_length or 0, None
        if given.rotary_base and not rotates:
            yield (
                f"{where}: The stage sets rotary_base, but the model has no rotary embedding "
                f"(position_embedding_type is {kind}). Remove rotary_base."
            )
        if table and length > table:
            why = (
                f"the model has {table} positions. Set it to {table} or less, or start a new run "
                f"with model.megatron.max_sequence_length {length}."
            )
        elif hf_config:
            accepted = inf if stage.rotary_base else config.train.seq_length
            why = too_long(json.loads(hf_config), length, accepted)
        if why:
            yield f"{where}: seq_length is {length}, but {why}"


def _ep_group_errors(config: RunConfig, model: ModelMetadata) -> Iterator[str]:
    parallel, experts, most = config.parallel, model.counts.experts, model.most_blocks
    slots, blocks = max(parallel.expert, parallel.tensor), expert_blocks(config)
    if not experts:
        for name in ("expert", "expert_atoms"):
            if (value := getattr(parallel, name) or 1) > 1:
                yield f"parallel.{name}: It is {value}, but the model has no experts. Remove it."
    elif most % blocks:
        yield (
            f"parallel.expert_atoms: {blocks} does not divide the columns of an expert and its"
            f" biases ({most}). Set it to a divisor, such as {gcd(blocks, most)}."
        )
    elif experts * blocks < slots and (parallel.shares_experts or parallel.expert_atoms):
        enough = [n for n in range(-(-slots // experts), most + 1) if not most % n]
        yield (
            f"parallel.{'expert' if parallel.shares_experts else 'tensor'}: There are {slots}"
            f" ranks, but {experts} experts of {blocks} atoms (units of sharding) each fill only"
            f" {experts * blocks}. Set it to {experts * blocks} or less"
            + "".join(f", or set parallel.expert_atoms to {atoms}" for atoms in enough[:1])
            + "."
        )
    if parallel.context > 1 and model.other_mixers:
        yield (
            f"parallel.context: Context parallelism over {parallel.context} replicas works only if"
            " attention is the only module that mixes positions, but the model has"
            f" {', '.join(model.other_mixers)}. Set it to 1."
        )


def _engine_errors(config: RunConfig, model: ModelMetadata) -> Iterator[str]:
    fields, has_engine = (
        model.settings | config.model.megatron,
        config.model.transformer_impl == "transformer_engine",
    )
    if has_engine and fields.get("attn_logit_softcapping") and is_older("megatron-core", "0.21"):
        yield (
            "model.transformer_impl: This megatron-core does not pass attn_logit_softcapping to "
            "Transformer Engine. Set it to local, or install megatron-core 0.21."
        )
    if not (fields.get("fp8") or fields.get("fp4")):
        return
    if not has_engine:
        yield (
            "model.transformer_impl: FP8 and FP4 need Transformer Engine. Set it to "
            "transformer_engine."
        )
    if config.model.recompute_granularity == "full":
        yield "model.recompute_granularity: Full recomputation would not use FP8. Use selective."
    if config.parallel.tensor > 2 and int(fields.get("columns_per_atom", 1)) % 16:
        yield "model.megatron.columns_per_atom: FP8 needs multiples of 16. Set it to 128."
