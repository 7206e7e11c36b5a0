"""Lets one call of Megatron's interleaved schedule run microbatch groups of different sizes.

The schedule needs a multiple of PP microbatches. Rather than pad 25 to 32 at PP8, a rank runs them
in groups of 9, 8 and 8, if the activations fit. Checkpoints keep the script's own group size.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from everstep.elastic.protocol.interleaving import forward_order
from everstep.trainer.hooks.wrapping import Call


class _LargestGroup(int):
    """The size of the largest microbatch group, in a pipeline of so many `stages`."""

    stages: int

    def __rmod__(self, _microbatches: int) -> int:
        # Megatron takes the remainder for the last group, and rejects one that is too short.
        return 0


@contextmanager
def grouped(chunk: Any, group: int, stages: int) -> Iterator[None]:
    """Let the schedule use groups of up to `group`, unless 0. No checkpoint stores it."""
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
