"""The processes that import Megatron before a job is known, here with a Megatron of a few lines."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
from msgspec.structs import replace

from everstep.elastic.agent.spawn import Child
from everstep.elastic.launch.start_watch import StartWatch
from everstep.health.events import DeviceId
from everstep.trainer.launch.starting import head_start
from everstep.trainer.launch.starting.head_start import HeadStart, last_code
from everstep.trainer.megatron_loop.worker import shared_imports
from everstep.trainer.script import code_archive
from everstep.trainer.script.code_archive import CodeSnapshot, Import, Start
from tests.e2e.fork_server import early_worker
from tests.support.launcher import wait_until_gone

DEVICE = DeviceId(0, 0)
SECONDS = 60.0
LIBRARY = b"""import os, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (200, 300))
print("a warning of the library", flush=True)
with open(os.path.dirname(__file__) + "/imported", "w") as fifo:
    fifo.write(f"{os.getpid()}\\n")
"""


def code_in(folder: Path, text: bytes = LIBRARY) -> CodeSnapshot:
    path = str(folder / "library.py")
    imports = (Import("library", prepended=(str(folder),)),)
    folders = frozenset({str(folder)})
    return CodeSnapshot("train.py", "", {path: text}, folders, {"library.py": path}, True, imports)


@pytest.fixture
def importers(tmp_path: Path) -> Iterator[Iterator[int]]:
    """The ids of the processes that import the library, in turn."""
    os.mkfifo(tmp_path / "imported")
    with (tmp_path / "imported").open("r+b", buffering=0) as fifo:
        yield iter(lambda: wait([fifo], SECONDS) and int(fifo.readline()), [])


@pytest.fixture
def begun(monkeypatch: pytest.MonkeyPatch) -> Iterator[HeadStart]:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    late = {*head_start.LATE_VARIABLES, "PYTEST_CURRENT_TEST"}
    monkeypatch.setattr(head_start, "LATE_VARIABLES", late)
    started = HeadStart((early_worker.__name__,))
    yield started
    started.end()
    code_archive.release()


def read(begun: HeadStart, code: CodeSnapshot, gpu: int = 0) -> None:
    code_archive.hold(code)
    begun.confirm(code, {DEVICE: gpu})


def first_worker(begun: HeadStart, log: Path) -> SimpleNamespace:
    with log.open("ab") as output:
        server = begun.take(output.fileno())
        assert server is not None
        with closing(server):
            connection: Connection = server.early_workers[DEVICE]
            worker = Child(connection, early_worker.describe, output.fileno())
            with connection:
                found = connection.recv()
            worker.join()
    return found


def test_a_resume_keeps_the_standby_that_imported_before_the_read(
    begun, importers, tmp_path, monkeypatch
):
    begun.guess(code_in(tmp_path), 1)
    standby = next(importers)
    os.kill(standby, signal.SIGHUP)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "=lo")
    read(begun, code_in(tmp_path))
    found = first_worker(begun, tmp_path / "log")
    assert (found.standby, found.interface, found.open_files) == (standby, "=lo", 300)
    assert (tmp_path / "log").read_text() == "a warning of the library\n"
    assert found.is_fit
    assert begun.take(1) is None


@pytest.mark.parametrize("line", [b"os.dup(2)", b"os.dup2(os.pipe()[1], 1)"])
def test_an_import_that_keeps_or_redirects_the_output_is_repeated(begun, importers, tmp_path, line):
    read(begun, code_in(tmp_path, LIBRARY + line))
    assert not first_worker(begun, tmp_path / "log").is_fit
    assert (tmp_path / "log").read_text() == "a warning of the library\n"


@pytest.mark.parametrize("what", ["file", "import", "variable", "gpu"])
def test_a_standby_is_replaced_if_the_read_differs(begun, importers, tmp_path, what):
    last = code_in(tmp_path)
    begun.guess(last, 1)
    outdated = next(importers)
    changed = {
        "file": code_in(tmp_path, LIBRARY + b"EDITED = 1"),
        "import": replace(last, imports=(replace(last.imports[0], variables={"MODE": "1"}),)),
        "variable": replace(last, start=Start({"CUDA_DEVICE_MAX_CONNECTIONS": "1"})),
    }
    read(begun, changed.get(what, last), gpu=int(what == "gpu"))
    assert not wait_until_gone([outdated], SECONDS)
    standby = next(importers)
    assert first_worker(begun, tmp_path / "log").standby == standby
    assert (tmp_path / "log").read_text() == "a warning of the library\n"


@pytest.mark.parametrize("what", ["variable", "path", "directory", "code", "outage"])
def test_nothing_is_used_after_the_launcher_has_changed(begun, tmp_path, monkeypatch, what):
    read(begun, code_in(tmp_path))
    stale = OSError(errno.ESTALE, os.strerror(errno.ESTALE))
    {
        "variable": lambda: monkeypatch.setenv("NVTE_FLASH_ATTN", "0"),
        "path": lambda: monkeypatch.syspath_prepend(tmp_path),
        "directory": lambda: monkeypatch.chdir(tmp_path),
        "code": code_archive.release,
        "outage": lambda: StartWatch([], SECONDS).outlast(Mock(side_effect=[stale, None])),
    }[what]()
    assert begun.take(1) is None


def test_a_server_that_has_imported_other_code_is_not_used(begun, importers, tmp_path):
    begun.guess(replace(code_in(tmp_path), start=Start(shares_megatron=True)), 0)
    server = next(importers)
    read(begun, code_in(tmp_path, b"EDITED = 1"))
    assert begun.take(1) is None
    assert not wait_until_gone([server], SECONDS)


@pytest.mark.parametrize(
    ("text", "is_shared"), [(b"", True), (b"STARTS_CUDA = 1", False), (b"1 / 0", False)]
)
def test_workers_inherit_megatron_unless_its_import_starts_cuda(begun, tmp_path, text, is_shared):
    read(begun, replace(code_in(tmp_path, text), start=Start(shares_megatron=True)))
    with (tmp_path / "log").open("ab") as log, closing(begun.take(log.fileno())) as server:
        server.discard_early_workers()
        worker = server.start(early_worker.has_library, tmp_path / "log")
        with worker.connection:
            assert worker.connection.recv() == is_shared
        worker.join()
        assert len(server.control.recv(100)) == server.answers_due
    assert (tmp_path / "log").read_text().count("cannot share") == (not is_shared)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_early_processes_end_with_their_launcher(importers, tmp_path, number):
    (tmp_path / "library.py").write_bytes(LIBRARY)
    (tmp_path / "code.zip").write_bytes(code_in(tmp_path).archive())
    command = [sys.executable, "-m", early_worker.__name__, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as launcher:
        try:
            standby = next(importers)
            started = [it.pid for it in psutil.Process(launcher.pid).children(recursive=True)]
        finally:
            launcher.send_signal(number)
        assert launcher.communicate()[0] == b""
    assert standby in started
    assert not wait_until_gone(started, SECONDS)


def test_only_the_users_own_unedited_code_is_imported_before_the_read(tmp_path, monkeypatch):
    assert last_code(lambda: tmp_path) is None
    (tmp_path / "code.zip").write_bytes(code_in(tmp_path).archive())
    (tmp_path / "library.py").write_bytes(b"EDITED = 1")
    assert last_code(lambda: tmp_path) is None
    (tmp_path / "library.py").write_bytes(LIBRARY)
    assert last_code(lambda: tmp_path) == code_in(tmp_path)
    monkeypatch.setattr(os, "getuid", lambda: -1)
    assert last_code(lambda: tmp_path) is None


@pytest.mark.parametrize(
    ("for_torch", "for_megatron", "is_harmless"),
    [({}, {}, True), ({"A": "1"}, {"A": "1"}, True), ({}, {"A": "1"}, False)],
)
def test_no_rank_inherits_a_compiler_that_has_missed_its_variables(
    for_torch, for_megatron, is_harmless
):
    imports = Import("torch", (), for_torch), Import("megatron.training", (), for_megatron)
    code = CodeSnapshot("train.py", "", imports=imports)
    assert shared_imports.are_harmless(shared_imports.TORCH, code, {}) == is_harmless
