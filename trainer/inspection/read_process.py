"""Runs a script in a process that leaves nothing behind.

The process reports its outcome from wherever the script has got to, and is then killed, so none of
the script's cleanup code runs. A keeper in its own session does the killing. It also ends the
script's children and discards its files, even if the launcher was interrupted or killed.
"""

from __future__ import annotations

import os
import signal
import tempfile
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

import psutil

from everstep.elastic.linux.shared_memory import remove_files_of
from everstep.elastic.linux.system_calls import adopt_orphans
from everstep.trainer.base.children import Child, end_orphans, run_and_exit
from everstep.trainer.inspection.private_files import MAX_BYTES, PrivateFiles
from everstep.trainer.model.in_subprocess import Inconclusive

MAY_CREATE_FILES: Final = "_EVERSTEP_READ_CREATES_FILES"
"""The variable that lets a read leave new files behind."""
_POLL_SECONDS: Final = 0.5
_TRACKER_SECONDS: Final = 5.0


class Died(NamedTuple):
    """The outcome of a process that reported none, with its exit code or negated signal."""

    code: int


class _Report(NamedTuple):
    outcome: Any
    created: list[Path]
    needs_real_files: bool = False


@dataclass(frozen=True)
class ReadProcess:
    """The script's process, as seen from inside. It can be pickled to survive an `exec`."""

    keeper: int
    """The file descriptor for the outcome."""
    files: PrivateFiles

    def end(self, outcome: object, error: str = "") -> NoReturn:
        """Report the outcome, and wait to be killed. `error` is what stopped the script, if any."""
        try:
            keeper = Connection(self.keeper)
            keeper.send(_Report(outcome, self.files.created, self.files.may_have_caused(error)))
            threading.Event().wait()
        finally:
            os._exit(1)


def outcome_of(run: Callable[[ReadProcess], None]) -> tuple[Any, list[Path]]:
    """Return the outcome of `run`, which installs the files, and the paths that it left behind.

    Only the check of an update leaves any. If the script writes too much, or fails because native
    code or another program misses its new files, it then runs again with only the old ones
    protected.
    """
    report = _attempt(run, creates_for_real=False)
    if report.needs_real_files and os.environ.get(MAY_CREATE_FILES):
        report = _attempt(run, creates_for_real=True)
        return report.outcome, [*filter(os.path.lexists, report.created)]
    return report.outcome, []


def _attempt(run: Callable[[ReadProcess], None], *, creates_for_real: bool) -> _Report:
    ours, theirs = Pipe()
    if (keeper := os.fork()) == 0:
        ours.close()
        run_and_exit(lambda: theirs.send(_keep(run, theirs, creates_for_real=creates_for_real)))
    theirs.close()
    with ours:
        report: _Report = ours.recv()
    os.waitpid(keeper, 0)
    return report


def _keep(
    run: Callable[[ReadProcess], None], caller: Connection, *, creates_for_real: bool
) -> _Report:
    # Ctrl-C would otherwise raise an exception in the script.
    os.setsid()
    adopt_orphans()
    files = PrivateFiles(_private_folder(), creates_for_real)
    child = Child(lambda keeper: run(ReadProcess(keeper.fileno(), files)), [caller])
    # A cluster manager signals all processes at once.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        while not wait([child.connection, child.sentinel, caller], _POLL_SECONDS):
            if not creates_for_real and files.size() > MAX_BYTES:
                failure = Inconclusive(f"The script writes over {MAX_BYTES >> 30} GiB.")
                return _Report(failure, [], needs_real_files=True)
        with suppress(EOFError):
            if child.connection.poll():
                return _Report(*child.connection.recv())
        child.kill()
        return _Report(Died(child.join()), [])
    finally:
        _kill_descendants()
        files.discard()


def _private_folder() -> Path:
    # `tempfile` remembers its directory, but the script may yet set TMPDIR.
    before = tempfile.tempdir
    folder = Path(tempfile.mkdtemp(prefix="everstep-read-")).resolve()
    tempfile.tempdir = before
    return folder


def _kill_descendants() -> None:
    """Stop all processes before killing any, so that none reacts to the death of another."""
    stopped = []
    trackers = []
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            # This one frees the script's shared memory and semaphores once the others are gone.
            if "multiprocessing.resource_tracker" in " ".join(process.cmdline()):
                trackers.append(process)
            else:
                process.suspend()
                stopped.append(process)
    for process in stopped:
        with suppress(psutil.Error):
            process.kill()
    psutil.wait_procs(trackers, _TRACKER_SECONDS, lambda ended: remove_files_of(ended.pid))
    end_orphans(but=())
