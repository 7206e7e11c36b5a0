"""Routes tensor elements between full-TP replicas and a guest. Pure.

A guest is a replica that runs on fewer GPUs. Each rank describes the elements that it
sends or receives as blocks of the model's global tensors. A message between two ranks is the
intersection of their blocks, which both ranks compute in the same way. A guest's padding lies
outside the tensors of the full replicas, so it is never sent.

For both weights and reduced gradients, an element is sent by one of its copies and received by all
of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from math import prod
from typing import NamedTuple

from everstep.ntp.layout.boxes import Box, Shape


class Block(NamedTuple):
    """A rectangular slice, `box`, of the tensor `name`.

    `whole` is the tensor's unsharded shape, including any padding in this rank's model.
    """

    name: str
    box: Box
    whole: Shape
    is_duplicate: bool = False
    """Whether another block has the same elements, so that the values of both must be added. This
    applies to the gradients of keys and values that a reduced-TP guest replica has several copies
    of."""


class Overlap(NamedTuple):
    """A tensor slice, `box`, that one rank sends to another.

    Each rank has a list of the slices (`Block`s) that it sends or receives. `box` lies within entry
    `given` of the sender's list, and within entry `taken` of the receiver's list.
    """

    given: int
    taken: int
    box: Box


def overlaps(gives: Sequence[Block], takes: Sequence[Block]) -> list[Overlap]:
    """Return the overlaps of a sender's tensor slices with a receiver's, in the sender's order."""
    by_name: defaultdict[str, list[int]] = defaultdict(list)
    for number, block in enumerate(takes):
        by_name[block.name].append(number)
    return [
        Overlap(given, taken, box)
        for given, block in enumerate(gives)
        for taken in by_name.get(block.name, ())
        if (box := block.box.common(takes[taken].box)).size
    ]


def in_messages(all_pieces: Iterable[Overlap], most: int) -> list[list[Overlap]]:
    """Pack tensor slices into messages of at most `most` elements, unless one row is larger."""
    messages: list[list[Overlap]] = []
    free = 0
    for piece in all_pieces:
        (first, *at), (rows, *row) = piece.box
        for start in range(0, rows, step := max(1, most // prod(row))):
            box = Box((first + start, *at), (min(step, rows - start), *row))
            if box.size > free:
                messages.append([])
                free = most
            messages[-1].append(piece._replace(box=box))
            free -= box.size
    return messages


def coverage_error(
    takes: Sequence[Block], givers: Sequence[Sequence[Block]], *, is_padded: bool
) -> str:
    """Describe a tensor whose elements a rank would not receive exactly once, or return "".

    `takes` has the tensor slices that the rank needs, and `givers` has the slices of each sender.
    If the receiver's model `is_padded`, its padding is not checked.
    """
    arriving = [0] * len(takes)
    for gives in givers:
        for piece in overlaps(gives, takes):
            arriving[piece.taken] += 0 if gives[piece.given].is_duplicate else piece.box.size
    wholes = {block.name: block.whole for gives in givers for block in gives}
    for (name, box, _, _), count in zip(takes, arriving, strict=True):
        origin = (0,) * len(box.shape)
        real = box.common(Box(origin, wholes.get(name, origin))) if is_padded else box
        if count != real.size:
            return f"{count} values would arrive for {real.size} elements of {name}"
    return ""
