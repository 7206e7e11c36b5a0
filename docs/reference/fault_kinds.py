"""The page of fault kinds and phases, from the docstrings of their enum members."""

from collections.abc import Iterator
from enum import StrEnum

from docs.reference.text import attribute_docstrings, blocks, prose, table
from everstep.elastic.faults.schema import FaultInjection, FaultPhase

INTRODUCTION = """
# Fault kinds

An injected fault has a `kind`, which says what happens, and may have a `phase`, which says when it
happens. [Inject faults](faults.md) explains the faults file, `everstep inject` and
`everstep chaos`.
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
    for member in members:
        yield f"`{member}`", prose(docstrings.get(member.name, ""))
