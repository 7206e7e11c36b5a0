"""Whether a job can train its model, as far as only the measured model tells."""

from __future__ import annotations

import json
from collections.abc import Iterator
from importlib.metadata import version
from math import gcd, inf

from everstep.ntp.layout.atoms import EXPERT, Update
from everstep.ntp.layout.model_metadata import ModelMetadata, ModelRefused, is_named
from everstep.ntp.reshard.senders import atom_name
from everstep.trainer.config.hf import too_long
from everstep.trainer.config.run import USUALLY_UNDECAYED, RunConfig
from everstep.trainer.config.stages import stages_of
from everstep.trainer.data.samples import has_conversations
from everstep.trainer.model.metadata import expert_blocks, model_metadata


def fitting(config: RunConfig, *, checked: bool = False) -> ModelMetadata:
    """As `model_metadata`; also raises ModelRefused, with a line for each problem, if it does not
    fit."""
    model = model_metadata(config, checked=checked)
    if problems := list(validation_errors(config, model)):
        raise ModelRefused("\n".join(problems))
    return model


def validation_errors(config: RunConfig, model: ModelMetadata) -> Iterator[str]:
    """The problems, each with its remedy."""
    parallel, shapes = config.parallel, {spec.name: spec.shape for spec in model.tensors}
    if parallel.split_kv_groups and model.pieces == 1:
        yield (
            "parallel.split_kv_groups: this model's KV groups cannot be cut, which takes plain "
            "attention whose heads in a group share a divisor with its rows; set it to false"
        )
    yield from _ep_group_errors(config, model)
    finest = model.by_heads()
    is_cut = parallel.shares_experts or parallel.expert_atoms
    for axis, fields in finest.fields.items():
        if axis == EXPERT and is_cut:
            continue
        if (atoms := finest.counts.of(axis)) < parallel.tensor:
            yield (
                f"parallel.tensor: {parallel.tensor} slots, but the model has {atoms} "
                f"{atom_name(axis)}s ({', '.join(fields)}), which cannot be cut; set it to {atoms} "
                "or less"
            )
    if model.layers < (chunks := parallel.pipeline * parallel.virtual_pipeline):
        yield (
            f"parallel.pipeline: {model.layers} layers cannot fill {parallel.pipeline} stages x "
            f"{parallel.virtual_pipeline} = {chunks} chunks; use fewer"
        )
    table, length = shapes.get("embedding.position_embeddings.weight"), config.train.seq_length
    if table and table[0] < length:
        yield f"train.seq_length: {length}, but the model has {table[0]} positions; set it to that"
    yield from _stage_errors(config, model, table[0] if table else None)
    if model.other_mixers and (config.train.document_masking or has_conversations(config)):
        setting, remedy = "data", "train it on plain documents, and not on chat data"
        if config.train.document_masking:
            setting, remedy = "train.document_masking", "set it to false"
        yield (
            f"{setting}: documents can be kept apart only where attention alone looks along a "
            f"sequence, and the model has {', '.join(model.other_mixers)}; {remedy}"
        )
    if model.not_run and parallel.tensor > 1 and not parallel.sequence_parallel:
        yield (
            "parallel.sequence_parallel: set it to true. Without it, which gradients are partial "
            f"is found by running the model on a CPU, and that failed:\n{model.not_run}"
        )
    yield from _engine_errors(config, model)
    undecayed = sorted(set(config.train.no_weight_decay) - set(USUALLY_UNDECAYED))
    named = [("parameter_groups", each.parameters) for each in config.train.parameter_groups]
    named += [("freeze", (each,)) for each in config.train.freeze]
    for setting, patterns in [*(("no_weight_decay", (each,)) for each in undecayed), *named]:
        if not any(is_named(each.parameter, patterns) for each in model.tensors):
            yield (
                f"train.{setting}: {', '.join(patterns)!r} is the name of no parameter; there are,"
                f" for example, {' and '.join(list(shapes)[:2])}; `everstep model check` lists them"
            )
    if config.train.freeze and all(each.update is not Update.GRADIENT for each in model.tensors):
        yield (
            f"train.freeze: {', '.join(config.train.freeze)!r} names every parameter, so nothing "
            "would be trained; leave some out"
        )


def _stage_errors(config: RunConfig, model: ModelMetadata, table: int | None) -> Iterator[str]:
    """Those of the later training stages. `table`: the rows of a learned table of positions."""
    fields, hf_config = model.settings | config.model.megatron, config.model.hf_config
    kind = str(fields.get("position_embedding_type", "rope"))
    rotates = kind in ("rope", "yarn") or str(fields.get("multi_latent_attention")) == "True"
    for stage, given in zip(stages_of(config.train)[1:], config.train.stages, strict=True):
        where, length, why = f"train.stages, stage {stage.number}", given.seq_length or 0, None
        if given.rotary_base and not rotates:
            yield (
                f"{where}: it sets rotary_base, but the model has no rotary embedding "
                f"(position_embedding_type is {kind}); remove it"
            )
        if table and length > table:
            why = (
                f"the model has {table} positions; set it to that or less, or begin a run with "
                f"model.megatron.max_sequence_length {length}"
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
                yield f"parallel.{name}: {value}, but the model has no experts; leave it out"
    elif most % blocks:
        yield (
            f"parallel.expert_atoms: {blocks} does not divide the columns of an expert and its"
            f" biases ({most}); set it to a divisor, such as {gcd(blocks, most)}"
        )
    elif experts * blocks < slots and (parallel.shares_experts or parallel.expert_atoms):
        enough = [n for n in range(-(-slots // experts), most + 1) if not most % n]
        yield (
            f"parallel.{'expert' if parallel.shares_experts else 'tensor'}: {slots} slots, but"
            f" {experts} experts of {blocks} atoms are {experts * blocks}; set it to that or less"
            + "".join(f", or parallel.expert_atoms to {each}" for each in enough[:1])
        )
    if parallel.context > 1 and model.other_mixers:
        yield (
            f"parallel.context: {parallel.context} replicas can share a sequence only where"
            f" attention alone looks along it, and the model has {', '.join(model.other_mixers)};"
            " set it to 1"
        )


def _engine_errors(config: RunConfig, model: ModelMetadata) -> Iterator[str]:
    fields, has_engine = (
        model.settings | config.model.megatron,
        config.model.transformer_impl == "transformer_engine",
    )
    if has_engine and fields.get("attn_logit_softcapping") and version("megatron-core") < "0.21":
        yield (
            "model.transformer_impl: this megatron-core does not pass attn_logit_softcapping to "
            "Transformer Engine; set it to local, or install 0.21"
        )
    if not (fields.get("fp8") or fields.get("fp4")):
        return
    if not has_engine:
        yield "model.transformer_impl: fp8 and fp4 need transformer_engine; set it to that"
    if config.model.recompute_granularity == "full":
        yield "model.recompute_granularity: full would compute without fp8; use selective"
    if config.parallel.tensor > 2 and int(fields.get("columns_per_atom", 1)) % 16:
        yield "model.megatron.columns_per_atom: fp8 needs multiples of 16; set it to 128"
