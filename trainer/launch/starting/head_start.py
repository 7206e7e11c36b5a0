"""Lets the ranks' imports begin while the launcher still reads the script and meets its peers.

The fork server starts at once. As soon as there is code to expect, each GPU gets an early worker,
whose standby imports Megatron. On a resume, that is the code of the run's last launch. The job uses
these processes only if its own read finds the same files, imports and variables, and if the
launcher's environment is still theirs. They decide nothing, and print only to memory until then.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from everstep.elastic.agent.fork_server import Changes
from everstep.elastic.agent.spawn import ForkServer, discard
from everstep.elastic.launch.signals import outlive_terminal
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.linux.spool import path_of
from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.run_files.output import prefixed
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.health.events import DeviceId
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.megatron_loop.adapter.preloading import changes_since
from everstep.trainer.megatron_loop.worker import early, shared_imports
from everstep.trainer.model import reader
from everstep.trainer.script import code_archive
from everstep.trainer.script.code_archive import CodeSnapshot, Import, Stamp

PRELOAD: Final = ("everstep.trainer.megatron_loop.preload", "everstep.trainer.cli.main")
LATE_VARIABLES: Final = {
    code_archive.ARCHIVE,
    "EVERSTEP_HOST_PIPES",
    "EVERSTEP_STORE_PASSWORD",
    "GLOO_SOCKET_IFNAME",
    "NCCL_SOCKET_IFNAME",
    "SLURM_PTY_PORT",
}
"""The variables that the launcher changes later, and that no import reads."""


class HeadStart:
    """The early processes of one launcher. They die with the thread that creates this."""

    def __init__(self, preload: tuple[str, ...] = PRELOAD) -> None:
        # Every agent sets this default before it starts a fork server.
        self._variables = {"OMP_NUM_THREADS": "1", **os.environ}
        self._variables.pop(code_archive.ARCHIVE, None)
        self._folders = _import_folders()
        self._storage_errors = StartWatch.errors_outlasted
        self._lock = threading.RLock()
        self._code: CodeSnapshot | None = None
        self._made: tuple[Import, ...] = ()
        self._workers: dict[int, Connection] = {}
        self._gpus: Mapping[DeviceId, int] | None = None
        """The GPU of each device, once the job is known."""
        with os.fdopen(memfd_create("fork_server"), "wb") as output:
            log = path_of(output.fileno())
            self._server: ForkServer | None = ForkServer(preload, log, self._variables)
        # A later server would inherit this from the launcher.
        self._server.call(outlive_terminal)

    def guess(self, last: CodeSnapshot | None, gpus: int) -> None:
        """Expect the `last` launch's code on the first `gpus` GPUs, or else a usual script."""
        with self._lock:
            if self._server is None or self._gpus is not None:
                return
            if last is None:
                self._made = shared_imports.TORCH
                self._server.call(partial(shared_imports.make, self._made))
            else:
                self._expect(last, range(gpus))

    def confirm(self, code: CodeSnapshot | None, gpus: Mapping[DeviceId, int]) -> None:
        """Keep what fits the job that has been read, and start what is missing."""
        with self._lock:
            self._gpus = gpus
            self._expect(code, gpus.values())

    def take(self, output: int) -> ForkServer | None:
        """Hand the server with its workers to an agent, once, or return None if they are unfit."""
        with self._lock:
            server = self._server
            changes = Changes.of(changes_since(self._variables))
            if server is None or self._gpus is None or server.has_ended or not self._fits(changes):
                names = ", ".join(sorted(changes.variables.keys() - LATE_VARIABLES)) or "none"
                note = f"No early fork server fits this job. Changed variables: {names}."
                os.write(output, f"{prefixed(note)}\n".encode(errors="replace"))
                self.end()
                return None
            server.move_output(output)
            server.call(changes.apply)
            server.call(shared_imports.import_for_job)
            for device, gpu in self._gpus.items():
                if worker := self._workers.pop(gpu, None):
                    with suppress(OSError):
                        worker.send(changes)
                    server.early_workers[device] = worker
            self._server = None
            return server

    def end(self) -> None:
        """End the processes that no agent has taken."""
        with self._lock:
            if self._server is not None:
                self._server.abandon()
                self._server = None
            self._keep_workers(())

    def _fits(self, changes: Changes) -> bool:
        return (
            changes.variables.keys() <= LATE_VARIABLES
            and self._folders == _import_folders()
            # During an outage, a library may have taken an optional package for missing.
            and self._storage_errors == StartWatch.errors_outlasted
            and _is_same(self._code, code_archive.current())
        )

    def _expect(self, code: CodeSnapshot | None, gpus: Collection[int]) -> None:
        if self._server is None:
            return
        if not _is_same(code, self._code):
            if not shared_imports.are_harmless(self._made, code, self._variables):
                self.end()
                return
            self._keep_workers(())
            self._made += shared_imports.shared_by(code)
            self._server.call(partial(shared_imports.import_for, code))
        self._code = code
        wanted = set(gpus if code and code.imports else ())
        self._keep_workers(wanted)
        for gpu in wanted - self._workers.keys():
            self._workers[gpu] = self._server.start_early(early.main, gpu)

    def _keep_workers(self, gpus: Collection[int]) -> None:
        for gpu in self._workers.keys() - gpus:
            discard(self._workers.pop(gpu))


current: HeadStart | None = None


def importing_ahead_for_file(
    settings: Mapping[str, Any], run_dir: Path | None
) -> AbstractContextManager[None]:
    """Do what `importing_ahead` does, for the unvalidated settings of a job file."""
    match settings:
        case {"script": dict(), "cluster": {"devices_per_node": int(workers)}}:
            return importing_ahead(lambda: run_dir, workers)
        case {"script": dict()}:
            return importing_ahead(lambda: run_dir, 0)
    return nullcontext()


@contextmanager
def importing_ahead(find_run_dir: Callable[[], Path | None], workers: int) -> Iterator[None]:
    """Give a head start to the job that the `with` block launches.

    `workers` is their probable number on this machine, or 0 for one on each GPU.
    """
    global current
    if not (present := count_accelerators()):
        yield
        return
    try:
        begun = HeadStart()
    except OSError:
        # The agent meets the same problem, and reports it.
        yield
        return

    def guess() -> None:
        begun.guess(last_code(find_run_dir), min(workers or present, present))

    expiry = threading.Timer(reader.MAX_SECONDS, begun.end)
    current = begun
    try:
        expiry.start()
        # The storage may hang.
        threading.Thread(target=guess, name="head start", daemon=True).start()
        yield
    finally:
        current = None
        expiry.cancel()
        begun.end()


def last_code(find_run_dir: Callable[[], Path | None]) -> CodeSnapshot | None:
    """Return the code of the run's last launch, unless importing it could do something unwanted."""
    with suppress(OSError, ValueError):
        run_dir = find_run_dir()
        if run_dir is None or (run_dir / CODE_FILE).stat().st_uid != os.getuid():
            return None
        code = code_archive.read_archive(run_dir / CODE_FILE)
        if not code.lacks_values and all(_is_unedited(it, code) for it in code.imported.values()):
            return code
    return None


def _is_unedited(path: str, code: CodeSnapshot) -> bool:
    return code.stamps.get(path) == Stamp.of(path) or Path(path).read_bytes() == code.files[path]


def _is_same(one: CodeSnapshot | None, other: CodeSnapshot | None) -> bool:
    # Each host may have its own copy of the files.
    return (one and replace(one, stamps={})) == (other and replace(other, stamps={}))


def _import_folders() -> tuple[str, ...]:
    return str(Path.cwd()), *sys.path
