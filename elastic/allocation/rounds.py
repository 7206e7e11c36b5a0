"""The rules for when a rendezvous round of torchrun's agents starts, and for assigning ranks.

An agent is identified by its host name. It keeps its rank from round to round so that its caches
stay useful, unless the new round is too small for that rank. No round starts while an agent of the
previous round is still running its workers.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class Seat(msgspec.Struct, frozen=True):
    """The registration of a live torchrun agent, which serves a TCPStore at `host` and `port`.

    `id` changes each time the agent joins. An agent belongs to the latest rendezvous round only if
    that round lists it with its current `id`, and otherwise waits for the next round.
    """

    id: str
    host: str
    port: int


class Round(msgspec.Struct, frozen=True):
    """One rendezvous round. `seats` maps agents' names to their registrations, in rank order."""

    number: int = 0
    seats: dict[str, Seat] = {}


def next_round(last: Round, seats: Mapping[str, Seat], least: int, most: int) -> Round | None:
    """Return the next rendezvous round, or None if agents are too few or still run workers."""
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
    """Return the number of torchrun agents still running workers of the latest rendezvous round."""
    return sum(seats.get(name) == seat for name, seat in last.seats.items())


def waiting(last: Round, seats: Mapping[str, Seat], most: int) -> int:
    """Return the number of waiting agents that would get a rank in the next round.

    Spares do not count, so they never interrupt the running round.
    """
    return min(len(seats), most) - working(last, seats)
