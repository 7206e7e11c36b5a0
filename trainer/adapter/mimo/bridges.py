"""Routes the embeddings of a MIMO model when its encoders or language model have fewer replicas.

Megatron's bridge communicator still moves the embeddings, and `elastic.planning.shape.module_grids`
says which ones each language model replica needs. An encoder's backward pass gets gradients only
for the embedding rows that it has sent. Each row therefore counts once per step, even if its batch
ran several times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from fractions import Fraction
from math import floor
from typing import Any

import torch
from torch import Tensor

from everstep.elastic.planning.shape.module_grids import BatchSegment, Bridge
from everstep.trainer.hooks.wrapping import Call, around

_SPLIT_SIZES = "_mimo_bridge_split_sizes"
"""The attribute of a tensor that tells Megatron's bridge communicator between MIMO modules how many
rows each peer gets."""

Deliveries = Sequence[Sequence[BatchSegment]]


def batches_of(deliveries: Deliveries) -> list[int]:
    """Return the sorted numbers of the batches that an encoder must run for these embeddings."""
    return sorted({piece.batch for pieces in deliveries for piece in pieces})


def encoder_step(
    script: Callable[..., Any], sizes: Bridge, rounds: Iterator[Deliveries], communicator: Any
) -> Callable[..., Any]:
    """Wrap an encoder's forward step to compute the embeddings that the language model needs.

    Each call takes the next item of `rounds`, which lists the embeddings to send for one microbatch
    of every language model replica.
    """
    bridges = {bridge.src_module_name: bridge for bridge in communicator.bridge_comms}
    parts = max(1, sizes.full_languages // sizes.full_encoders)

    def forward(*args: Any, **kwargs: Any) -> tuple[dict[str, Tensor], Any]:
        deliveries = next(rounds)
        outputs = dict[str, dict[int, Tensor]]()
        for batch in batches_of(deliveries):
            by_encoder, loss_function = script(*args, **kwargs)
            for name, output in by_encoder.items():
                outputs.setdefault(name, {})[batch] = output
        joined = {name: _join(outputs[name], deliveries, parts, bridges[name]) for name in outputs}
        return joined, loss_function

    return forward


def _join(outputs: Mapping[int, Tensor], deliveries: Deliveries, parts: int, bridge: Any) -> Tensor:
    """Concatenate the embeddings that this encoder replica must send to the language model.

    `outputs` has the encoder's output for each batch. `deliveries` lists the slices of those
    outputs that each receiving replica of the language model needs. At the job's original size,
    each output is split among `parts` replicas of the language model.
    """
    axis = bridge._batch_dim

    def rows(piece: BatchSegment) -> Tensor:
        output = outputs[piece.batch]
        with torch.no_grad():
            sizes = [part.shape[axis] for part in bridge._split_tensor_at_batch_dim(output, parts)]
        start = _row(sizes, piece.start)
        stop = _row(sizes, piece.stop)
        return output.narrow(axis, start, stop - start)

    taken = [[rows(piece) for piece in pieces] for pieces in deliveries]
    joined = torch.cat([part for some in taken for part in some], axis)
    setattr(joined, _SPLIT_SIZES, [sum(part.shape[axis] for part in some) for some in taken])
    return joined


def _row(sizes: Sequence[int], fraction: Fraction) -> int:
    """Return the row of an encoder's output at which the first `fraction` of the samples ends.

    The batch's samples form equally large groups, and `sizes` has the number of output rows of each
    group.
    """
    part, within = divmod(fraction * len(sizes), 1)
    return sum(sizes[:part]) + (floor(sizes[part] * within) if within else 0)


class UnevenFanIn:
    """The wrappers that let encoder replicas send embedding tensors of different sizes.

    Megatron's bridge communicator concatenates the embeddings that it receives, and splits their
    gradient evenly. These wrappers split the gradient by the sizes that were actually received.
    """

    def __init__(self, bridge: Any) -> None:
        self._bridge = bridge
        self._received = deque[list[int]]()
        around(bridge, "_communicate_shapes", self._note_shapes)
        around(bridge, "_split_tensor_at_batch_dim", self._split)

    def step_begins(self) -> None:
        """Forget the embedding shapes recorded in an evaluation, which has no backward pass."""
        self._received.clear()

    def _note_shapes(self, call: Call) -> Any:
        forward, _ = shapes = call()
        if forward:
            self._received.append([shape[self._bridge._batch_dim] for shape in forward])
        return shapes

    def _split(self, call: Call) -> Any:
        setattr(call.arguments["aggregated_tensor"], _SPLIT_SIZES, self._received.popleft())
        return call()
