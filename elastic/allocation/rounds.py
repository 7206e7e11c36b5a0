"""Rounds of torchrun's agents: when one begins, and who has which rank. Pure.

An agent is known by its host's name. It keeps its rank from round to round, so that what it has
cached stays of use, unless the round is too small for that rank. No round begins while an agent of
the last one still works.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class Seat(msgspec.Struct, frozen=True):
    """An agent that lives. Unless the newest round has this very seat, it waits for the next. It
    serves a store at `host` and `port`; `id` is new each time that it comes."""

    id: str
    host: str
    port: int


class Round(msgspec.Struct, frozen=True):
    """`seats` are in the order of ranks, by name."""

    number: int = 0
    seats: dict[str, Seat] = {}


def next_round(last: Round, seats: Mapping[str, Seat], least: int, most: int) -> Round | None:
    """The round of those who are there; None: they are too few, or some still work."""
    if len(seats) < least or working(last, seats):
        return None
    names = [*(name for name in last.seats if name in seats), *sorted({*seats} - {*last.seats})]
    size = min(len(names), most)
    kept = {rank: name for rank, name in enumerate(last.seats) if rank < size and name in seats}
    placed = set(kept.values())
    others = (name for name in names if name not in placed)
    ranked = (kept.get(rank) or next(others) for rank in range(size))
    return Round(last.number + 1, {name: seats[name] for name in ranked})


def working(last: Round, seats: Mapping[str, Seat]) -> int:
    """How many agents work in the newest round."""
    return sum(seats.get(name) == seat for name, seat in last.seats.items())


def waiting(last: Round, seats: Mapping[str, Seat], most: int) -> int:
    """How many wait, and would have a place in the next round: a spare interrupts nobody."""
    return min(len(seats), most) - working(last, seats)
