"""Makes the script build Megatron's own model with sizes padded to fit a reduced TP degree.

`ntp.padded.padding` computes the sizes. The added heads and columns only need zero weights. Three
other things need special handling:

- No loss may see the logits beyond the vocabulary (logits.py).
- Routers keep the real number of experts, so no token is routed to a padding expert.
- With sequence parallelism, a sequence is padded at its end as it enters the model. Attention is
  causal, so no real token sees the padding, and routers and losses exclude it. With context
  parallelism, that moves tokens to other ranks (zigzag.py).
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn.functional import pad

from everstep.elastic.protocol.snapshots import Guest
from everstep.ntp.padded.padding import Sizes, key_copies, padded, padded_vocabulary
from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.reduced_tp.guest_model import fp8
from everstep.trainer.features.reduced_tp.guest_model.limits import (
    context_obstacles,
    degrees_of,
    sizes_of,
    why_no_guests,
    why_same_stages,
)
from everstep.trainer.features.reduced_tp.guest_model.logits import PaddedLogits
from everstep.trainer.features.reduced_tp.guest_model.pipeline import pipeline_flags
from everstep.trainer.features.reduced_tp.guest_model.zigzag import Zigzag
from everstep.trainer.hooks.layer_patterns import pattern_of
from everstep.trainer.hooks.wrapping import Call

_PER_TOKEN: Final = {
    "input_ids": 0,
    "position_ids": 0,
    "labels": 0,
    "loss_mask": 0,
    "mtp_input_mask": 0,
    "padding_mask": True,
}
"""The arguments of the model whose last dimension is the sequence, with their padding values."""


def flags_of(sizes: Sizes) -> dict[str, int | None]:
    flags = {
        "tensor_model_parallel_size": sizes.tensor,
        "num_attention_heads": sizes.heads,
        "num_query_groups": sizes.query_groups,
        "ffn_hidden_size": sizes.ffn,
        "expert_model_parallel_size": sizes.expert_parallel,
        "expert_tensor_parallel_size": sizes.expert_tensor,
        "num_experts": sizes.experts or None,
    }
    if sizes.experts:
        flags["moe_ffn_hidden_size"] = sizes.expert_ffn
        flags["moe_shared_expert_intermediate_size"] = sizes.shared_ffn or None
    return flags


class PaddedModel:
    """The hooks that pad a model's sizes so that it can be sharded at a reduced TP size.

    `degree` is that TP size, and the `guest` may also have fewer replicas or pipeline stages.
    `vocabulary` returns the vocabulary size at the original TP size, including Megatron's own
    padding. Attach this object before the script runs.
    """

    def __init__(self, degree: int, guest: Guest, vocabulary: Callable[[], int]) -> None:
        self._degree = degree
        self._guest = guest
        self._get_vocabulary = vocabulary
        self._full: Sizes
        self._own: Sizes
        self._args: Namespace
        self._logits: PaddedLogits | None = None
        self._zigzag: Zigzag | None = None
        self._output_weights: list[Any] = []

    @property
    def key_copies(self) -> int:
        """How many copies of each query group's keys and values the reduced-TP replica has."""
        return key_copies(self._full, self._degree)

    @property
    def added_tokens(self) -> int:
        """The number of padding tokens in each sequence."""
        return self._own.sequence - self._full.sequence

    def resize(self, call: Call) -> Any:
        """Switch to the padded model sizes, once Megatron has derived its defaults."""
        validated = call()
        self.resize_flags(call.arguments["args"])
        return validated

    def resize_flags(self, args: Namespace) -> None:
        """Put the padded sizes into the validated `args`. Raises GuestUnfit."""
        # A job file may have been written for other flags, or for another version of Megatron.
        degrees, why_not_others = degrees_of(args)
        if why := why_no_guests(args) or ("" if self._degree in degrees else why_not_others):
            raise GuestUnfit(why)
        if stages := self._guest.stages:
            if why := why_same_stages(args):
                raise GuestUnfit(why)
            vars(args).update(pipeline_flags(args, stages, self._guest.chunks))
        self._full = sizes_of(args)
        self._args = args
        self._own = own = padded(self._full, self._degree, len(self._guest.replicas))
        vars(args).update(flags_of(own))
        args.group_query_attention = own.query_groups != own.heads
        args.sequence_parallel &= own.tensor > 1
        derived = {
            "tensor_parallel_num_weight_shards": own.tensor,
            "tensor_parallel_num_sequence_shards": own.tensor if args.sequence_parallel else None,
            "expert_tensor_parallel_num_weight_shards": own.expert_tensor,
        }
        vars(args).update({name: size for name, size in derived.items() if name in args})

    def warm_up(self, call: Call) -> Any:
        """Compile nothing in Megatron's warm-up, whose sequence and vocabulary lack the padding.

        After a second shape, torch.compile would use slower kernels, for dynamic shapes, for good.
        """
        with torch.compiler.set_stance("force_eager"):
            return call()

    def build(self, call: Call) -> None:
        from megatron.core import parallel_state

        self._check_config(call.arguments["config"])
        if self.added_tokens and self._full.context > 1:
            group = parallel_state.get_context_parallel_group()
            self._zigzag = Zigzag(self._full.sequence, self._own.sequence, group)
        real = self._get_vocabulary()
        rows = call.arguments["vocab_size"] = padded_vocabulary(
            real, self._full.tensor, self._degree
        )
        if rows > real:
            rank = parallel_state.get_tensor_model_parallel_rank()
            self._logits = PaddedLogits(real, rows, rank, self._degree)
        call()
        if pattern_of(call.arguments["self"]) != pattern_of(self._args):
            # Megatron would leave out the layers of the stages that this guest lacks.
            raise GuestUnfit("the script sets its hybrid layer pattern without the flags")

    def _check_config(self, config: Any) -> None:
        if kept := ", ".join(fp8.guest_flags(vars(config))):
            raise GuestUnfit(f"a guest must change {kept}, which the script sets without the flags")
        if self._guest.stages not in (0, config.pipeline_model_parallel_size):
            raise GuestUnfit("the script sets its pipeline-parallel size without the flags")
        if why := next(context_obstacles(vars(config), self._full, self._degree), ""):
            raise GuestUnfit(f"in the model's config, {why}")

    def mask_logits(self, model: Sequence[Any]) -> None:
        """Hide the vocabulary's padding from the cross entropy that the finished `model` has.

        A hook in its class would miss what a script assigns in a base class or in the object.
        """
        from megatron.core.utils import unwrap_model

        for chunk in unwrap_model(list(model)):
            if self._logits and chunk.post_process:
                loss = self._logits.masking(chunk.compute_language_model_loss)
                chunk.compute_language_model_loss = loss
                is_tied = chunk.share_embeddings_and_output_weights
                self._output_weights.append(
                    chunk.shared_embedding_or_output_weight()
                    if is_tied
                    else chunk.output_layer.weight
                )

    def check_gradients(self) -> None:
        """Raise GuestUnfit if the step's loss depended on the vocabulary's padding."""
        for weight in self._output_weights:
            if self._logits and weight.requires_grad:
                self._logits.check_gradient(weight.main_grad)

    def forward(self, call: Call) -> Any:
        given = call.arguments
        model = call.arguments["self"]
        # Each packed document has its own zigzag split, so one more document moves no token.
        zigzag = self._zigzag if given.get("packed_seq_params") is None else None
        added = self._pad_inputs(given, zigzag) if self.added_tokens else 0
        output = call()
        if not model.post_process:
            return output
        if zigzag:
            output = zigzag.to_script(output)
        elif added:
            output = output[:, :-added].contiguous()
        is_loss = given.get("labels") is not None
        return output if is_loss or not self._logits else self._logits.for_script(output)

    def _pad_inputs(self, given: dict[str, Any], zigzag: Zigzag | None) -> int:
        """Pad the model's inputs, and return how much longer they are on this rank.

        With packed sequences, the whole microbatch is one sequence.
        """
        packed = given.get("packed_seq_params")
        samples = 1 if packed is None else self._args.micro_batch_size
        context = self._full.context
        if packed is not None and self._full.experts and samples * context > 1:
            raise GuestUnfit("routers would not find the padding of the script's packed sequences")
        length = samples * self._full.sequence // context
        added = samples * self.added_tokens // context
        if given.get("labels") is not None and given.get("loss_mask") is None:
            # Multi-token prediction would count all positions.
            given["loss_mask"] = torch.ones_like(given["labels"])
        for name, value in _PER_TOKEN.items():
            if (tensor := given.get(name)) is None:
                continue
            if tensor.shape[-1] != length:
                raise GuestUnfit(f"the script passes {tensor.shape[-1]} {name} instead of {length}")
            real = zigzag.to_model(tensor) if zigzag else tensor
            given[name] = pad(real, (0, length + added - real.shape[-1]), value=value)
        # Context-parallel attention reads no mask.
        if context == 1 and (mask := given.get("attention_mask")) is not None:
            queries = added if mask.shape[-2] == length else 0
            given["attention_mask"] = pad(pad(mask, (0, added), value=True), (0, 0, 0, queries))
        if packed is not None:
            given["packed_seq_params"] = _with_last_document(packed, added * context)
        return added

    def build_router(self, call: Call) -> None:
        config = call.arguments["config"] = copy(call.arguments["config"])
        config.num_moe_experts = self._full.experts
        if self.added_tokens and config.moe_z_loss_coeff and not config.calculate_per_token_loss:
            # The z loss is a mean of the ranks' means, which cover unequal numbers of real tokens.
            ranks = self._degree * self._full.context
            config.moe_z_loss_coeff *= self._real_tokens() * ranks / self._full.sequence
        call()

    def route(self, call: Call) -> tuple[Tensor, Tensor]:
        hidden = call.arguments["input"]
        given = call.arguments.get("padding_mask")
        if self.added_tokens:
            is_padding = torch.arange(len(hidden), device=hidden.device) >= self._real_tokens()
            mask = is_padding[:, None].expand(hidden.shape[:2])
            call.arguments["padding_mask"] = mask if given is None else mask | given
        gates, is_chosen = call()
        if added := self._own.experts - self._full.experts:
            return pad(gates, (0, added)), pad(is_chosen, (0, added))
        return gates, is_chosen

    def _real_tokens(self) -> int:
        """Return the number of real tokens in this rank's part of a padded sequence."""
        from megatron.core import parallel_state

        real = self._zigzag.real_tokens if self._zigzag else self._full.sequence
        part = self._own.sequence // (self._degree * self._full.context)
        before = parallel_state.get_tensor_model_parallel_rank() * part
        return max(0, min(part, real - int(before)))


def _with_last_document(packed: Any, tokens: int) -> Any:
    """Return a copy of `PackedSeqParams` with the padding appended as one more document."""
    changed: dict[str, Any] = {}
    for name, value in vars(packed).items():
        if value is not None and name.startswith("cu_seqlens"):
            changed[name] = torch.cat([value, value[-1:] + tokens])
        elif value is not None and name.startswith("max_seqlen"):
            changed[name] = max(value, tokens)
        elif value is not None and name == "total_tokens":
            changed[name] = value + tokens
    return replace(packed, **changed)
