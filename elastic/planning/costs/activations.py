"""The activations that a pipeline's fullest GPU keeps for its backward passes. Pure."""

from __future__ import annotations

from functools import lru_cache
from math import ceil
from typing import NamedTuple

from everstep.elastic.planning.shape.model_sizes import Load
from everstep.elastic.protocol.gpu_memory import NOTHING, Recomputed
from everstep.elastic.protocol.interleaving import forward_order

STEADY_GROUPS = 5
"""The number of microbatch groups after which an interleaved schedule only repeats itself."""


class Schedule(NamedTuple):
    """How a replica runs a step."""

    microbatches: float
    group: int = 0
    """The largest group of an interleaved pipeline, or 0 for the script's own."""
    recomputed: Recomputed = NOTHING


@lru_cache(maxsize=2**14)
def peak_activations(load: Load, stages: int, chunks: int, schedule: Schedule) -> float:
    """Return the bytes per sample of a microbatch in the first stage or the last, if it has more.

    The `schedule` must name its group.
    """
    # These are the forward passes before the first backward pass (`get_pp_rank_microbatches`).
    in_last = (chunks - 1) * schedule.group + 1
    in_first = in_last + (stages - 1) * (2 if chunks > 1 else 1)
    first, last = (_kept(load, stages, chunks, schedule, it) for it in (in_first, in_last))
    swiglu, layers = schedule.recomputed
    if layers:
        again = load.whole_layer
    elif swiglu:
        again = load.recomputed + load.swiglu
    else:
        again = load.recomputed
    return max(first, last + load.logits) + again


def _kept(load: Load, stages: int, chunks: int, schedule: Schedule, in_flight: int) -> float:
    """Return the peak of a rank whose forward passes are `in_flight` ahead of the backward ones."""
    layers = load.layers / chunks
    swiglu, whole = schedule.recomputed
    of_layer = load.kept / load.layers
    if swiglu:
        of_layer -= load.swiglu
    counts = (min(layers, max(0, whole - chunk * layers)) for chunk in range(chunks))
    of_chunks = [count * load.layer_input + (layers - count) * of_layer for count in counts]
    if of_chunks[0] == of_chunks[-1]:
        return min(in_flight, schedule.microbatches * chunks) * of_chunks[0]
    # Full groups keep most, so that the result also holds for any smaller step.
    count = schedule.group * ceil(min(schedule.microbatches / schedule.group, STEADY_GROUPS))
    order = [chunk for _, chunk in forward_order(count, chunks, stages, schedule.group)]
    peak = kept = sum(of_chunks[chunk] for chunk in order[:in_flight])
    # Backward passes come in the same order, but count the virtual stages from the last.
    for forward, backward in zip(order[in_flight:], order, strict=False):
        kept += of_chunks[forward] - of_chunks[-1 - backward]
        peak = max(peak, kept)
    return peak
