"""What a resuming job reads from the files of its run directory."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import reduce
from itertools import islice, takewhile
from operator import getitem
from pathlib import Path
from typing import Any

import msgspec

from everstep.elastic.checkpoint.retries import is_transient
from everstep.elastic.config.earlier_names import with_reason_map
from everstep.elastic.config.yaml_file import YamlRefused, read_yaml
from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry, SnapshotWrittenEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry, FaultInjectedEntry
from everstep.elastic.protocol.journal.job import (
    FinishEntry,
    RestartEntry,
    StartEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry, TakenBackEntry
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE
from everstep.elastic.run_files.brief_journal import BriefJournal, read_brief_journal
from everstep.elastic.run_files.lines import (
    RECENT_LINES,
    read_backward,
    read_summary,
)
from everstep.elastic.run_files.ownership import is_ours
from everstep.elastic.run_files.run_dir import INPUTS, JOURNAL, STEPS
from everstep.elastic.run_files.secret_files import revealed
from everstep.elastic.run_files.trained import TrainedFile
from everstep.ntp.layout.ranges import Range, merged

_MEMBER = re.compile(r"node(\d+)/\d+#(\d+)")


@dataclass(frozen=True, slots=True)
class EarlierRun:
    """A run that was started earlier, as its files describe it, however it ended."""

    job: str | None = None
    config: Mapping[str, Any] = field(default_factory=dict)
    """All settings, by section."""
    committed_steps: int = 0
    completed: bool = False
    """Whether the run ended because it had no steps left, and was not rolled back since."""
    fired: frozenset[int] = frozenset()
    """The ids of the injected faults that have fired."""
    lives: Mapping[int, int] = field(default_factory=dict)
    """How often each node's agent has started. The IDs from earlier starts are never reused."""
    left_out: tuple[Range, ...] = ()
    """The indices of the global batches that rollbacks have skipped."""
    code: Mapping[str, str] = field(default_factory=dict)
    """The digests of the user's source files at the last start, by name, if the journal has them.
    """
    has_saved: bool = False
    """Whether the run has saved a checkpoint or a snapshot since it last was at its beginning."""
    may_have_trained: bool = True
    """False only if the journal shows that no launch has committed a step."""
    trained_steps: int = 0
    """The number of finished steps, including those since the last snapshot."""
    trained_at: float = 0.0
    """The time at which the last of them ended, or 0."""


class _Line(msgspec.Struct):
    step: int
    at: float | None = None


def read_earlier(run_dir: Path) -> EarlierRun | None:
    """Read the run in a directory, or return None if none was started there. Raises OSError."""
    if not (run_dir / JOURNAL).exists():
        return None
    begun = StartEntry()
    code: Mapping[str, str] = {}
    fired: set[int] = set()
    lives: dict[int, int] = {}
    left_out: list[Range] = []
    first_step = None
    generation = 0
    has_saved = False
    is_rolled_back = False
    journal = read_brief_journal(run_dir)
    for entry in journal.entries:
        has_saved |= isinstance(entry, CheckpointEntry | SnapshotWrittenEntry)
        match entry:
            case StartEntry():
                begun = entry
                code = entry.code or {}
            case RestartEntry():
                code = entry.code or {}
            case PlanEntry():
                first_step = entry.resume_step if first_step is None else first_step
                generation = entry.generation
            case TakenBackEntry() if entry.step <= (first_step or 0):
                has_saved = False
            case FaultInjectedEntry():
                fired.add(entry.fault)
            case RollbackEntry():
                left_out += entry.skipped
                has_saved &= entry.resume_step > (first_step or 0)
                is_rolled_back = entry.resume_step < entry.step
            case FinishEntry():
                is_rolled_back = False
            case WorkersReadyEntry():
                _count_lives(lives, entry.ready)
            case FailureEntry(member=str(member)):
                _count_lives(lives, [member])
            case _:
                pass
    lines = islice(read_backward(run_dir / STEPS, _Line), RECENT_LINES)
    committed = max(((line.step + 1, line.at or 0.0) for line in lines), default=(0, 0.0))
    notices = (it for it in TrainedFile(run_dir).read() if it.generation == generation)
    trained_steps, trained_at = max([committed, *((it.step + 1, it.at) for it in notices)])
    outcome = journal.finish.outcome if journal.finish else read_summary(run_dir).get("outcome")
    return EarlierRun(
        job=begun.job or None,
        config=_read_config(run_dir),
        committed_steps=committed[0],
        completed=outcome == "completed" and not is_rolled_back,
        fired=frozenset(fired),
        lives=lives,
        left_out=merged(left_out),
        code=code,
        has_saved=has_saved,
        may_have_trained=bool(journal.damage) or any(map(_suggests_training, journal.entries)),
        trained_steps=trained_steps,
        trained_at=trained_at,
    )


def _suggests_training(entry: JournalEntry) -> bool:
    if isinstance(entry, StartEntry | RestartEntry):
        # A command without hooks trains unseen.
        return not has_hooks(entry)
    return isinstance(entry, ResumedEntry | CheckpointEntry | SnapshotWrittenEntry)


def read_config(run_dir: Path) -> Mapping[str, Any]:
    """Return the settings of a run's last start by section, or {} if it has no readable ones.

    An attempt without hooks that has failed does not count as a start.
    """
    with suppress(OSError):
        return _read_config(run_dir)
    return {}


def _read_config(run_dir: Path) -> Mapping[str, Any]:
    """Do what `read_config` does, but raise OSError if the storage fails."""
    try:
        found = read_yaml(run_dir / INPUTS[0])
    except YamlRefused as error:
        if isinstance(cause := error.__context__, OSError) and is_transient(cause):
            raise cause from None
        return {}
    if not (isinstance(found, dict) and is_ours(run_dir, INPUTS[0])):
        return {}
    found = with_reason_map(revealed(found, run_dir))
    if found.get("megatron", {}).get("error_with_hooks"):
        journal = read_brief_journal(run_dir)
        if journal.finish is not None and journal.finish.outcome in ("halted", "failed"):
            return before_attempt(found, journal) or found
    return found


def before_attempt(config: Mapping[str, Any], journal: BriefJournal) -> dict[str, Any] | None:
    """Return the settings from before the attempt without hooks that has `config`, if known.

    The attempt's own settings know nothing of the run's iterations and checkpoints.
    """
    restored = deepcopy({**config})
    restarts = (entry for entry in reversed(journal.entries) if isinstance(entry, RestartEntry))
    # The nodes may have started the attempt more than once.
    for entry in takewhile(lambda entry: not has_hooks(entry), restarts):
        for name, (old, _) in (entry.changed or {}).items():
            *sections, key = name.split(".")
            reduce(getitem, sections, restored)[key] = old
        if not restored["megatron"]["error_with_hooks"]:
            return with_reason_map(restored)
    return None


def _count_lives(lives: dict[int, int], members: Sequence[str]) -> None:
    """Raise each node's count of agent starts (`lives`) to the count that worker names encode."""
    for member in members:
        if found := _MEMBER.fullmatch(member):
            node = int(found[1])
            incarnation = int(found[2])
            life = (incarnation - 1) // INCARNATIONS_PER_LIFE + 1
            lives[node] = max(life, lives.get(node, 0))
