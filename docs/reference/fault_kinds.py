"""The page of fault kinds and phases, from the docstrings of their enum members."""

from collections.abc import Iterator
from enum import StrEnum

from docs.reference.text import attribute_docstrings, blocks, prose, table
from everstep.elastic.faults.schema import FaultInjection, FaultPhase

INTRODUCTION = """
# Fault kinds

An injected fault has a `kind`, which says what happens, and may have a `phase`, which says when it
happens. [Rehearse a failure](failures.md#rehearse-a-failure) explains the faults file,
`everstep inject` and `everstep chaos`.

The arguments in the tables go into the fault's `args`. A fault of a worker process also accepts
`run: 2`, which makes it fire when the process runs the iteration's passes for the second time,
as in the first [replay](numerics.md#replays) of a NaN or a loss spike.

A job with a [guest](reduced-tp.md#guests-and-reduced-tp), a replica at reduced TP, has no replays.
"""


def page() -> str:
    """The Markdown of fault-kinds.md."""
    return blocks(
        INTRODUCTION,
        "## Kinds",
        table(["Kind", "What happens"], sorted(_rows(FaultInjection))),
        "## Phases",
        table(["Phase", "When the fault fires"], _rows(FaultPhase)),
    )


def _rows(members: type[StrEnum]) -> Iterator[tuple[str, str]]:
    docstrings = attribute_docstrings(members)
    return ((f"`{member}`", prose(docstrings[member.name])) for member in members)
