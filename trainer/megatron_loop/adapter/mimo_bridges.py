"""Has fewer encoder replicas, or those of a smaller language model, deliver the right embeddings.

Megatron's bridge still moves them. `elastic.planning.module_grids` says which ones are due. An
encoder's backward pass gets gradients only for the rows that it has delivered, so over a step each
row counts once, even if its batch ran several times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from fractions import Fraction
from math import floor
from typing import Any

import torch
from torch import Tensor

from everstep.elastic.planning.module_grids import Bridge, Piece
from everstep.trainer.megatron_loop.adapter.wrapping import Call, around

PRIVATE = (
    "megatron.core.pipeline_parallel.bridge_communicator:BridgeCommunicator._batch_dim",
    "megatron.core.pipeline_parallel.bridge_communicator:BridgeCommunicator._communicate_shapes",
    "megatron.core.pipeline_parallel.bridge_communicator:"
    "BridgeCommunicator._split_tensor_at_batch_dim",
)

_SPLIT_SIZES = "_mimo_bridge_split_sizes"
"""The attribute of a tensor that tells Megatron's bridge how many rows each peer gets."""

Deliveries = Sequence[Sequence[Piece]]


def batches_of(deliveries: Deliveries) -> list[int]:
    """The batches that an encoder replica runs in a round, in order."""
    return sorted({piece.batch for pieces in deliveries for piece in pieces})


def encoder_step(
    script: Callable[..., Any], sizes: Bridge, rounds: Iterator[Deliveries], communicator: Any
) -> Callable[..., Any]:
    """The script's forward step, for an encoder replica that makes these deliveries."""
    bridges = {each.src_module_name: each for each in communicator.bridge_comms}
    parts = max(1, sizes.full_languages // sizes.full_encoders)

    def forward(*given: Any, **named: Any) -> tuple[dict[str, Tensor], Any]:
        deliveries, outputs = next(rounds), dict[str, dict[int, Tensor]]()
        for batch in batches_of(deliveries):
            by_encoder, loss_function = script(*given, **named)
            for name, output in by_encoder.items():
                outputs.setdefault(name, {})[batch] = output
        joined = {name: _join(outputs[name], deliveries, parts, bridges[name]) for name in outputs}
        return joined, loss_function

    return forward


def _join(outputs: Mapping[int, Tensor], deliveries: Deliveries, parts: int, bridge: Any) -> Tensor:
    """In the full job, each of the `outputs` is split into so many `parts`."""
    axis = bridge._batch_dim

    def rows(piece: Piece) -> Tensor:
        output = outputs[piece.batch]
        with torch.no_grad():
            sizes = [each.shape[axis] for each in bridge._split_tensor_at_batch_dim(output, parts)]
        start, stop = _row(sizes, piece.start), _row(sizes, piece.stop)
        return output.narrow(axis, start, stop - start)

    taken = [[rows(piece) for piece in pieces] for pieces in deliveries]
    joined = torch.cat([each for some in taken for each in some], axis)
    setattr(joined, _SPLIT_SIZES, [sum(each.shape[axis] for each in some) for some in taken])
    return joined


def _row(sizes: Sequence[int], fraction: Fraction) -> int:
    """The row at this fraction of an output, whose parts have as many samples and these `sizes`."""
    part, within = divmod(fraction * len(sizes), 1)
    return sum(sizes[:part]) + (floor(sizes[part] * within) if within else 0)


class UnevenFanIn:
    """Returns to each encoder replica as many rows of the gradient as it has sent. Megatron's
    bridge splits a gradient evenly, which the pieces of a batch need not be."""

    def __init__(self, bridge: Any) -> None:
        self._bridge, self._received = bridge, deque[list[int]]()
        around(bridge, "_communicate_shapes", self._note_shapes)
        around(bridge, "_split_tensor_at_batch_dim", self._split)

    def step_begins(self) -> None:
        """What an evaluation has received gets no gradient."""
        self._received.clear()

    def _note_shapes(self, call: Call) -> Any:
        forward, _ = shapes = call()
        if forward:
            self._received.append([shape[self._bridge._batch_dim] for shape in forward])
        return shapes

    def _split(self, call: Call) -> Any:
        setattr(call.arguments["aggregated_tensor"], _SPLIT_SIZES, self._received.popleft())
        return call()
