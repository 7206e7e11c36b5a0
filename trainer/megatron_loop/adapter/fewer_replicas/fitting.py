"""Fits a step into GPU memory, with uneven microbatch groups and activation recomputation.

Both last for one call of Megatron's schedule, so that no checkpoint stores them, and steps of
different sizes can each have their own.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from typing import Any
from unittest.mock import patch

from everstep.elastic.protocol.interleaving import forward_order
from everstep.trainer.megatron_loop.adapter.fewer_replicas.limits import why_no_recomputation
from everstep.trainer.megatron_loop.adapter.wrapping import Call


class _LargestGroup(int):
    """The size of the largest microbatch group, in a pipeline of so many `stages`."""

    stages: int

    def __rmod__(self, _microbatches: int) -> int:
        # Megatron takes the remainder for the last group, and rejects one that is too short.
        return 0


@contextmanager
def grouped(chunk: Any, group: int, stages: int) -> Iterator[None]:
    """Let an interleaved schedule use groups of up to `group`, unless that is 0."""
    from megatron.core.utils import get_model_config

    if not group:
        yield
        return
    largest = _LargestGroup(group)
    largest.stages = stages
    with patch.object(get_model_config(chunk), "microbatch_group_size_per_vp_stage", largest):
        yield


def schedule_table(_step: object, call: Call) -> Any:
    given = call.arguments
    if not isinstance(group := given["microbatch_group_size_per_vp_stage"], _LargestGroup):
        return call()
    return forward_order(given["num_microbatches"], given["num_model_chunks"], group.stages, group)


@contextmanager
def recomputing(model: Sequence[Any], layers: int) -> Iterator[None]:
    """Recompute this rank's first `layers`, as Megatron's --recompute-method block would."""
    with ExitStack() as stack:
        for block in _recomputable_blocks(model) if layers else ():
            if own := min(layers, len(block.layers)):
                # The layers and the other virtual stages keep the config that they share.
                config = copy(block.config)
                config.recompute_granularity, config.recompute_method = "full", "block"
                config.recompute_num_layers = own
                stack.enter_context(patch.object(block, "config", config))
                layers -= own
        yield


def _recomputable_blocks(model: Sequence[Any]) -> Iterator[Any]:
    from megatron.core.models.gpt import GPTModel
    from megatron.core.utils import unwrap_model

    for chunk in unwrap_model(list(model)):
        # A script may build another model than its flags describe.
        if not isinstance(chunk, GPTModel) or why_no_recomputation(chunk.config):
            continue
        # A recomputed layer gets no gradients unless its input needs one.
        if not chunk.pre_process or any(it.requires_grad for it in chunk.embedding.parameters()):
            yield chunk.decoder
