"""Keeps what concerns only everstep's own, frozen loop out of the way of a Megatron user.

The description of a command, setting, fault, metric or journal event ends with such a note, if it
needs one. A description that is nothing but a note marks something that only that loop has.
"""

from typing import Final, NamedTuple

NOTE: Final = "On the frozen loop, "
"""The words with which a note begins. They must stand on one line."""
FROZEN: Final = "Only for everstep's own training loop (frozen)"
"""The title under which `--help` and `everstep config` list what only that loop has."""


class Description(NamedTuple):
    """The two parts of a description, either of which may be empty."""

    general: str
    note: str


def split_note(text: str) -> Description:
    """Separate a description from its note on the frozen loop."""
    general, opening, rest = text.partition(NOTE)
    return Description(general.rstrip(), opening + rest)
