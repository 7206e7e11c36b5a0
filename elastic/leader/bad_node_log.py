"""A controller's access to the site's file of bad nodes, whose storage may fail or hang."""

from __future__ import annotations

import atexit
import logging
import math
from concurrent.futures import Future, wait
from pathlib import Path

from everstep.elastic.config.limits import LimitExceeded
from everstep.elastic.linux.threads import Threads
from everstep.elastic.protocol.journal.failures import FailureEntry, StragglerEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.run_files.bad_nodes import NodeRecord, append_records, read_bad_nodes
from everstep.elastic.run_files.hardware_faults import is_hardware_fault
from everstep.health.events import FaultKind
from everstep.health.rules import Rules

WAIT_SECONDS = 5.0
"""The longest time that the file may delay a job's start, and its exit."""
REPEAT_SECONDS = 3600.0
"""The time within which a failure of the same kind and GPU gets no second line."""

_log = logging.getLogger(__name__)


class BadNodeLog:
    """The file at `path`, as the job named `job` reads and extends it."""

    def __init__(self, path: Path, job: str, rules: Rules) -> None:
        self._path = path
        self._job = job
        self._rules = rules
        self._recorded_at: dict[tuple[str, str, str], float] = {}
        self._writes: list[Future[None]] = []
        atexit.register(self.flush)

    def hosts(self, now: float) -> tuple[str, ...]:
        """Return the bad hosts, the worst first, or none if the file cannot be read in time."""
        reading = Threads().submit(read_bad_nodes, self._path, now, _log.warning)
        try:
            return tuple(reading.result(WAIT_SECONDS))
        except OSError as error:
            why = error.strerror or f"no answer within {WAIT_SECONDS:g} s"
            _log.warning("Starting without the list of bad nodes in %s: %s.", self._path, why)
        except LimitExceeded as error:
            _log.warning("Starting without the list of bad nodes. %s", error)
        return ()

    def add(self, entry: FailureEntry | StragglerEntry, earlier: Journaled) -> None:
        """Append a line in the background if the journal's `entry` shows bad hardware."""
        if not entry.host or not is_hardware_fault(entry, earlier, self._rules):
            return
        if isinstance(entry, FailureEntry):
            kind = entry.kind
            evidence = entry.evidence
        else:
            kind = FaultKind.STRAGGLER
            evidence = entry.reason
        # A lost node has an entry for each of its GPUs.
        gpu = "" if kind == FaultKind.NODE_LOST else entry.gpu or ""
        if entry.at >= self._recorded_at.get((entry.host, kind, gpu), -math.inf) + REPEAT_SECONDS:
            self._recorded_at[entry.host, kind, gpu] = entry.at
            record = NodeRecord(entry.host, entry.at, kind, gpu, self._job, evidence)
            self._writes.append(Threads().submit(self._write, record, self._writes[-1:]))

    def flush(self) -> None:
        """Wait briefly for the lines that are not written yet."""
        if late := wait(self._writes, WAIT_SECONDS).not_done:
            _log.warning("%s does not respond. Unwritten failures: %d.", self._path, len(late))

    def _write(self, record: NodeRecord, previous: list[Future[None]]) -> None:
        wait(previous)
        try:
            append_records(self._path, [record])
        except OSError as error:
            _log.warning("Cannot write %s: %s. Add this: %s", self._path, error.strerror, record)
