"""Identifies a checkpoint or a snapshot on disk, and tells which of two is newer."""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class Tier(StrEnum):
    """The storage of a state, as the journal names it: the nodes themselves, or --save."""

    LOCAL = "local"
    SHARED = "shared"


class CheckpointId(NamedTuple):
    """A checkpoint's ID: its last committed step, and the recovery generation that saved it."""

    step: int
    generation: int

    def precedes(self, other: CheckpointId) -> bool:
        """Return whether this checkpoint is older than `other`.

        The recovery generation is compared first, because it only grows. A later generation may
        have resumed from an older step, and what was saved beyond that step has been abandoned.
        """
        return (self.generation, self.step) < (other.generation, other.step)


INITIAL = CheckpointId(-1, 0)
"""The pseudo-checkpoint of the state before the first step, which is never saved."""
