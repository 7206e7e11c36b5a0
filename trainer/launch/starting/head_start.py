"""Lets the ranks' imports begin while the launcher still reads the script and meets its peers.

The fork server starts at once, and imports torch. The script is read in a fork of it, if at all,
and further forks test the GPUs once the job is known. Meanwhile it imports Megatron, as soon as
there is code to expect. On a resume, that is the code of the run's last launch. The job uses the
server only if it turns out to have the same files, imports and variables, and if the launcher's
environment is still the server's. The server decides nothing, and prints only to memory until then.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from everstep.elastic.agent.fork_server import Changes
from everstep.elastic.agent.spawn import Child, ForkServer, discard
from everstep.elastic.launch.signals import outlive_terminal
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.run_files.output import prefixed
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.reading.last_read import last_code
from everstep.trainer.launch.starting import first_server
from everstep.trainer.launch.starting.first_server import LATE_VARIABLES, FirstServer
from everstep.trainer.model import reader
from everstep.trainer.script import code_archive
from everstep.trainer.script.code_archive import CodeSnapshot, Import
from everstep.trainer.worker import early_test, shared_imports


class HeadStart:
    """The early processes of one launcher."""

    def __init__(self, first: FirstServer) -> None:
        self._server: ForkServer | None = first.server
        self._first = first
        self._storage_errors = StartWatch.errors_outlasted
        self._lock = threading.RLock()
        self._code: CodeSnapshot | None = None
        self._made: tuple[Import, ...] = ()
        self._reader: Connection | None = None
        """A fork that has no more than torch, for the read."""
        self._has_guessed = self._is_confirmed = False
        self._order = os.fdopen(memfd_create("gpu_tests"), "wb", buffering=0)
        # A later server would inherit this from the launcher.
        first.server.call(outlive_terminal)

        self._begin_tests()

    def guess(self, last: CodeSnapshot | None) -> None:
        """Expect the `last` launch's code, or else a usual script."""
        with self._lock:
            if self._server is None or self._is_confirmed:
                return
            if not self._has_guessed:
                self._has_guessed = True
                expected = shared_imports.shared_by(last) if last else shared_imports.TORCH
                self._made = shared_imports.torch_part(expected)
                self._server.call(partial(shared_imports.make, self._made))
                self._begin_tests()
                self._reader = self._server.fork()
            if last is not None:
                self._expect(last)

    def read(self, function: str, question: bytes) -> bytes | None:
        """Have the fork answer a question of `reader.ask`, or return None if it cannot."""
        with self._lock:
            self.guess(None)
            connection, self._reader = self._reader, None
        if connection is None:
            return None
        with connection, suppress(EOFError, OSError), Path(os.devnull).open("wb") as output:
            if self._is_current():
                asking = function, question, dict(os.environ)
                child = Child(connection, reader.answer_in_fork, output.fileno(), *asking)
                try:
                    answer = connection.recv_bytes()
                finally:
                    child.kill()
                    child.join()
                return answer if self._is_current() else None
        return None

    def confirm(self, code: CodeSnapshot | None, tests: early_test.Order) -> None:
        """Keep what fits the job that has been read, and start what is missing."""
        with self._lock:
            if self._server is not None and not self._is_confirmed:
                # The server may find this before it gets to the requests that follow.
                self._order.write(msgspec.json.encode(tests))
                self._begin_tests()
            self._is_confirmed = True
            self._drop_reader()
            self._expect(code)

    def take(self, output: int) -> ForkServer | None:
        """Hand the server to an agent, once, or return None if it is unfit."""
        with self._lock:
            server = self._server
            changes = Changes.of(self._first.changes())
            is_fit = self._is_current() and _is_same(self._code, code_archive.current())
            if server is None or server.has_ended or not (self._is_confirmed and is_fit):
                names = ", ".join(sorted(changes.variables.keys() - LATE_VARIABLES)) or "none"
                note = f"No early fork server fits this job. Changed variables: {names}."
                os.write(output, f"{prefixed(note)}\n".encode(errors="replace"))
                self.end()
                return None
            server.move_output(output)
            server.call(changes.apply)
            server.call(shared_imports.import_for_job)
            self._server = None
            return server

    def end(self) -> None:
        """End the processes that no agent has taken."""
        with self._lock:
            if self._server is not None:
                self._server.abandon()
                self._server = None
            self._drop_reader()
            self._order.close()

    def _drop_reader(self) -> None:
        if self._reader is not None:
            threading.Thread(target=discard, args=(self._reader,), daemon=True).start()
            self._reader = None

    def _begin_tests(self) -> None:
        if self._server is not None:
            order = Path(f"/proc/{os.getpid()}/fd/{self._order.fileno()}")
            self._server.call(partial(early_test.begin_if_ordered, order))

    def _is_current(self) -> bool:
        # During an outage, a library may have taken an optional package for missing.
        return self._first.is_current() and self._storage_errors == StartWatch.errors_outlasted

    def _expect(self, code: CodeSnapshot | None) -> None:
        if self._server is None:
            return
        if not _is_same(code, self._code):
            if not shared_imports.are_harmless(self._made, code, self._first.variables):
                self.end()
                return
            self._made += shared_imports.shared_by(code)
            self._server.call(partial(shared_imports.import_for, code))
        self._code = code


current: HeadStart | None = None


def importing_ahead_for_file(
    settings: Mapping[str, Any], run_dir: Path | None
) -> AbstractContextManager[None]:
    """Do what `importing_ahead` does, for the unvalidated settings of a job file."""
    has_script = isinstance(settings.get("script"), dict)
    return importing_ahead(lambda: run_dir) if has_script else nullcontext()


@contextmanager
def importing_ahead(find_run_dir: Callable[[], Path | None]) -> Iterator[None]:
    """Give a head start to the job that the `with` block launches."""
    global current
    if not count_accelerators():
        yield
        return
    try:
        begun = HeadStart(_fit_server())
    except OSError:
        # The agent meets the same problem, and reports it.
        yield
        return

    def guess() -> None:
        begun.guess(last_code(find_run_dir))

    expiry = threading.Timer(reader.MAX_SECONDS, begun.end)
    current = begun
    reader.ask_fork = begun.read
    try:
        expiry.start()
        # The storage may hang.
        threading.Thread(target=guess, name="head start", daemon=True).start()
        yield
    finally:
        current = reader.ask_fork = None
        expiry.cancel()
        begun.end()


def _fit_server() -> FirstServer:
    """Return the server that the command line has started, if a new one would be alike."""
    if (first := first_server.take()) is not None:
        is_new = time.monotonic() - first.started_at < reader.MAX_SECONDS
        if is_new and first.is_current() and not StartWatch.errors_outlasted:
            return first
        first.server.abandon()
    return FirstServer()


def _is_same(one: CodeSnapshot | None, other: CodeSnapshot | None) -> bool:
    # Each host may have its own copy of the files, and other flags need no other imports.
    ignored: dict[str, Any] = {"stamps": {}, "read": b""}
    return (one and replace(one, **ignored)) == (other and replace(other, **ignored))
