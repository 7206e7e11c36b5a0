"""Carries out a rollback in Megatron's --save, and keeps the skipped iterations there.

The journal has a rollback first, so everstep never loads what it has abandoned. But torchrun, and a
run with a new directory, see only --save. Rank 0 brings that up to date before the job trains
again. If the job ends first, the leader does, and for a stopped job `everstep rollback`.

Later checkpoints move to everstep/skipped. In a --non-persistent-global-ckpt-dir, they are renamed
to `skipped_iter_*` instead.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from everstep.elastic.checkpoint.megatron_tracker import replace_tracker
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.checkpoint.skipped import SKIPPED, move_into, set_abandoned_aside
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry
from everstep.elastic.protocol.journal.training import RollbackEntry, StepsCorruptEntry
from everstep.elastic.snapshots.files import shards_on_disk
from everstep.ntp.layout.ranges import Range, merged

RECORD: Final = "everstep/rollbacks.json"


class Record(msgspec.Struct, frozen=True):
    """What --save knows of a run's rollbacks."""

    skipped_iterations: tuple[tuple[int, int], ...] = ()
    """The first and the last iteration of each range, counted from 1 as in Megatron's log."""
    generation: int = 0
    """The rollbacks of all earlier recovery generations have been carried out."""
    went_back_in: int = 0
    """The generation that began the run's latest attempt, by abandoning steps."""

    def __post_init__(self) -> None:
        if not all(0 < first <= last for first, last in self.skipped_iterations):
            raise ValueError("each range must be [FIRST, LAST] with 1 <= FIRST <= LAST")

    def skips(self, journaled: Journaled) -> tuple[Range, ...]:
        """Return the skipped steps, including those that only the journal has so far."""
        recorded = [Range(first - 1, last) for first, last in self.skipped_iterations]
        newer = (it for it in journaled.of(RollbackEntry) if it.generation >= self.generation)
        return merged(recorded + [part for entry in newer for part in entry.skipped])

    def unfinished(self, journaled: Journaled) -> Range | None:
        """Return the abandoned steps whose checkpoints have yet to be moved, if any."""
        since = max([self.generation, *(it.generation for it in journaled.of(ResumedEntry))])
        newer = (it for it in journaled.of(StepsCorruptEntry) if it.generation >= since)
        entries = [it for it in newer if it.step <= it.last_step]
        if not entries:
            return None
        latest = entries[-1]
        later = (plan for plan in journaled.of(PlanEntry) if plan.generation > latest.generation)
        if any(plan.resume_step > latest.step for plan in later):
            # The user has trained on under torchrun.
            return None
        return Range(latest.step, max(it.last_step for it in entries) + 1)


def read_record(save: str) -> Record:
    """Return the record in `save`, which is empty before the first rollback. Raises OSError."""
    path = path_of(save, RECORD)
    try:
        return msgspec.json.decode(path.read_bytes(), type=Record)
    except (FileNotFoundError, NotADirectoryError):
        return Record()
    except msgspec.DecodeError as error:
        problem = f"{path} is damaged ({error}). Correct it, or remove it to rely on the journal."
        raise OSError(problem) from None


def roll_back(
    save: str, abandoned: Range | None, skips: Iterable[Range], generation: int
) -> list[Path]:
    """Record `skips`, and move the states after the `abandoned` steps aside, for plan `generation`.

    Returns their new directories. Raises OSError, and may then be repeated.
    """
    before = read_record(save)
    moved = []
    iterations = tuple((part.start + 1, part.stop) for part in merged(skips))
    # The generations of a new run directory begin anew.
    went_back_in = min(before.went_back_in, generation)
    if abandoned is not None:
        went_back_in = generation
        # Whoever finds the earlier state must also find the skips.
        _write(save, Record(iterations, min(before.generation, generation - 1), went_back_in))
        moved = set_abandoned_aside(save, abandoned.start, abandoned.stop)
        for each in shards_on_disk(save):
            if each.snapshot.step >= abandoned.start:
                moved.append(
                    move_into(path_of(each.snapshot.folder_in(save)), path_of(save, SKIPPED))
                )
    if abandoned is not None or iterations or before != Record():
        _write(save, Record(iterations, generation, went_back_in))
    return moved


def finish_rollbacks(save: str, journaled: Journaled) -> None:
    """Bring `save` up to date with the journal of a job that has ended. Raises OSError."""
    generations = [entry.generation for entry in journaled.of(RollbackEntry)]
    generations += [entry.generation for entry in journaled.of(StepsCorruptEntry)]
    if generations and (record := read_record(save)).generation <= max(generations):
        roll_back(save, record.unfinished(journaled), record.skips(journaled), max(generations) + 1)


def _write(save: str, record: Record) -> None:
    path = path_of(save, RECORD)
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_tracker(path, msgspec.json.encode(record) + b"\n")
