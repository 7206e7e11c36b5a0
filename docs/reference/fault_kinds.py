"""The page of fault kinds and phases, from the docstrings of their enum members."""

from collections.abc import Callable, Iterator
from enum import StrEnum

from docs.reference.text import attribute_docstrings, blocks, general, note, table
from everstep.elastic.faults.schema import FaultInjection, FaultPhase

INTRODUCTION = """
# Fault kinds

An injected fault has a `kind`, which says what happens, and may have a `phase`, which says when it
happens. [Inject faults](faults.md) explains the faults file, `everstep inject` and
`everstep chaos`.

The arguments in the tables go into the fault's `args`. A fault of a worker process also accepts
`run: 2`, which makes it fire in the second run of an iteration that had a NaN or a loss spike.
The third run is usually the one on other GPUs.

A [guest](reduced-tp.md#guests) never reruns an iteration.
"""


def page() -> str:
    """The Markdown of fault-kinds.md."""
    return blocks(
        INTRODUCTION,
        "## Kinds",
        table(["Kind", "What happens"], sorted(_rows(FaultInjection, general))),
        "## Phases",
        table(["Phase", "When the fault fires"], _rows(FaultPhase, general)),
    )


def frozen_part() -> str:
    """The kinds and phases that only the frozen loop has, or that differ there."""
    return blocks(
        "## Fault kinds",
        table(["Kind", "On this loop"], sorted(_rows(FaultInjection, note))),
        table(["Phase", "On this loop"], _rows(FaultPhase, note)),
    )


def _rows(members: type[StrEnum], part_of: Callable[[str], str]) -> Iterator[tuple[str, str]]:
    docstrings = attribute_docstrings(members)
    for member in members:
        if text := part_of(docstrings[member.name]):
            yield f"`{member}`", text
