"""Builds models with uneven tensor-parallel shards from unchanged megatron-core layers.

`build_chunk` builds one TP slot's shard of one pipeline stage or virtual stage. The result is a
GPTModel with only that stage's layers, which keep their global layer numbers.
`ntp.uneven.model.definition` explains how megatron-core builds uneven shards. Modules that must
know which sharding units (atoms) the slot owns, and not only how many, are replaced.
`ntp.uneven.model.vocabulary` replaces the embedding and the cross-entropy, and
`ntp.uneven.model.megatron_layers` lists the others. `ntp.uneven.model.binding` names the
parameters, so that they can be bound to their values.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, cached_property, partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from everstep.ntp.layout.atoms import VOCAB_ROW
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.layout.stages import Chunk
from everstep.ntp.uneven.model.attention import CausalAttention
from everstep.ntp.uneven.model.definition import GPT_OPTIONS, Definition, ModelNumerics, slot_config
from everstep.ntp.uneven.model.dropout import (
    DropoutSite,
    drop_in_layer,
    hidden_dropout,
    refuse_other_dropout,
)
from everstep.ntp.uneven.model.global_state import use_tensor_group
from everstep.ntp.uneven.model.head_norms import normalize_across_heads
from everstep.ntp.uneven.model.latent import sum_shared_keys
from everstep.ntp.uneven.model.megatron_cpu import prepare
from everstep.ntp.uneven.model.megatron_layers import (
    Norm,
    builder,
    layer_specs,
    with_context,
    with_split_kv_groups,
    without_pre_norms,
)
from everstep.ntp.uneven.model.mtp import MultiTokenPrediction
from everstep.ntp.uneven.model.rotary import (
    fuse_where_possible,
    layer_config,
    rotate_own_positions,
    rotate_windows,
    scale_band,
)
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.split_kv_groups import SplitKvGroups
from everstep.ntp.uneven.model.vocabulary import (
    VocabularyCrossEntropy,
    VocabularyShard,
    local_numbers,
    mask_padding,
    split_padding,
)


def build_chunk(
    model: Definition, numerics: ModelNumerics, slot: Slot, chunk: Chunk | None = None
) -> nn.Module:
    """Build a TP slot's shard of `chunk`, or of the whole model if `chunk` is None.

    Before use, the parameters must be bound to their values, which also moves them to the GPU.

    The module takes token ids (after the first stage, its input tensor) and labels, both ``[batch,
    sequence]``. It returns per-token losses ``[batch, sequence]``, or the slot's logits if there
    are no labels. A chunk without the output layer returns hidden states ``[sequence, batch,
    hidden]``. With sequence parallelism, the TP degree must divide the sequence length, unless
    context parallelism is on. In that case, hidden states and logits cover only the positions of
    the slot's `context`.
    """
    prepare()
    from megatron.core.transformer.transformer_block import TransformerBlockSubmodules

    config, groups = slot_config(model, numerics, slot), use_tensor_group(slot.group)
    chunk = chunk or Chunk(0, config.num_layers, has_embedding=True, has_output=True)
    specs, norm = layer_specs(model.spec, config, slot)
    if not config.pre_layernorm:
        specs = [without_pre_norms(spec) for spec in specs]
    if slot.all_heads:
        specs = [with_split_kv_groups(spec, SplitKvGroups.of(model.config, slot)) for spec in specs]
    if numerics.shares_sequences:
        specs = [with_context(spec, slot) for spec in specs]
    layer = partial(_layer, specs, model.config, config, groups, slot, numerics.recompute)
    numbers = range(chunk.first_layer, chunk.first_layer + chunk.layers)
    built = _gpt_model_class()(
        config,
        TransformerBlockSubmodules([builder(partial(layer, number)) for number in numbers], norm),
        pre_process=chunk.has_embedding,
        post_process=chunk.has_output,
        pg_collection=groups,
        **{name: getattr(config, name) for name in GPT_OPTIONS},
    )
    built.slot, built.chunk, built.further = slot, chunk, None
    rows = local_numbers(slot.owned[VOCAB_ROW], model.config.vocab_size, config.columns_per_atom)
    rows, padding = split_padding(rows, numerics.token_ids)
    built.register_buffer("local_rows", rows, persistent=False)
    built.register_buffer("padding_rows", padding, persistent=False)
    if chunk.has_embedding:
        _own_rows(built.embedding, rows, slot)
    if chunk.has_output and (depth := model.config.mtp_num_layers):
        last = [layer(config.num_layers - 1, mtp_depth) for mtp_depth in range(1, depth + 1)]
        built.further = MultiTokenPrediction(config, last, _embedding_at_end(built), slot)
    if chunk.has_output and (cap := config.final_logit_softcapping):
        built.output_layer.register_forward_hook(
            lambda _, _inputs, output: ((output[0] / cap).tanh() * cap, None)
        )
    scale_band(built)
    rotate_windows(built)
    if numerics.sums_shared_keys and not config.sequence_parallel:
        sum_shared_keys(built, config.qk_pos_emb_head_dim, slot.group)
    rotate_own_positions(built, slot)
    if config.hidden_dropout or config.attention_dropout:
        refuse_other_dropout(built)
    return built  # type: ignore[no-any-return]


def _layer(
    specs: list[Any],
    whole: Any,
    local: Any,
    groups: Any,
    slot: Slot,
    recompute: str | None,
    number: int,
    mtp_depth: int = 0,
    **_unused: Any,
) -> nn.Module:
    """Build layer `number` (counted from 0), or a copy of it as the MTP layer at `mtp_depth`.

    `whole` is the configuration of the unsharded model, and `local` is the TP rank's.
    """
    from megatron.core.transformer.spec_utils import build_module

    config = local
    if local.heterogeneous_block_specs:
        config = local.get_config_for_layer(number + 1)
        vars(config).update(vars(local) | vars(config))
    config = layer_config(config, number + 1)
    layer = build_module(
        specs[number], config=config, layer_number=number + 1, pg_collection=groups
    )
    attention = getattr(layer, "self_attention", None)
    if config.qk_l2_norm and not (config.no_rope_freq and config.no_rope_freq[number]):
        plain = nn.RMSNorm(config.kv_channels, config.layernorm_epsilon, elementwise_affine=False)
        layer.self_attention.q_layernorm = layer.self_attention.k_layernorm = plain
    if config.qk_layernorm_across_heads and hasattr(attention, "linear_qkv"):
        normalize_across_heads(layer.self_attention, whole, slot)
    if config.post_layernorm:
        for linear in (layer.self_attention.linear_proj, layer.mlp.linear_fc2):
            linear.post_layernorm = Norm(config, config.hidden_size, config.layernorm_epsilon)
            linear.register_forward_hook(lambda it, _, out: (it.post_layernorm(out[0]), out[1]))
    core = getattr(attention, "core_attention", None)
    if config.hidden_dropout:
        drop_in_layer(layer, slot, config, number + mtp_depth)
    if isinstance(core, CausalAttention):
        core.site = DropoutSite.SCORES.of(number + mtp_depth)
    elif core is not None and config.attention_dropout:
        raise ModelRefused(
            f"attention_dropout is {config.attention_dropout}, but layer {number + 1} has "
            f"{type(core).__name__} as its core_attention, whose dropout masks would depend on the "
            "parallel layout. Use the core attention of megatron-core or Transformer Engine, or "
            "set attention_dropout to 0."
        )
    if attention is not None:
        fuse_where_possible(attention, config, slot)
    recomputed = layer if recompute == "full" else core
    if recompute and recomputed is not None:
        recomputed.forward = partial(_recomputed, recomputed.forward, slot)
    return layer  # type: ignore[no-any-return]


def _recomputed(forward: Callable[..., Any], slot: Slot, *given: Any, **named: Any) -> Any:
    """Call `forward` with activation checkpointing."""
    sequences = slot.sequences

    def run(*given: Any, **named: Any) -> Any:
        # In a pipeline, other microbatches have passed by the time of backward.
        slot.sequences = sequences
        return forward(*given, **named)

    # megatron-core's checkpointing saves the GPU's RNG state, which these models do not use, so
    # this uses torch's. All slots recompute at the same points, so their collectives match.
    return checkpoint(run, *given, use_reentrant=False, preserve_rng_state=False, **named)


def _own_rows(embedding: Any, rows: Tensor, slot: Slot) -> None:
    """Restrict megatron-core's embedding to the token ids that the TP rank owns."""
    embedding.word_embeddings = VocabularyShard(
        embedding.word_embeddings.weight, rows, slot.group, embedding.reduce_scatter_embeddings
    )
    # The callers apply dropout, because they know which layer the embedding is for.
    embedding.embedding_dropout = nn.Identity()
    if factor := embedding.config.embedding_multiplier:
        embedding.register_forward_hook(lambda _, _inputs, output: output * factor)


def _embedding_at_end(model: Any) -> nn.Module:
    """Return the embedding for multi-token prediction, building one if this chunk has none."""
    from megatron.core.models.gpt.gpt_model import LanguageModelEmbedding

    if model.chunk.has_embedding:
        return model.embedding  # type: ignore[no-any-return]
    config, slot = model.config, model.slot
    embedding = LanguageModelEmbedding(config, config.vocab_size, 0, "none", tp_group=slot.group)
    if config.share_embeddings_and_output_weights:
        embedding.word_embeddings.weight = model.output_layer.weight
    _own_rows(embedding, model.local_rows, slot)
    return embedding  # type: ignore[no-any-return]


@cache
def _gpt_model_class() -> Any:
    """Return the GPTModel subclass, which is defined lazily to keep importing this module cheap."""
    from megatron.core.models.gpt import GPTModel

    class UnevenGPTModel(GPTModel):  # type: ignore[misc]
        """GPTModel whose loss finds the target among the rows that this TP rank owns."""

        slot: Slot
        chunk: Chunk
        local_rows: Tensor
        padding_rows: Tensor | None
        # The MTP layers. Not named `mtp`, where the schedules expect megatron-core's own block.
        further: MultiTokenPrediction | None

        @cached_property
        def _engine_modules(self) -> tuple[list[Any], list[Any]]:
            """Transformer Engine's linear layers, and its attention modules."""
            modules = list(self.modules())
            linears = [m for m in modules if hasattr(m, "disable_parameter_transpose_cache")]
            cores = [m for m in modules if hasattr(m, "fused_attention")]
            return linears, [e for m in cores for e in (m, m.fused_attention, m.flash_attention)]

        def begin_run(self) -> None:
            """Prepare Transformer Engine's layers for the microbatches of a step or validation."""
            linears, attentions = self._engine_modules
            for linear in linears:
                # A layer without cached FP8 weights casts them in its next forward pass. Marking
                # a first microbatch instead would also overwrite the gradients, which may have
                # been kept from an interrupted attempt.
                linear._fp8_workspaces.clear()
                linear.is_first_microbatch = False
            # By itself, attention reads these two only when it is built.
            is_pinned = os.environ.get("NVTE_ALLOW_NONDETERMINISTIC_ALGO") == "0"
            for attention in attentions:
                attention.deterministic = is_pinned or torch.are_deterministic_algorithms_enabled()

        def set_is_first_microbatch(self) -> None:
            """Do nothing, because `begin_run` already clears the layers' cached FP8 weights."""

        def forward(self, tokens: Tensor, positions: Tensor | None, mask: Any, **more: Any) -> Any:
            labels, weights = more.get("labels"), more.get("loss_mask")
            if self.further is not None:
                # MTP needs later tokens, which another CP rank may compute.
                self._whole = tokens, labels, weights
            if (context := self.slot.context) is None:
                return super().forward(tokens, positions, mask, **more)
            positions = context.positions[None] if positions is None else context.own(positions)
            labels = None if labels is None else context.own(labels)
            output = super().forward(context.own(tokens), positions, mask, labels=labels)
            has_losses = self.chunk.has_output and labels is not None
            return context.whole(output) if has_losses else output

        def _preprocess(self, input_ids: Tensor, position_ids: Tensor | None, **more: Any) -> Any:
            if position_ids is None and self.position_embedding_type == "learned_absolute":
                # Padding may lie beyond the table.
                positions = torch.arange(input_ids.shape[1], device=input_ids.device)
                position_ids = positions.clamp(max=self.max_sequence_length - 1).unsqueeze(0)
            hidden, *others = super()._preprocess(input_ids, position_ids, **more)
            if self.chunk.has_embedding:
                hidden = hidden_dropout(self.slot, self.config, DropoutSite.EMBEDDING.of(0), hidden)
            return hidden, *others

        def _postprocess(self, hidden_states: Tensor, **more: Any) -> Any:
            if self.further is not None and self.training and more["labels"] is not None:
                tokens, labels, weights = self._whole
                assert labels is not None
                context, rotary = self.slot.context, more["rotary_pos_emb"]
                if weights is None:
                    weights = torch.ones_like(labels)
                    if context is None and self.slot.length is not None:
                        weights[:, self.slot.length :] = 0
                own = context.own if context else lambda whole: whole
                mtp_loss = self.further(
                    hidden_states, tokens, labels, weights, rotary, self._losses, own
                )
                hidden_states = self.slot.with_loss(hidden_states, mtp_loss)
            return super()._postprocess(hidden_states=hidden_states, **more)

        def _losses(self, hidden: Tensor, labels: Tensor) -> Tensor:
            is_tied = self.share_embeddings_and_output_weights
            weight = self.shared_embedding_or_output_weight() if is_tied else None
            logits, _ = self.output_layer(hidden, weight=weight)
            return self.compute_language_model_loss(labels, logits)[:, : self.slot.length]

        def compute_language_model_loss(self, labels: Tensor, logits: Tensor) -> Tensor:
            """Return per-token losses for labels ``[batch, sequence]``.

            The logits are ``[sequence, batch, local vocabulary]``.
            """
            rows, group = self.local_rows[labels], self.slot.group
            if self.config.cross_entropy_loss_fusion:
                # The kernels assume that slot i's ids start at i times its own number of rows.
                ids = torch.where(rows < 0, -1, rows + group.rank() * logits.shape[-1])
                # Transformer Engine's ranks exchange -inf for a target that they do not own. The
                # search for numerical faults would blame them for it, so it sees the logits.
                if sums := getattr(group, "sums", None):
                    sums.gave(logits)
                mask_padding(logits, self.padding_rows)
                with patch.object(group, "sums", None, create=True):
                    return super().compute_language_model_loss(ids, logits)  # type: ignore[no-any-return]
            mask_padding(logits, self.padding_rows)
            losses: Tensor = VocabularyCrossEntropy.apply(logits, rows.transpose(0, 1), group)
            return losses.transpose(0, 1).contiguous()

    return UnevenGPTModel
