"""The checks that span several settings of a run.

All problems are reported together, one per line, each with the setting's dotted name, the values
and the remedy.
"""

import re
from collections.abc import Iterator

from everstep.elastic.config.cluster import MAX_DEVICES, ParallelConfig, check_cluster
from everstep.elastic.config.limits import MAX_DIMENSION, MAX_EXPERTS, MAX_LAYERS
from everstep.elastic.config.yaml_file import shown
from everstep.trainer.config.megatron_checks import megatron_problems, settings_of_other_loop
from everstep.trainer.config.model import ALLOWED_WITH_PROVIDER, BYTE_VALUES, SIZES, ModelConfig
from everstep.trainer.config.replica_range import range_problems
from everstep.trainer.config.script import SCRIPT_MODEL
from everstep.trainer.config.sections import RunSettings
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
"""The fields of megatron-core's configuration that are job settings under another name."""
DIMENSION = re.compile(r".*(size|dim|rank|heads|groups|channels|length|embeddings|topk|experts)")
"""The fields of megatron-core's configuration that give the size of a tensor or a loop."""


def problems_of(config: RunSettings) -> list[str]:
    """Return the conflicts between settings whose values are each valid."""
    if config.on_megatron_loop:
        own = [*settings_of_other_loop(config), *megatron_problems(config), *stage_problems(config)]
        return [*_cluster_problems(config), *range_problems(config), *own]
    return [
        *_cluster_problems(config),
        *range_problems(config),
        *settings_of_other_loop(config),
        *_source_problems(config.model, config.parallel),
        *_pipeline_problems(config.model, config.parallel),
        *_ep_group_problems(config),
        *_train_problems(config),
        *stage_problems(config),
        *_data_problems(config),
        *_numerics_problems(config),
    ]


def beyond_limits(model: ModelConfig) -> Iterator[str]:
    """Yield an error for each size or count so large that building the model would never end."""
    for name, value in model.megatron.items():
        if name.endswith("layer_pattern") and isinstance(value, str):
            if len(value) > MAX_LAYERS:
                yield (
                    f"model.megatron.{name}: {len(value):,} layers are more than the limit of "
                    f"{MAX_LAYERS:,}. Shorten the pattern."
                )
        elif isinstance(value, int | float) and ("layers" in name or DIMENSION.fullmatch(name)):
            most = MAX_LAYERS if "layers" in name else MAX_DIMENSION
            if value > most:
                yield (
                    f"model.megatron.{name}: The value is {shown(value)}, but the limit is "
                    f"{most:,}."
                )
    layers = model.num_layers or 0
    experts = model.num_moe_experts or 0
    if layers * experts > MAX_EXPERTS:
        yield (
            f"model.num_moe_experts: {experts:,} experts in each of {layers:,} layers are more "
            f"than the limit of {MAX_EXPERTS:,} experts in a model. Use fewer experts or layers."
        )


def _cluster_problems(config: RunSettings) -> Iterator[str]:
    if config.cluster.devices > MAX_DEVICES:
        yield (
            f"cluster.devices_per_node: {config.cluster.devices_per_node:,} on each of "
            f"cluster.nodes ({config.cluster.nodes:,}) are {config.cluster.devices:,} devices, but "
            f"a job may have at most {MAX_DEVICES:,}."
        )
        return
    try:
        check_cluster(config.cluster, config.parallel)
    except ValueError as error:
        yield f"cluster: {error}"


def _source_problems(model: ModelConfig, parallel: ParallelConfig) -> Iterator[str]:
    """Check that the model is defined in only one way, and each of its options in only one
    place."""
    ours = dict.fromkeys(("vocab_size", "recompute_granularity", "transformer_impl"), "model.{}")
    ours |= dict.fromkeys(() if model.provider else model.as_megatron(), "model.{}") | ELSEWHERE
    for name in sorted(model.megatron.keys() & ours.keys()):
        yield (
            f"model.megatron.{name}: This field has its own setting. Use {ours[name].format(name)} "
            "instead."
        )
    if model.provider:
        for name in sorted(model.model_dump(exclude_defaults=True).keys() - ALLOWED_WITH_PROVIDER):
            yield (
                f"model.{name}: This setting would be ignored, because model.provider defines the "
                "model. Set it in the provider instead."
            )
    elif missing := [f"model.{name}" for name in SIZES if getattr(model, name) is None]:
        for name in missing:
            yield (
                f"{name}: This setting is required. Set it in the file, or with --set {name}=VALUE."
            )
    else:
        yield from _model_problems(model)
        yield from _expert_problems(model)
        yield from _split_problems(model, parallel)


def _model_problems(model: ModelConfig) -> Iterator[str]:
    heads = model.num_attention_heads or 0
    groups = model.query_groups
    if heads % groups:
        yield (
            f"model.num_query_groups: {heads} attention heads do not divide into {groups} KV "
            "groups. Set it to a divisor of model.num_attention_heads."
        )
    if model.kv_channels is None and (model.hidden_size or 0) % heads:
        yield (
            f"model.kv_channels: model.hidden_size ({model.hidden_size}) is not divisible by "
            f"model.num_attention_heads ({heads}). Set model.kv_channels, or make the hidden size "
            "a multiple of the number of heads."
        )
        return  # The head size is unknown, so the next check would only confuse.
    rotated = int(model.head_channels * model.rotary_percent)
    if rotated < 2 or rotated % 2:
        source = "" if model.kv_channels else " (model.hidden_size / model.num_attention_heads)"
        yield (
            f"model.kv_channels: RoPE rotates pairs, but {model.head_channels} channels{source} x "
            f"rotary_percent {model.rotary_percent} = {rotated} is not an even number of at least "
            "2. Change model.kv_channels or model.rotary_percent."
        )


def _expert_problems(model: ModelConfig) -> Iterator[str]:
    experts = model.num_moe_experts
    if experts is None:
        if model.moe_ffn_hidden_size is not None:
            yield (
                f"model.moe_ffn_hidden_size: The value {model.moe_ffn_hidden_size} would be "
                "ignored, because the model is dense. Set model.num_moe_experts, or remove "
                "model.moe_ffn_hidden_size."
            )
        return
    if model.moe_router_topk > experts:
        yield (
            f"model.moe_router_topk: A token cannot be routed to {model.moe_router_topk} of "
            f"{experts} experts. Set model.num_moe_experts to {model.moe_router_topk} or more"
            + (f", or model.moe_router_topk to {experts} or less." if experts >= 2 else ".")
        )
    is_sigmoid = model.megatron.get("moe_router_score_function") == "sigmoid"
    if model.moe_router_topk == 1 and not (
        is_sigmoid or model.megatron.get("moe_router_pre_softmax")
    ):
        yield (
            "model.moe_router_topk: The softmax over a single expert is always 1, so the router "
            "would never learn. Set it to 2 or more, or set model.megatron.moe_router_pre_softmax "
            "to true."
        )


def _split_problems(model: ModelConfig, parallel: ParallelConfig) -> Iterator[str]:
    mlp = [("ffn_hidden_size", model.ffn_size, "an MLP column cannot be split")]
    if model.num_moe_experts is not None:
        why = "an expert cannot be split without parallel.expert_atoms"
        # If experts are split, `trainer.own_loop.model.fit` counts their atoms.
        is_cut = parallel.expert_atoms or parallel.shares_experts
        mlp = [] if is_cut else [("num_moe_experts", model.num_moe_experts, why)]
    sizes = (
        ("num_attention_heads", model.num_attention_heads or 0, "a head cannot be split"),
        *mlp,
        ("vocab_size", model.vocab_size, "a vocabulary row cannot be split"),
    )
    for name, size, why in sizes:
        if size < parallel.tensor:
            yield (
                f"model.{name}: {size} is less than parallel.tensor ({parallel.tensor}), and "
                f"{why}. Set parallel.tensor to {size} or less, or model.{name} to at least "
                f"{parallel.tensor}."
            )


def _pipeline_problems(model: ModelConfig, parallel: ParallelConfig) -> Iterator[str]:
    chunks = parallel.pipeline * parallel.virtual_pipeline
    if parallel.virtual_pipeline > 1 and parallel.pipeline == 1:
        yield (
            f"parallel.virtual_pipeline: {parallel.virtual_pipeline} virtual stages need more than "
            "one pipeline stage. Set it to 1, or parallel.pipeline to 2 or more."
        )
    if model.num_layers and model.num_layers < chunks:
        yield (
            f"model.num_layers: {model.num_layers} layers cannot fill parallel.pipeline"
            f" ({parallel.pipeline}) x parallel.virtual_pipeline ({parallel.virtual_pipeline}) ="
            f" {chunks} chunks. Set it to {chunks} or more, or use fewer pipeline stages."
        )


def _ep_group_problems(config: RunSettings) -> Iterator[str]:
    parallel = config.parallel
    train = config.train
    expert = parallel.expert
    tensor = parallel.tensor
    context = parallel.context
    ep_group = parallel.ep_group
    if expert > 1 and expert % tensor:
        yield (
            f"parallel.expert: {expert} is not a multiple of parallel.tensor ({tensor}), but an "
            "expert-parallel group consists of whole replicas. Set it to "
            f"{expert + -expert % tensor}."
        )
    elif parallel.replicas % ep_group:
        name, unit = ("expert", tensor) if parallel.shares_experts else ("context", 1)
        fewer = max(n for n in range(1, ep_group) if not parallel.replicas % n)
        yield (
            f"parallel.{name}: {name.capitalize()}-parallel groups of {ep_group} replicas do not "
            f"divide parallel.replicas ({parallel.replicas}). Set it to {fewer * unit}, or "
            f"parallel.replicas to {parallel.replicas + -parallel.replicas % ep_group}."
        )
    elif ep_group % context:
        yield (
            f"parallel.context: {context} does not divide the {ep_group} replicas of an "
            f"expert-parallel group. Set parallel.expert to a multiple of {context * tensor}."
        )
    if train.seq_length < context:
        yield (
            f"parallel.context: {context} context-parallel ranks cannot each have a token of "
            f"train.seq_length ({train.seq_length}). Set it to {train.seq_length} or less."
        )
    if context > 1 and largest_batch(train) < (groups := parallel.replicas // context):
        yield (
            f"train.global_batch_size: {train.global_batch_size} samples are too few for {groups} "
            f"context-parallel groups. Set it to {groups} or more."
        )
    if ep_group > 1 and train.split_batch_by == "speed":
        yield (
            f"train.split_batch_by: The {ep_group} replicas of an expert-parallel or "
            "context-parallel group wait for each other, so their speed cannot be measured. Set "
            "it to degree."
        )


def _train_problems(config: RunSettings) -> Iterator[str]:
    train = config.train
    replicas = config.parallel.replicas
    # Only the largest batch counts. A smaller one, in a ramp or a stage, leaves replicas idle.
    if largest_batch(train) < replicas and config.parallel.context == 1:
        yield (
            f"train.global_batch_size: {train.global_batch_size} samples are too few for "
            f"parallel.replicas ({replicas}). Set it to {replicas} or more, or parallel.replicas "
            f"to {train.global_batch_size} or less."
        )
    if (
        most := max((part.samples for part in train.batch_ramp), default=0)
    ) > train.global_batch_size:
        yield (
            f"train.batch_ramp: {most} samples are more than train.global_batch_size"
            f" ({train.global_batch_size}). Set train.global_batch_size to the largest batch."
        )
    if train.lr_decay_style == "WSD" and train.wsd_steps > train.schedule_steps:
        yield (
            f"train.lr_wsd_decay_steps: {train.wsd_steps} steps are more than the schedule has "
            f"({train.schedule_steps}). Lower it, or raise train.decay_steps."
        )
    if train.shard_optimizer and replicas == 1:
        yield (
            "train.shard_optimizer: The optimizer cannot be sharded, because parallel.replicas is "
            "1. Remove the setting, or set parallel.replicas to 2 or more."
        )
    elif train.optimizer_copies > replicas:
        yield (
            f"train.optimizer_mirrors: The value {train.optimizer_mirrors} needs "
            f"{train.optimizer_copies} replicas, including the owner of each shard, but "
            f"parallel.replicas is {replicas}. Set it to {replicas - 1} or less."
        )
    if train.min_loss_scale > train.initial_loss_scale:
        yield (
            f"train.min_loss_scale: {train.min_loss_scale:g} is above train.initial_loss_scale"
            f" ({train.initial_loss_scale:g}). Lower it."
        )
    if train.last_learning_rate > train.learning_rate:
        yield (
            f"train.min_learning_rate: {train.min_learning_rate:g} is above train.learning_rate"
            f" ({train.learning_rate:g}). Lower it, or remove it."
        )


def _data_problems(config: RunSettings) -> Iterator[str]:
    data = config.data
    vocabulary = config.model.vocab_size
    is_script = data.kind == "script"
    if is_script != bool(config.script.path) or (
        config.model.provider == SCRIPT_MODEL and not is_script
    ):
        yield (
            "script.path: This setting and data.kind: script must be set together, and "
            f"model.provider {SCRIPT_MODEL} needs both. Generate the job file with `everstep "
            "megatron --dry-run`."
        )
    if data.kind != "megatron" and not is_script and vocabulary < BYTE_VALUES:
        yield (
            f"model.vocab_size: {vocabulary} token ids are too few for the {BYTE_VALUES} values of "
            f"a byte. Set it to {BYTE_VALUES} or more."
        )
    if data.kind == "text" and not data.path:
        yield (
            "data.path: This setting is required when data.kind is text. Set it to a file, "
            "directory or glob."
        )
    if data.kind == "megatron" and bool(data.path) == bool(data.blend):
        yield (
            "data.path: With data.kind megatron, set either data.path or data.blend. data.path is "
            "the PREFIX of PREFIX.bin and PREFIX.idx, and data.blend lists several data sets."
        )
    if not any(map(float, data.split.split(","))):
        yield (
            f"data.split: All weights in {data.split!r} are 0. Make the first, for training, "
            "positive."
        )
    if data.kind == "megatron" and len(data.weighted_paths) < len(data.blend):
        yield "data.blend: A path is listed twice. List it once, with the sum of its weights."
    if data.kind in ("builtin_text", "mock", "script") and data.path is not None:
        yield (
            f"data.path: {data.path!r} would be ignored, because data.kind is {data.kind}. Set "
            "data.kind to text or megatron, or remove data.path."
        )
    if data.kind != "megatron" and data.blend:
        yield (
            f"data.blend: The blend would be ignored, because data.kind is {data.kind}. Set "
            "data.kind to megatron, or remove data.blend."
        )
    if config.train.document_masking and data.kind != "megatron":
        yield (
            f"train.document_masking: Data of kind {data.kind} has no document boundaries. "
            "Tokenize it with `everstep data build`, and set data.kind to megatron."
        )
    if config.train.valid_every and data.kind not in ("megatron", "script") and data.valid is None:
        yield (
            "data.valid: This setting is required for train.valid_every when data.kind is "
            f"{data.kind}. Set it to a file, directory or glob with text."
        )


def _numerics_problems(config: RunSettings) -> Iterator[str]:
    checkpoint = config.checkpoint
    sdc = config.sdc
    replicas = config.parallel.replicas
    steps = config.rerun.rollback_steps
    if config.rerun.on_correct_result == "rollback":
        kept = checkpoint.every_steps and checkpoint.every_steps * (checkpoint.keep - 1)
        if not checkpoint.is_on:
            yield (
                "rerun.on_correct_result: The value rollback needs checkpoints. Set "
                "checkpoint.every_steps, or choose continue, skip_batch or halt."
            )
        elif kept is not None and steps > kept:
            yield (
                f"rerun.rollback_steps: There may be no checkpoint from {steps} steps ago, because "
                f"checkpoint.keep ({checkpoint.keep}) and checkpoint.every_steps "
                f"({checkpoint.every_steps}) cover only {kept} steps. Set it to {kept} or less, or "
                "raise checkpoint.keep."
            )
    if sdc.every_steps is not None and replicas == 1:
        yield (
            f"sdc.every_steps: The value is {sdc.every_steps}, but with parallel.replicas 1 there "
            "is nothing to compare. Remove it, or set parallel.replicas to 2 or more."
        )
    if sdc.check_reduced and replicas == 1:
        yield (
            "sdc.check_reduced: With parallel.replicas 1 there are no other gradients to compare "
            "with. Remove the setting, or set parallel.replicas to 2 or more."
        )
    if sdc.on_tie == "restore" and not checkpoint.is_on:
        yield (
            "sdc.on_tie: The value restore needs checkpoints. Set checkpoint.every_steps, or "
            "choose halt or continue."
        )
