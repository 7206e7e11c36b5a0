"""The checks across the settings of a run.

All problems are collected and reported at once, one line each, with the dotted name of the setting,
the numbers and the remedy.
"""

import re
from collections.abc import Iterator

from everstep.elastic.config.cluster import MOST_DEVICES, ParallelConfig, check_cluster
from everstep.elastic.config.limits import MOST_DIMENSION, MOST_EXPERTS, MOST_LAYERS
from everstep.elastic.config.yaml_file import shown
from everstep.trainer.config.megatron_checks import megatron_problems, unused_section
from everstep.trainer.config.model import BESIDE_PROVIDER, BYTE_VALUES, SIZES, ModelConfig
from everstep.trainer.config.replica_range import range_problems
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import SCRIPT_MODEL
from everstep.trainer.config.stage_checks import stage_problems
from everstep.trainer.config.stages import largest_batch

ELSEWHERE = {
    "activation_func": "model.activation",
    "share_embeddings_and_output_weights": "model.untie_embeddings_and_output_weights",
    "tensor_model_parallel_size": "parallel.tensor",
    "expert_model_parallel_size": "parallel.expert",
    "context_parallel_size": "parallel.context",
    "pipeline_model_parallel_size": "parallel.pipeline",
    "virtual_pipeline_model_parallel_size": "parallel.virtual_pipeline",
    **dict.fromkeys(("recompute_method", "recompute_num_layers"), "model.recompute_granularity"),
    "sequence_parallel": "parallel.sequence_parallel",
    **dict.fromkeys(("params_dtype", "bf16", "fp16"), "train.dtype"),
}
"""Fields of megatron-core's configuration that are settings of another name."""
DIMENSION = re.compile(r".*(size|dim|rank|heads|groups|channels|length|embeddings|topk|experts)")
"""Fields of megatron-core's configuration that size a tensor or a loop."""


def problems_of(config: RunConfig) -> list[str]:
    """What does not fit together, of settings that are each allowed."""
    if config.on_megatron_loop:
        own = [*megatron_problems(config), *stage_problems(config)]
        return [*_cluster_problems(config), *range_problems(config), *own]
    return [
        *_cluster_problems(config),
        *range_problems(config),
        *unused_section(config),
        *_source_problems(config.model, config.parallel),
        *_pipeline_problems(config.model, config.parallel),
        *_ep_group_problems(config),
        *_train_problems(config),
        *stage_problems(config),
        *_data_problems(config),
        *_numerics_problems(config),
    ]


def beyond_limits(model: ModelConfig) -> Iterator[str]:
    """The counts with which building the model would take time or memory without end."""
    for name, value in model.megatron.items():
        if name.endswith("layer_pattern") and isinstance(value, str):
            if len(value) > MOST_LAYERS:
                yield (
                    f"model.megatron.{name}: {len(value):,} layers are more than the limit of"
                    f" {MOST_LAYERS:,}; shorten it"
                )
        elif isinstance(value, int | float) and ("layers" in name or DIMENSION.fullmatch(name)):
            most = MOST_LAYERS if "layers" in name else MOST_DIMENSION
            if value > most:
                yield f"model.megatron.{name}: {shown(value)} given; the limit is {most:,}"
    layers, experts = model.num_layers or 0, model.num_moe_experts or 0
    if layers * experts > MOST_EXPERTS:
        yield (
            f"model.num_moe_experts: {experts:,} in each of {layers:,} layers are more than the"
            f" limit of {MOST_EXPERTS:,} experts in a model; use fewer experts or layers"
        )


def _cluster_problems(config: RunConfig) -> Iterator[str]:
    if config.cluster.devices > MOST_DEVICES:
        yield (
            f"cluster.devices_per_node: {config.cluster.devices_per_node:,} on each of"
            f" cluster.nodes ({config.cluster.nodes:,}) are {config.cluster.devices:,} devices;"
            f" a job may have up to {MOST_DEVICES:,}"
        )
        return
    try:
        check_cluster(config.cluster, config.parallel)
    except ValueError as error:
        yield f"cluster: {error}"


def _source_problems(model: ModelConfig, parallel: ParallelConfig) -> Iterator[str]:
    """A model is given in one way, and each thing in one place."""
    ours = dict.fromkeys(("vocab_size", "recompute_granularity", "transformer_impl"), "model.{}")
    ours |= dict.fromkeys(() if model.provider else model.as_megatron(), "model.{}") | ELSEWHERE
    for name in sorted(model.megatron.keys() & ours.keys()):
        yield f"model.megatron.{name}: has a setting of its own; use {ours[name].format(name)}"
    if model.provider:
        for name in sorted(model.model_dump(exclude_defaults=True).keys() - BESIDE_PROVIDER):
            yield (
                f"model.{name}: would be ignored, as model.provider gives the model; set it there"
            )
    elif missing := [f"model.{name}" for name in SIZES if getattr(model, name) is None]:
        for name in missing:
            yield f"{name}: required; set it in the file, or with --set {name}=VALUE"
    else:
        yield from _model_problems(model)
        yield from _expert_problems(model)
        yield from _split_problems(model, parallel)


def _model_problems(model: ModelConfig) -> Iterator[str]:
    heads, groups = model.num_attention_heads or 0, model.query_groups
    if heads % groups:
        yield (
            f"model.num_query_groups: {heads} attention heads do not divide into {groups} KV"
            " groups; set it to a divisor of model.num_attention_heads"
        )
    if model.kv_channels is None and (model.hidden_size or 0) % heads:
        yield (
            f"model.kv_channels: model.hidden_size ({model.hidden_size}) does not divide by"
            f" model.num_attention_heads ({heads}); set model.kv_channels, or make the former a"
            " multiple of the latter"
        )
        return  # The channels of a head are not known: what follows would only confuse.
    rotated = int(model.head_channels * model.rotary_percent)
    if rotated < 2 or rotated % 2:
        source = "" if model.kv_channels else " (model.hidden_size / model.num_attention_heads)"
        yield (
            f"model.kv_channels: RoPE rotates pairs, but {model.head_channels} channels{source} x"
            f" rotary_percent {model.rotary_percent} = {rotated} is not an even number of at least"
            " 2; set model.kv_channels or model.rotary_percent so that it is"
        )


def _expert_problems(model: ModelConfig) -> Iterator[str]:
    experts = model.num_moe_experts
    if experts is None:
        if model.moe_ffn_hidden_size is not None:
            yield (
                f"model.moe_ffn_hidden_size: {model.moe_ffn_hidden_size} would be ignored, as the"
                " model is dense; set model.num_moe_experts, or remove model.moe_ffn_hidden_size"
            )
        return
    if model.moe_router_topk > experts:
        yield (
            f"model.moe_router_topk: a token cannot take {model.moe_router_topk} of {experts}"
            f" experts; set model.num_moe_experts to {model.moe_router_topk} or more"
            + (f", or model.moe_router_topk to {experts} or less" if experts >= 2 else "")
        )
    is_sigmoid = model.megatron.get("moe_router_score_function") == "sigmoid"
    if model.moe_router_topk == 1 and not (
        is_sigmoid or model.megatron.get("moe_router_pre_softmax")
    ):
        yield (
            "model.moe_router_topk: the gate of 1 expert is 1 whatever its logit, so the router"
            " would never learn; set it to 2 or more, or model.megatron.moe_router_pre_softmax to"
            " true"
        )


def _split_problems(model: ModelConfig, parallel: ParallelConfig) -> Iterator[str]:
    mlp = [("ffn_hidden_size", model.ffn_size, "MLP columns cannot be cut")]
    if model.num_moe_experts is not None:
        why = "experts are whole without parallel.expert_atoms"
        # `trainer.model.fit` counts the atoms of experts that are cut.
        is_cut = parallel.expert_atoms or parallel.shares_experts
        mlp = [] if is_cut else [("num_moe_experts", model.num_moe_experts, why)]
    sizes = (
        ("num_attention_heads", model.num_attention_heads or 0, "heads cannot be cut"),
        *mlp,
        ("vocab_size", model.vocab_size, "vocabulary rows cannot be cut"),
    )
    for name, size, why in sizes:
        if size < parallel.tensor:
            yield (
                f"model.{name}: {size} is less than parallel.tensor ({parallel.tensor}), and {why};"
                f" set parallel.tensor to {size} or less, or model.{name} to at least"
                f" {parallel.tensor}"
            )


def _pipeline_problems(model: ModelConfig, parallel: ParallelConfig) -> Iterator[str]:
    chunks = parallel.pipeline * parallel.virtual_pipeline
    if parallel.virtual_pipeline > 1 and parallel.pipeline == 1:
        yield (
            f"parallel.virtual_pipeline: {parallel.virtual_pipeline} chunks need more than one"
            " stage; set it to 1, or parallel.pipeline to 2 or more"
        )
    if model.num_layers and model.num_layers < chunks:
        yield (
            f"model.num_layers: {model.num_layers} layers cannot fill parallel.pipeline"
            f" ({parallel.pipeline}) x parallel.virtual_pipeline ({parallel.virtual_pipeline}) ="
            f" {chunks} chunks; set it to {chunks} or more, or use fewer stages"
        )


def _ep_group_problems(config: RunConfig) -> Iterator[str]:
    parallel, train = config.parallel, config.train
    expert, tensor = parallel.expert, parallel.tensor
    context, ep_group = parallel.context, parallel.ep_group
    if expert > 1 and expert % tensor:
        yield (
            f"parallel.expert: {expert} slots are not those of whole replicas, which have"
            f" parallel.tensor ({tensor}) each; set it to {expert + -expert % tensor}"
        )
    elif parallel.replicas % ep_group:
        name, each = ("expert", tensor) if parallel.shares_experts else ("context", 1)
        fewer = max(n for n in range(1, ep_group) if not parallel.replicas % n)
        yield (
            f"parallel.{name}: teams of {ep_group} replicas do not divide parallel.replicas"
            f" ({parallel.replicas}); set it to {fewer * each}, or parallel.replicas to"
            f" {parallel.replicas + -parallel.replicas % ep_group}"
        )
    elif ep_group % context:
        yield (
            f"parallel.context: {context} replicas share a sequence, which does not divide the"
            f" {ep_group} that share the experts; set parallel.expert to a multiple of"
            f" {context * tensor}"
        )
    if train.seq_length < context:
        yield (
            f"parallel.context: {context} replicas cannot each have a position of"
            f" train.seq_length ({train.seq_length}); set it to {train.seq_length} or less"
        )
    if context > 1 and largest_batch(train) < (groups := parallel.replicas // context):
        yield (
            f"train.global_batch_size: {train.global_batch_size} samples cannot give each of"
            f" {groups} context groups at least one; set it to {groups} or more"
        )
    if ep_group > 1 and train.split_batch_by == "speed":
        yield (
            f"train.split_batch_by: the {ep_group} replicas of a team wait for each other, so their"
            " speed cannot be measured; set it to degree"
        )


def _train_problems(config: RunConfig) -> Iterator[str]:
    train, replicas = config.train, config.parallel.replicas
    # A smaller batch of another stage leaves some replicas idle, as that of a ramp does.
    if largest_batch(train) < replicas and config.parallel.context == 1:
        yield (
            f"train.global_batch_size: {train.global_batch_size} samples cannot give each of"
            f" parallel.replicas ({replicas}) at least one; set it to {replicas} or more, or"
            f" parallel.replicas to {train.global_batch_size} or less"
        )
    if (
        most := max((part.samples for part in train.batch_ramp), default=0)
    ) > train.global_batch_size:
        yield (
            f"train.batch_ramp: {most} samples are more than train.global_batch_size"
            f" ({train.global_batch_size}); set that to the largest batch"
        )
    if train.lr_decay_style == "WSD" and train.wsd_steps > train.schedule_steps:
        yield (
            f"train.lr_wsd_decay_steps: {train.wsd_steps} steps are more than the schedule has"
            f" ({train.schedule_steps}); set it to that or less, or train.decay_steps to more"
        )
    if train.shard_optimizer and replicas == 1:
        yield (
            "train.shard_optimizer: true, but with parallel.replicas 1 there is nobody to share"
            " with; leave it out, or set parallel.replicas to 2 or more"
        )
    elif train.optimizer_copies > replicas:
        yield (
            f"train.optimizer_mirrors: {train.optimizer_mirrors} beside the owner need"
            f" {train.optimizer_copies} replicas, but parallel.replicas is {replicas}; set it to"
            f" {replicas - 1} or less"
        )
    if train.min_loss_scale > train.initial_loss_scale:
        yield (
            f"train.min_loss_scale: {train.min_loss_scale:g} is above train.initial_loss_scale"
            f" ({train.initial_loss_scale:g}); set it to that or less"
        )
    if train.last_learning_rate > train.learning_rate:
        yield (
            f"train.min_learning_rate: {train.min_learning_rate:g} is above train.learning_rate"
            f" ({train.learning_rate:g}); set it to that or less, or leave it out"
        )


def _data_problems(config: RunConfig) -> Iterator[str]:
    data, vocabulary = config.data, config.model.vocab_size
    is_script = data.kind == "script"
    if is_script != bool(config.script.path) or (
        config.model.provider == SCRIPT_MODEL and not is_script
    ):
        yield (
            f"script.path: goes with data.kind script, and model.provider {SCRIPT_MODEL} needs"
            " both; have `everstep megatron --dry-run` write the job"
        )
    if data.kind != "megatron" and not is_script and vocabulary < BYTE_VALUES:
        yield (
            f"model.vocab_size: {vocabulary} token ids cannot name the {BYTE_VALUES} values"
            f" of a byte; set it to {BYTE_VALUES} or more"
        )
    if data.kind == "text" and not data.path:
        yield "data.path: required when data.kind is text; set it to a file, directory or glob"
    if data.kind == "megatron" and bool(data.path) == bool(data.blend):
        yield (
            "data.path: kind megatron needs either this, PREFIX of PREFIX.bin and PREFIX.idx, or"
            " data.blend for several data sets"
        )
    if not any(map(float, data.split.split(","))):
        yield f"data.split: {data.split!r} has no part that is above 0; give training one"
    if data.kind == "megatron" and len(data.weighted_paths) < len(data.blend):
        yield "data.blend: a path is there twice; give it once, with the sum of its weights"
    if data.kind in ("builtin_text", "mock", "script") and data.path is not None:
        yield (
            f"data.path: {data.path!r} would be ignored, as data.kind is {data.kind};"
            " set data.kind to text or megatron, or remove data.path"
        )
    if data.kind != "megatron" and data.blend:
        yield (
            f"data.blend: would be ignored, as data.kind is {data.kind}; set that to megatron, or"
            " remove data.blend"
        )
    if config.train.document_masking and data.kind != "megatron":
        yield (
            f"train.document_masking: data of kind {data.kind} have no documents; tokenize them"
            " with `everstep data build`, and set data.kind to megatron"
        )
    if config.train.valid_every and data.kind not in ("megatron", "script") and data.valid is None:
        yield (
            f"data.valid: required for train.valid_every where data.kind is {data.kind}; set it to"
            " a file, directory or glob with text"
        )


def _numerics_problems(config: RunConfig) -> Iterator[str]:
    checkpoint, sdc, replicas = config.checkpoint, config.sdc, config.parallel.replicas
    steps = config.rerun.rollback_steps
    if config.rerun.on_correct_result == "rollback":
        kept = checkpoint.every_steps and checkpoint.every_steps * (checkpoint.keep - 1)
        if not checkpoint.is_on:
            yield (
                "rerun.on_correct_result: rollback needs a checkpoint to go back to; set"
                " checkpoint.every_steps, or choose continue, skip_batch or halt"
            )
        elif kept is not None and steps > kept:
            yield (
                f"rerun.rollback_steps: {steps} steps back there may be no checkpoint any more, as"
                f" checkpoint.keep ({checkpoint.keep}) of one every checkpoint.every_steps"
                f" ({checkpoint.every_steps}) reach {kept} back; set it to {kept} or less, or"
                " checkpoint.keep to more"
            )
    if sdc.every_steps is not None and replicas == 1:
        yield (
            f"sdc.every_steps: {sdc.every_steps} steps, but with parallel.replicas 1 there is"
            " nothing to compare; leave it out, or set parallel.replicas to 2 or more"
        )
    if sdc.check_reduced and replicas == 1:
        yield (
            "sdc.check_reduced: true, but with parallel.replicas 1 there are no other sums to"
            " compare with; leave it out, or set parallel.replicas to 2 or more"
        )
    if sdc.on_tie == "restore" and not checkpoint.is_on:
        yield (
            "sdc.on_tie: restore needs a checkpoint to go back to; set checkpoint.every_steps, or"
            " choose halt or continue"
        )
