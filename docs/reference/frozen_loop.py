"""The frozen loop's reference page, with what the general reference pages leave out."""

from docs.reference import api, commands, fault_kinds, journal, metrics
from docs.reference.text import blocks

INTRODUCTION = """
# Reference of the frozen loop

This page has what [this loop](own-loop/index.md) adds to the general [commands](commands.md),
[fault kinds](fault-kinds.md), [metrics](metrics.md) and [journal events](journal.md), or changes in
them. What those say about snapshots, guests, bans, levels of protection and recovery in place does
not apply to it. Nor do `everstep verify`, `everstep rollback`, `everstep data batch` and
`everstep.register_state`.
"""


def page() -> str:
    """The Markdown of own-loop/reference.md."""
    modules = (commands, api, fault_kinds, metrics, journal)
    return blocks(INTRODUCTION, *(module.frozen_part() for module in modules))
