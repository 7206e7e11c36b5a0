"""The training that a kill has cost, from the records of the GPU check's script. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

WHOLE_ITERATIONS = 3
"""So many in a row at full size end an event. The later ones catch what a recovery has put off."""


class LostTraining(NamedTuple):
    """The seconds by which the job has fallen behind an undisturbed one."""

    pause: float
    """This includes the interrupted iteration, and what makes the next one slow."""
    repeated: float
    slower: float
    rejoin: float

    @property
    def total(self) -> float:
        return sum(self)


def lost_training(records: Sequence[Mapping[str, Any]]) -> LostTraining | None:
    """Return what the kill has cost, or None until the job is whole again."""
    killed = next((it for it in records if it["event"] == "kill"), None)
    if killed is None:
        return None
    ends = [it for it in records if it["event"] == "step" and it["rank"] == 0]
    before = [it for it in ends if it["at"] < killed["at"]]
    after = ends[len(before) :]
    last = before[-1]
    if [it["ranks"] for it in after[-WHOLE_ITERATIONS:]] != [last["ranks"]] * WHOLE_ITERATIONS:
        return None

    step = median(later["at"] - earlier["at"] for earlier, later in pairwise(before))
    pause = after[0]["at"] - last["at"] - step
    repeated = (last["iteration"] + 1 - after[0]["iteration"]) * step
    slower = rejoin = 0.0
    for earlier, later in pairwise(after):
        lost = later["at"] - earlier["at"] - (later["iteration"] - earlier["iteration"]) * step
        if later["ranks"] > earlier["ranks"]:
            rejoin += lost
        else:
            slower += lost
    return LostTraining(pause, repeated, slower, rejoin)
