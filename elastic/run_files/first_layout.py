"""Finds up to which iteration a run has kept its first layout, from its journal and without I/O.

Until then the ranks add the same numbers in the same order as under torchrun, on whichever GPUs.
Another layout rounds differently, and a return to the first does not undo that. Only going back to
a state from before the change does.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from everstep.elastic.config.command_line import differences
from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.plan import Action
from everstep.elastic.run_files.flag_record import ARGUMENTS
from everstep.elastic.run_files.full_speed import FULL

_SIZE_FLAG = re.compile(r"(context|expert.model|expert.tensor).parallel.size")
"""The sizes that a plan does not show."""


class FirstLayout(msgspec.Struct, frozen=True):
    """For how long a run has had the layout with which it began."""

    until_iteration: int | None
    """The last committed iteration under it, or None if the first one already lacked GPUs."""
    is_kept: bool
    """Whether that is the run's last committed iteration."""


@dataclass(slots=True)
class LayoutHistory:
    """Follows the layouts of the steps that a run has not discarded."""

    _first_step: int | None = None
    _first_degrees: list[list[int]] | None = None
    _first_sizes: tuple[str, ...] | None = None
    _sizes: tuple[str, ...] | None = None
    """The latest launch's flags for other sizes. Both are None until a launch changes a flag."""
    _left_at: int | None = None
    """The first step under another layout."""
    _is_followed: bool = False
    _is_starting: bool = False

    def add(self, entry: JournalEntry) -> None:
        """Take in the journal's next entry."""
        match entry:
            case StartEntry() | RestartEntry():
                self._is_followed = entry.loop == "megatron" and has_hooks(entry)
                self._is_starting = True
                if isinstance(entry, RestartEntry):
                    self._add_flags(entry)
            case PlanEntry() if self._is_followed and entry.action != Action.HALT:
                self._add_plan(entry)

    def up_to(self, step: int) -> FirstLayout | None:
        """Return the result for a run whose last committed step is `step`, if it is known."""
        if self._first_step is None or step < self._first_step or not self._is_followed:
            return None
        if self._left_at is None or step < self._left_at:
            return FirstLayout(step + 1, is_kept=True)
        has_trained = self._left_at > self._first_step
        return FirstLayout(self._left_at if has_trained else None, is_kept=False)

    def _add_flags(self, restart: RestartEntry) -> None:
        if changed := (restart.changed or {}).get(ARGUMENTS):
            before, self._sizes = (_sizes_in(arguments or ()) for arguments in changed)
            if self._first_sizes is None:
                self._first_sizes = before

    def _add_plan(self, plan: PlanEntry) -> None:
        step = plan.resume_step
        if self._first_step is None or (self._is_starting and step <= self._first_step):
            # Nothing is left of earlier launches, so the user's present sizes are the first.
            self._first_step = step
            self._first_degrees = None
            self._first_sizes = self._sizes
        self._is_starting = False
        if self._left_at is not None and self._left_at < step:
            return
        degrees = list(map(list, plan.degrees))
        if self._first_degrees is None and plan.throughput >= FULL:
            self._first_degrees = degrees
        is_even = len(set(plan.batch_split)) <= 1 and not (plan.guests or plan.deferred_samples)
        is_first = is_even and degrees == self._first_degrees and self._sizes == self._first_sizes
        self._left_at = None if is_first else step


def _sizes_in(arguments: Sequence[str]) -> tuple[str, ...]:
    flags = (flag for flag in differences((), arguments) if _SIZE_FLAG.search(flag.name))
    return tuple(sorted(f"{flag.name} {flag.new}" for flag in flags if flag.new != "1"))
