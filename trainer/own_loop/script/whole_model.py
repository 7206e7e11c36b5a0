"""Presents one rank's shard of the model to a script's loss function as an unsharded model.

Megatron scripts assume a fixed parallel layout: in some pipeline stages, the first TP rank reads a
batch and broadcasts it with fixed sizes. Here every rank reads the batch, and megatron-core's
`parallel_state` tells the script that it is the only rank. The real TP group is visible only inside
the model. The same script is therefore correct at any TP degree and in any pipeline stage.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from functools import cache
from typing import Any

import torch.nn.functional as functional
from torch import Tensor

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.global_state import register, using_groups
from everstep.ntp.uneven.model.measure import FakeGroup
from everstep.trainer.own_loop.script.token_ids import IGNORED_LABEL, Checked, checked


class _Lone(FakeGroup):
    """A process group with one rank, registered so that torch accepts it as its own."""

    def __init__(self) -> None:
        super().__init__()
        register(self)

    def broadcast(self, *_: Any) -> Any:
        return self


@cache
def lone_groups() -> Any:
    """Fill Megatron's `parallel_state` with process groups that contain only this rank.

    Returns the matching ProcessGroupCollection.
    """
    from megatron.core import parallel_state
    from megatron.core.process_groups_config import ProcessGroupCollection

    lone = _Lone()
    for name, value in vars(parallel_state).items():
        if value is None and "GTP" not in name and "GROUPS" not in name:
            if "_GROUP" in name:
                setattr(parallel_state, name, lone)
            elif "_GLOBAL_RANKS" in name:
                setattr(parallel_state, name, [0])
    axes = ("tp", "pp", "cp", "dp", "dp_cp", "tp_cp", "mp", "ep", "embd")
    return ProcessGroupCollection(**dict.fromkeys(axes, lone))


def alone(group: Any = None) -> AbstractContextManager[None]:
    """Return a context in which Megatron's `parallel_state` shows this rank as the only rank.

    If `group` is given, it is the TP group, and the other groups still have only this rank.
    """
    lone = lone_groups().tp
    return using_groups(lone if group is None else group, lone)


class HiddenStates(BaseException):
    """Raised to leave the loss function early in a model chunk that outputs only hidden states."""


class WholeModel:
    """The model that the loss function receives. It exposes no parameters, as they are sharded."""

    step = samples_before = 0
    vp_stage = None
    pre_process = post_process = True

    def __init__(self, chunk: Any, config: Any, length: int, padded: int) -> None:
        self.config, self.training, self.pg_collection = config, chunk.training, lone_groups()
        self._chunk, self._length, self._padding = chunk, length, padded - length
        self.calls: list[Tensor | None] = []
        """The attention mask of each call of the model."""
        self.ids: list[Checked] = []
        """The token ids of the call, and its labels if it had any."""
        self.output: Tensor | None = None
        """The tensor that the call of the model returned."""

    def __call__(
        self,
        input_ids: Tensor,
        position_ids: Tensor | None = None,
        attention_mask: Tensor | None = None,
        *,
        labels: Tensor | None = None,
        loss_mask: Tensor | None = None,
        **others: Any,
    ) -> Tensor:
        """Run the model like GPTModel, with causal attention. The label -100 has a loss of 0."""
        from megatron.core.tensor_parallel import reduce_from_tensor_model_parallel_region

        self._check(input_ids, labels, others)
        chunk, vocabulary = self._chunk, len(self._chunk.local_rows)
        self.ids = [checked("token", input_ids.long(), vocabulary)]
        ignored = None
        if labels is not None:
            ignored = labels.long() == IGNORED_LABEL
            self.ids.append(checked("label", labels.long(), vocabulary, ignored))
            labels = self.ids[-1].safe
            if self.config.mtp_num_layers:
                loss_mask = ~ignored if loss_mask is None else loss_mask * ~ignored
        self.calls.append(attention_mask)
        tokens, positions, targets, mask = (
            ids if ids is None or not self._padding else functional.pad(ids, (0, self._padding))
            for ids in (self.ids[0].safe, position_ids, labels, loss_mask)
        )
        with alone(chunk.slot.group):
            output: Tensor = chunk(tokens, positions, None, labels=targets, loss_mask=mask)
        if not chunk.chunk.has_output:
            raise HiddenStates(output)
        output = output[:, : self._length].contiguous()
        if ignored is not None:
            self.output = output.masked_fill(ignored, 0.0)
            return self.output
        rows = chunk.local_rows
        own = output.index_select(-1, rows.clamp(min=0)).masked_fill(rows < 0, 0)
        logits: Tensor = reduce_from_tensor_model_parallel_region(own, group=chunk.slot.group)
        self.output = chunk.slot.context.whole(logits) if chunk.slot.context else logits
        return self.output

    forward = __call__

    def _check(self, tokens: Tensor, labels: Tensor | None, others: Mapping[str, Any]) -> None:
        if self.calls:
            raise ModelRefused(
                "The loss function calls the model twice, but a pipeline allows only one call."
            )
        if tokens.ndim != 2 or tokens.shape[1] != self._length:
            raise ModelRefused(
                f"The model is called with tokens of shape {list(tokens.shape)}, but "
                f"train.seq_length is {self._length}. Pass tokens of shape [batch, {self._length}]."
            )
        if labels is not None and labels.shape != tokens.shape:
            raise ModelRefused(
                f"The model is called with labels of shape {list(labels.shape)} and tokens of "
                f"shape {list(tokens.shape)}. Pass one label for each token."
            )
        if any(ids is not None and ids.is_floating_point() for ids in (tokens, labels)):
            raise ModelRefused("The model is called with floating-point ids. Pass integers.")
        if labels is None and self.config.mtp_num_layers:
            raise ModelRefused("mtp_num_layers needs the labels. Call the model with labels=.")
        for name, value in others.items():
            if value is not None and name != "runtime_gather_output":
                raise ModelRefused(
                    f"The model is called with {name}, which everstep's loop does not support. "
                    "Remove that argument."
                )
