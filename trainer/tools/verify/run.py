"""A finished job of ``everstep verify``, and what its records have measured. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile
from statistics import median
from typing import TypeVar

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry, FaultInjectedEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.trainer.tools.verify.records import Process

Entry = TypeVar("Entry", bound=JournalEntry)


@dataclass(frozen=True)
class Run:
    """The records of a job, with the `problem` that ended it early, if any."""

    processes: Sequence[Process]
    journal: Sequence[JournalEntry] = ()
    problem: str = ""
    launched_at: float = 0.0

    @property
    def first_ranks(self) -> list[Process]:
        """The processes with which the job began."""
        return [*{it.rank: it for it in reversed(self.processes)}.values()][::-1]

    def ranks_in(self, step: int) -> list[Process]:
        """Return the processes that were the last to record their state in a step."""
        return [*{it.rank: it for it in self.processes if step in it.states}.values()]

    def entries(self, kind: type[Entry]) -> list[Entry]:
        """Return the journal's entries of one kind."""
        return [entry for entry in self.journal if isinstance(entry, kind)]

    def before_lost_gpu(self) -> Run:
        """Return this run without the entries about the plans that follow the loss of a GPU."""
        lost_at = min((it.fired_at for it in self.entries(FaultInjectedEntry)), default=math.inf)
        earlier = takewhile(
            lambda it: not isinstance(it, PlanEntry) or it.at < lost_at, self.journal
        )
        return replace(self, journal=[*earlier])

    def recovery_seconds(self, failed_at: float, step: int, new: Process) -> dict[str, float]:
        """Split the time from a failure in `step` until the process `new` has come as far."""
        detections = [it.at for it in self.entries(FailureEntry) if it.at >= failed_at]
        plans = [it.at for it in self.entries(PlanEntry) if it.at <= new.start.built_at]
        digesting = sum(state.seconds for state in new.states.values() if state.step < step)
        ends = {
            "detect": min(detections, default=failed_at),
            "replace": max(plans, default=failed_at),
            "start": new.start.built_at,
            "load": new.updates[min(new.updates)].at,
            "redo": new.updates[max(step, min(new.updates))].at - digesting,
        }
        seconds = {}
        reached = failed_at
        for phase, end in ends.items():
            seconds[phase] = max(0.0, end - reached)
            reached = max(reached, end)
        return seconds


def step_seconds(process: Process, steps: range) -> float | None:
    """Return the median time between the updates of `steps`, without the probe's digests."""
    updates = [process.updates[step] for step in steps if step in process.updates]
    times = [b.at - a.at for a, b in pairwise(updates) if a.step not in process.states]
    return median(times) if times else None


def peak_bytes(ranks: Sequence[Process], step: int) -> int | None:
    """Return the most GPU memory that any rank's tensors have taken until a step's update."""
    return (
        max((it.updates[step].peak_bytes for it in ranks if step in it.updates), default=0) or None
    )
