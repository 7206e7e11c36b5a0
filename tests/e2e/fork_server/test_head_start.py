"""The processes that import Megatron before a job is known, here with a Megatron of a few lines."""

from __future__ import annotations

import errno
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from multiprocessing.connection import wait
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
from msgspec.structs import replace

from everstep.elastic.launch.start_watch import StartWatch
from everstep.health.events import DeviceId
from everstep.trainer.launch.reading.last_read import last_code
from everstep.trainer.launch.starting import first_server
from everstep.trainer.launch.starting.first_server import FirstServer
from everstep.trainer.launch.starting.head_start import HeadStart
from everstep.trainer.script import code_archive
from everstep.trainer.script.code_archive import CodeSnapshot, Import, Start
from everstep.trainer.worker import shared_imports
from everstep.trainer.worker.early_test import Order
from tests.e2e.fork_server import early_server
from tests.emulator.environment import variables
from tests.support.launcher import wait_until_gone

DEVICE = DeviceId(0, 0)
SECONDS = 60.0
LIBRARY = b"""import os
IMPORTER = os.getpid()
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


@pytest.fixture(autouse=True)
def gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in variables(2).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def begun(monkeypatch: pytest.MonkeyPatch) -> Iterator[HeadStart]:
    late = {*first_server.LATE_VARIABLES, "PYTEST_CURRENT_TEST"}
    monkeypatch.setattr(first_server, "LATE_VARIABLES", late)
    started = HeadStart(FirstServer((early_server.__name__,)))
    yield started
    started.end()
    code_archive.release()


def read(begun: HeadStart, code: CodeSnapshot, gpu: int | None = None) -> None:
    code_archive.hold(code)
    begun.confirm(code, Order([] if gpu is None else [(DEVICE, gpu)], "float32", "auto", None))


def workers(begun: HeadStart, log: Path, count: int = 1) -> list[SimpleNamespace]:
    found = []
    with log.open("ab") as output, closing(begun.take(output.fileno())) as server:
        for _ in range(count):
            worker = server.start(early_server.describe, log)
            with worker.connection:
                found.append(worker.connection.recv())
            worker.join()
        assert len(server.control.recv(100)) == server.answers_due
    return found


def test_a_resume_imports_once_before_the_read_and_tests_the_gpu_once(
    begun, importers, tmp_path, monkeypatch
):
    asks = b"from torch.cuda import current_device, get_device_capability as ask; MAJOR, _ = ask()"
    code = code_in(tmp_path, LIBRARY + asks)
    begun.guess(code)
    importer = next(importers)
    os.kill(importer, signal.SIGHUP)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "=lo")
    answer = begun.read(f"{early_server.__name__}:where", b"")
    assert json.loads(answer) == [None, ["", True, False]]
    read(begun, code, gpu=1)
    first, second = workers(begun, tmp_path / "log", 2)
    for it in first, second:
        assert (it.importer, it.major, it.interface, it.gpu) == (importer, 9, "=lo", 1)
        assert it.has_started_cuda
    assert (first.tested.uuid[-2:], first.tested.defect, second.tested) == ("01", "", None)
    assert (tmp_path / "log").read_text() == "a warning of the library\n"
    assert begun.take(1) is None


def test_a_test_that_fails_leaves_the_gpu_to_the_worker(begun, tmp_path):
    read(begun, code_in(tmp_path, b""), gpu=7)
    (worker,) = workers(begun, tmp_path / "log")
    assert (worker.tested, worker.has_started_cuda) == (None, False)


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


@pytest.mark.parametrize("what", ["file", "variable"])
def test_a_server_that_has_imported_other_code_is_not_used(begun, importers, tmp_path, what):
    last = code_in(tmp_path)
    begun.guess(last)
    server = next(importers)
    changed = {
        "file": code_in(tmp_path, b"EDITED = 1"),
        "variable": replace(last, start=Start({"CUDA_DEVICE_MAX_CONNECTIONS": "1"})),
    }
    read(begun, changed[what])
    assert begun.take(1) is None
    assert not wait_until_gone([server], SECONDS)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("import threading as t; t.Thread(target=t.Event().wait).start()", "started a thread"),
        ("import torch; torch.cuda.init()", "started CUDA"),
        ("import os; os.environ.get('LOCAL_RANK')", "read LOCAL_RANK"),
        ("1 / 0", "raised ZeroDivisionError"),
    ],
)
def test_workers_do_not_inherit_an_import_that_would_harm_them(begun, tmp_path, text, why):
    read(begun, code_in(tmp_path, f"IMPORTER = 1; {text}".encode()))
    (worker,) = workers(begun, tmp_path / "log")
    assert (worker.importer, worker.gpu) == (None, 1)
    assert (tmp_path / "log").read_text().count(why) == 1


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_early_processes_end_with_their_launcher(importers, tmp_path, number):
    (tmp_path / "library.py").write_bytes(LIBRARY)
    (tmp_path / "code.zip").write_bytes(code_in(tmp_path).archive())
    command = [sys.executable, "-m", early_server.__name__, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as launcher:
        try:
            server = next(importers)
            started = [it.pid for it in psutil.Process(launcher.pid).children(recursive=True)]
        finally:
            launcher.send_signal(number)
        assert launcher.communicate()[0] == b""
    assert server in started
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
