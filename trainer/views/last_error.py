"""`everstep logs --error`: the error with which a run's last failure began."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import HangEntry
from everstep.elastic.protocol.journal.job import FinishEntry, RestartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.run_files.incident import Incident
from everstep.elastic.run_files.incident_history import IncidentHistory, Sign
from everstep.elastic.run_files.lines import read_lines
from everstep.elastic.run_files.output import prefixed
from everstep.elastic.run_files.rank_log import Phase, RankLog
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.health.formatting import plain_text
from everstep.health.probes.process import STACKS_BEGIN
from everstep.trainer.views.log_sources import member_named

ERROR_LINES: Final = 200
LAST_LINES: Final = 10
RELATED_SECONDS: Final = 600.0
"""How long before a failure its error may have been printed, as before a core dump."""

_ERROR: Final = re.compile(
    rf"Traceback \(most recent call last\)|Fatal Python error|terminate called|^{STACKS_BEGIN}"
)
_ITERATION: Final = re.compile(r" iteration +\d+/")


class _Failure(NamedTuple):
    incident: Incident
    signs: list[tuple[int, Sign]]
    """The journal's entries about it, each with the number of its plan."""


def last_error(run_dir: Path) -> Iterator[str]:
    """Yield the last incident that stopped training, its first error, and where that is from."""
    failure, finish = _read_journal(run_dir)
    if failure is None:
        yield prefixed("No failure has interrupted this run's training.")
    else:
        yield prefixed(f"The last failure: {failure.incident}")
        yield from map(plain_text, _error_of(failure, run_dir))
    if finish is not None and finish.outcome not in ("completed", "saved", "interrupted"):
        yield prefixed(f"The job has ended ({finish.outcome}): {finish.reason}")


def _read_journal(run_dir: Path) -> tuple[_Failure | None, FinishEntry | None]:
    history = IncidentHistory()
    failure = None
    finish = None
    generation = 0
    for _, entry in read_lines(run_dir / JOURNAL, JournalEntry, lambda _: None):
        history.add(entry)
        if isinstance(entry, PlanEntry):
            generation = entry.generation
        elif isinstance(entry, FinishEntry):
            finish = entry
        elif isinstance(entry, RestartEntry):
            finish = None
        if isinstance(entry, Sign | RestartEntry):
            stops = [incident for incident in history.incidents if incident.stopped_training]
            if stops and (failure is None or failure.incident is not stops[-1]):
                failure = _Failure(stops[-1], [])
            if failure is not None and failure.incident.is_open and isinstance(entry, Sign):
                failure.signs.append((generation, entry))
    return failure, finish


def _error_of(failure: _Failure, run_dir: Path) -> Iterator[str]:
    incident = failure.incident
    generation, name = _first_on_device(failure)
    member = member_named(name)
    log = RankLog(run_dir / "logs" / member.log_name) if member else None
    rank = log.rank_in(generation) if log else None
    who = incident.where if rank is None else f"rank {rank} ({incident.where})"
    recorded = _recorded(failure, name)
    if recorded:
        yield prefixed(f"This is what {run_dir / JOURNAL} has of {who or 'it'}:")
        yield recorded
    if log is None:
        if not recorded:
            yield prefixed("No rank has reported an error, so there is no traceback.")
    elif not log.path.exists():
        yield prefixed(f"Its log, {log.path}, was deleted, or is on a disk of its host.")
        if incident.log and not recorded:
            yield prefixed(f"{run_dir / JOURNAL} has these lines of it:")
            yield from incident.log
    elif recorded:
        yield prefixed(f"Its whole output is in {log.path}.")
    else:
        yield from _logged(log, generation, incident.at - RELATED_SECONDS, who)


def _first_on_device(failure: _Failure) -> tuple[int, str]:
    """Return the plan and the worker of the first entry about the GPU on which it began."""
    for generation, sign in failure.signs:
        name = getattr(sign, "member", None) or ""
        if name.partition("#")[0] == failure.incident.device:
            return generation, name
    return 0, ""


def _recorded(failure: _Failure, member: str) -> str:
    """Return the traceback or the stack of a hang, if the journal has it."""
    device = failure.incident.device or ""
    for _, sign in failure.signs:
        if isinstance(sign, ScriptErrorEntry) and sign.member == member:
            return sign.traceback.rstrip()
        if isinstance(sign, HangEntry) and device in sign.workers:
            return "\n".join(sign.workers[device].stack)
    return ""


def _logged(log: RankLog, generation: int, since: float, who: str) -> Iterator[str]:
    error, last = _end_of_plan(log, generation, since)
    if error:
        yield prefixed(f"This is the error of {who}, from {log.path}:")
        yield from error[:ERROR_LINES]
        if len(error) > ERROR_LINES:
            yield prefixed(f"It continues in {log.path}.")
    elif last:
        yield prefixed(f"There is no traceback of {who}. Its last lines in {log.path} are:")
        yield from last
    else:
        yield prefixed(f"There is no traceback of {who}, which printed nothing to {log.path}.")


def _end_of_plan(log: RankLog, generation: int, since: float) -> tuple[list[str], Sequence[str]]:
    """Return a rank's lines from the error on that it did not survive, and its last lines."""
    error: list[str] = []
    last: deque[str] = deque(maxlen=LAST_LINES)
    log.want(generation)
    while log.peek(is_whole=True):
        moment, text, mark = log.pop()
        if (mark and moment.phase is not Phase.LEAVING) or _ITERATION.search(text):
            error = []
        is_recent = not moment.at or moment.at > since
        if len(error) <= ERROR_LINES and text and (error or (is_recent and _ERROR.search(text))):
            error.append(text)
        if text:
            last.append(text)
    return error, last
