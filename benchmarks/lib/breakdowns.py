"""The time breakdown of a whole run at once, which everstep itself builds up line by line."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from operator import itemgetter

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.run_files.time_breakdown import StepLine, TimeBreakdown


def time_breakdown_of(entries: Sequence[JournalEntry], steps: Iterable[StepLine]) -> TimeBreakdown:
    """Return the time breakdown of a run from its journal entries and step lines."""
    time_breakdown = TimeBreakdown()
    timed = ((entry.at, entry) for entry in entries)
    lines: Iterator[tuple[float, JournalEntry | StepLine]] = ((line["at"], line) for line in steps)
    # If the times are equal, the last step is committed before the job ends.
    for _, entry in merge(lines, timed, key=itemgetter(0)):
        time_breakdown.add(entry)
    return time_breakdown
