"""The cost of a run's failures, compared with their cost under checkpoint and restart.

The hypothetical restarting job meets the same failures at the same times. It detects each as
quickly as this run did, gets a spare immediately, starts as quickly as this run started, and loses
half a checkpoint interval. Anything that the run has not measured is assumed in favor of the
restarting job. The module does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import AttemptFailedEntry
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.run_files.time_breakdown import RECOVERING, State, TimeBreakdown


class Cost(NamedTuple):
    """Seconds that a job lost, by cause."""

    detection: float
    recovery: float
    lost_work: float
    missing_gpus: float
    saves: float


@dataclass(frozen=True, slots=True)
class RestartCost:
    """The cost and goodput of this run (`own`) and of a job that restarts after each failure."""

    own: Cost
    own_goodput: float
    restarting: Cost
    restarting_goodput: float
    restarts: int
    startup: float
    """The seconds that a restart takes."""
    stall: float | None
    """The seconds for which a save blocks training, or None if the run has measured none."""
    interval: float
    """The seconds between two checkpoints of a job that would restart after every failure."""
    is_own_interval: bool
    """Whether `interval` is this run's own checkpoint interval. Otherwise it is Young's optimum for
    the failure rate."""


def restart_cost(
    seconds: Mapping[State, float],
    time_breakdown: TimeBreakdown,
    entries: Sequence[JournalEntry],
    stalls: Sequence[float],
) -> RestartCost | None:
    """Compare the run with a restarting job, or return None if no failure has stopped the run.

    `seconds` are the current totals of `time_breakdown`. Only the starts, plans, failed attempts
    and checkpoints among the journal `entries` are read. `stalls` are the seconds for which each
    save blocked training.
    """
    failed = sorted(_interruptions(time_breakdown, entries))
    productive, wall = seconds[State.PRODUCTIVE], sum(seconds.values())
    if not failed or productive <= 0:
        return None
    starts = list(_starts(entries))
    startup = seconds[State.STARTUP] / len(starts)
    stall = median(stalls) if stalls else None
    saves = seconds[State.CHECKPOINT]
    pairs = (pair for _, saved in starts for pair in pairwise(saved))
    # This run's recoveries and slow steps must not lengthen the restarting job's interval.
    gaps = [
        min(after.at - before.at, steps * time_breakdown.usual_seconds or math.inf)
        for before, after in pairs
        if (steps := after.step - before.step) > 0
    ]
    if gaps:
        interval = median(gaps)
    else:
        best = math.sqrt(2 * (stall or 0.0) * productive / len(failed))
        interval = max(best, time_breakdown.usual_seconds)
        saves += (stall or 0.0) * productive / interval if interval else 0.0
    detection = down = lost = 0.0
    training_since = starts[0][0] + startup
    for noticed, failed_at in failed:
        # A failure during or soon after a restart cannot lose more work than was done since.
        lost += min(interval / 2, max(0.0, failed_at - training_since))
        detection += max(0.0, noticed - max(failed_at, training_since))
        down += max(0.0, noticed + startup - max(noticed, training_since))
        training_since = noticed + startup
    own = Cost(
        detection=seconds[State.DETECT],
        recovery=sum(seconds[state] for state in RECOVERING if state is not State.DETECT),
        lost_work=seconds[State.REDO],
        missing_gpus=seconds[State.DEGRADED],
        saves=seconds[State.CHECKPOINT],
    )
    restarting = Cost(detection, down, lost, missing_gpus=0.0, saves=saves)
    return RestartCost(
        own=own,
        own_goodput=productive / wall,
        restarting=restarting,
        restarting_goodput=productive / (wall - sum(own) + sum(restarting)),
        restarts=len(failed),
        startup=startup,
        stall=stall,
        interval=interval,
        is_own_interval=bool(gaps),
    )


def _interruptions(
    time_breakdown: TimeBreakdown, entries: Sequence[JournalEntry]
) -> Iterator[tuple[float, float]]:
    """Yield when each cause of a restart was noticed, and when it happened."""
    handled = set()
    for recovery in time_breakdown.recoveries:
        # Failures that one recovery handled need one restart.
        if recovery.failures:
            noticed = min(failure.detected_at for failure in recovery.failures)
            handled |= {failure.generation for failure in recovery.failures}
            yield noticed, noticed - recovery.seconds[State.DETECT]
    # An exception or a deadlock needs one too, although no worker has failed.
    plans = (entry for entry in entries if isinstance(entry, PlanEntry) and not entry.saves_first)
    last = max((plan.generation for plan in plans), default=0)
    for attempt in (entry for entry in entries if isinstance(entry, AttemptFailedEntry)):
        if attempt.generation < last and attempt.generation not in handled:
            yield attempt.detected_at, attempt.detected_at


def _starts(entries: Sequence[JournalEntry]) -> Iterator[tuple[float, list[CheckpointEntry]]]:
    """Yield the start time and the saved checkpoints of each launch of the job.

    Launches that ended before their first plan are skipped. Node-local checkpoints do not count,
    because they are lost with their node.
    """
    launches: list[list[JournalEntry]] = []
    for entry in entries:
        if isinstance(entry, StartEntry | RestartEntry) or not launches:
            launches.append([])
        launches[-1].append(entry)
    for launch in launches:
        if any(isinstance(entry, PlanEntry) for entry in launch):
            saved = (entry for entry in launch if isinstance(entry, CheckpointEntry))
            yield launch[0].at, [entry for entry in saved if entry.tier != "local"]
