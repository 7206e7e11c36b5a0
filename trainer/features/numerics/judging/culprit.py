"""Identifies the GPU of a replica that computed a wrong result.

This module does no I/O. Each rank reports the sequence number of the first wrong tensor that it
sent to other ranks (`numerics.traces`). A tensor is
wrong if it is not finite, or differs from another run of the same samples. All ranks of a
tensor-parallel group take part in the same collectives, so one rank's error spreads to everything
that the others send later. The smallest sequence number therefore identifies the rank. A pipeline
stage is not to blame if its first wrong tensor came from another stage.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from everstep.ntp.layout.coordinate import Coordinate

CLEARLY = 4
"""Two checksums must differ by more than this multiple of the tolerance to clearly blame a GPU."""


@dataclass(frozen=True, slots=True)
class FirstWrong:
    """The first incorrect tensor, such as one with a NaN, that a rank exchanged during a step.

    `number` is its position among the tensors that the rank exchanged, or None if all were correct.
    `is_foreign` is true if the tensor came from another pipeline stage.
    """

    number: int | None
    is_foreign: bool = False


def find_culprit(signs: Mapping[Coordinate, FirstWrong]) -> Coordinate | None:
    """Return the coordinate of the rank that was wrong first.

    Returns None if no rank was wrong, or several were wrong at the same point. The data or the
    model may then be the cause.
    """
    stages: defaultdict[tuple[int, int], list[tuple[int, Coordinate]]] = defaultdict(list)
    for coordinate, sign in signs.items():
        if sign.number is not None:
            stages[coordinate.replica, coordinate.stage].append((sign.number, coordinate))
    firsts = map(_first, stages.values())
    culprits = [
        coordinate
        for coordinate in firsts
        if coordinate is not None and not signs[coordinate].is_foreign
    ]
    return culprits[0] if len(culprits) == 1 else None


def _first(group: Iterable[tuple[int, Coordinate]]) -> Coordinate | None:
    (number, coordinate), *others = sorted(group)
    return None if others and others[0][0] == number else coordinate
