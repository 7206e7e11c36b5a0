"""The position of a rank in a job."""

from __future__ import annotations

from typing import NamedTuple


class Coordinate(NamedTuple):
    """The position of a rank: its data-parallel replica, pipeline stage and TP slot."""

    replica: int
    stage: int
    slot: int

    def __str__(self) -> str:
        stage = f" stage {self.stage}" if self.stage else ""
        return f"replica {self.replica}{stage} slot {self.slot}"
