"""The classification of a plan as an `Action`, and a description of what it changes. Pure.

The workers of the new plan are compared with those of the previous plan, and only the replicas that
changed are inspected. The plan's alternatives say why other changes were rejected.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TypeVar

from everstep.elastic.planning.placing.placement import Row, stages_in
from everstep.elastic.protocol.plan import Action
from everstep.elastic.protocol.topology import Layout, changed_coordinates
from everstep.health.events import DeviceId
from everstep.health.formatting import counted, with_period
from everstep.ntp.layout.coordinate import Coordinate

T = TypeVar("T")

FEW = 8
"""The most items that a message lists by name."""


def explain_first_plan(layout: Layout, ready: int, needed: int) -> str:
    """Describe the first plan of a run. `needed` is the job's full number of workers."""
    degrees = [replica.degree for replica in layout.replicas]
    if len(degrees) <= FEW:
        shown = "+".join(f"TP{degree}" for degree in degrees)
    else:
        counts = sorted(Counter(degrees).items(), reverse=True)
        shown = " + ".join(f"{count} x TP{degree}" for degree, count in counts)
    if ready < needed:
        there = f"{ready} of {needed} workers are ready"
    else:
        there = "the only worker is ready" if ready == 1 else f"all {ready} workers are ready"
    return f"{there}: {shown}"


def explain_change(
    before: Mapping[int, Row],
    rows: Mapping[int, Row],
    preferred: Mapping[Coordinate, DeviceId],
    stages: int,
    idle: int,
) -> tuple[Action, str]:
    """Return the kind of change between two worker placements, and a description for the user.

    `before` is the old placement, and `rows` is the new one. `idle` is the number of workers
    without a position.
    """
    old, new = changed_coordinates(before, rows)
    # A slot is active in all stages of its replica or in none, so the first represents them.
    lost = sorted(place for place in old.keys() - new.keys() if not place.stage)
    gained = sorted(place for place in new.keys() - old.keys() if not place.stage)
    resized = sorted({place.replica for place in old.keys() ^ new.keys()} & rows.keys())
    # A guest may also trade TP ranks for pipeline stages.
    shortened = [r for r in resized if len(rows[r]) < len(before.get(r, ()))]
    dropped = sorted(before.keys() - rows.keys())
    swapped = {p for p in new if p in old and old[p].device != new[p].device}
    if dropped:
        action = Action.DROP_REPLICA
    elif lost or shortened:
        action = Action.REDUCE_TP
    elif resized:
        action = Action.GROW_TP
    elif swapped:
        action = Action.SWAP_SPARE
    elif new:
        gpus = "GPU" if len(new) == 1 else "GPUs"
        return Action.CONTINUE, f"{counted(len(new), 'worker')} restarted on the same {gpus}"
    else:
        return Action.CONTINUE, "no worker was lost"
    home = {
        at._replace(stage=0) for at, member in new.items() if member.device == preferred.get(at)
    }
    away = [p for p in sorted(new) if new[p].device != preferred.get(p) or p in swapped]
    parts = [
        *few(f"{_name(place)} is vacant" for place in lost if place.replica in rows),
        *few(f"{_name(place)} returned" for place in gained if place in home),
        *few(away, lambda place: f"{new[place].device} takes {_name(place)}"),
        *few(f"replica {r} changes to {_sizes(rows[r], before.get(r), stages)}" for r in resized),
        *few(f"replica {replica} is dropped" for replica in dropped),
    ]
    if idle:
        parts.append("1 worker is idle" if idle == 1 else f"{idle} workers are idle")
    return action, ", ".join(parts)


def _sizes(row: Row, before: Row | None, usual_stages: int) -> str:
    stages = stages_in(row)
    is_usual = stages == stages_in(before or row) == usual_stages
    return f"TP{len(row) // stages}" + ("" if is_usual else f" x PP{stages}")


def _name(place: Coordinate) -> str:
    stage = f" stage {place.stage}" if place.stage else ""
    return f"replica {place.replica}{stage} TP rank {place.slot}"


def few(parts: Iterable[T], words: Callable[[T], str] = str) -> Iterator[str]:
    """Shorten a list for a message: yield its first `FEW` items, and then "N more like this"."""
    every = list(parts)
    yield from map(words, every[:FEW])
    if more := every[FEW:]:
        yield f"{len(more)} more like this"


def note_on_guests(text: str) -> str:
    """Return the sentence that must follow `text` if it is the first to name a guest, or ""."""
    return "A guest is a replica at reduced TP." if re.search(r"\b[Gg]uests?\b", text) else ""


def explaining_guests(text: str) -> str:
    """Return `text`, followed by what a guest is if it names one."""
    return f"{with_period(text)} {note}" if (note := note_on_guests(text)) else text
