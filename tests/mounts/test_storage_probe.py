"""The kernel tells a process that waits for storage from one that waits for anything else."""

import itertools
import platform

import psutil
import pytest

from everstep.elastic.agent.storage_probe import FULL_LOOK, StorageProbe
from everstep.elastic.linux.storage_waits import FileWait, waits_below
from everstep.health.events import DeviceId
from tests.e2e.torchrun.jobs import until
from tests.mounts.storage import SharedStorage, next_line

GPU = DeviceId(0, 0)
OPENAT, RECVFROM = {"x86_64": (257, 45), "aarch64": (56, 207)}[platform.machine()]
PROLOGUE = """
import mmap, os, socket, subprocess, threading, time
file = os.open("data", os.O_RDWR)
mapped = mmap.mmap(file, 0)
print("ready")
input()
print("begins")
"""


@pytest.fixture(scope="module")
def storage(tmp_path_factory):
    folder = tmp_path_factory.mktemp("probe")
    with SharedStorage(folder / "shared", folder / "mounts", 1) as storage:
        (storage.shared / "data").write_bytes(bytes(8192))
        yield storage


def in_a_stall(storage, code):
    storage.heal()
    process = storage.python(0, PROLOGUE + code)
    assert next_line(process) == "ready\n"
    storage.set("stall")
    print(file=process.stdin, flush=True)
    assert next_line(process) == "begins\n"
    return process


@pytest.mark.parametrize(
    ("code", "what"),
    [
        ("mapped[0]", "mapped file"),
        ("os.read(file, 1)", "shared/data"),
        ("threading.Thread(target=os.write, args=(file, b'a')).start()", "shared/data"),
        ("open('new', 'w')", "file system call"),
        ("os.wait() if os.fork() else os.mkdir('folder')", "file system call"),
    ],
)
def test_hung_call_is_found_in_any_thread_or_child(storage, code, what):
    process = in_a_stall(storage, code)
    probe = StorageProbe()
    until(lambda: probe.look({GPU: process.pid}, {GPU}).get(GPU, "").endswith(what))
    storage.heal()
    assert process.wait() == 0


@pytest.mark.parametrize(
    "code",
    [
        "threading.Event().wait()",
        "input()",
        "pair = socket.socketpair(); os.read(pair[0].fileno(), 1)",
        "os.read(os.openpty()[1], 1)",
        "os.read(os.eventfd(0), 8)",
    ],
)
def test_other_waits_are_not_taken_for_storage(storage, code):
    process = in_a_stall(storage, code)
    until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_SLEEPING)
    assert not [*waits_below(process.pid)]


@pytest.mark.parametrize(
    ("function", "call", "is_storage"),
    [
        ("rpc_wait_bit_killable", "", True),
        ("ptlrpc_set_wait", "", True),
        ("wait_woken", "-1 0x0 0x0", True),
        ("wait_woken", f"{OPENAT} 0x0 0x0", True),
        ("wait_woken", f"{RECVFROM} 0x0 0x0", False),
        ("cl_sync_io_wait", "-1 0x0 0x0", True),
        ("uvm_va_space_cpu_fault", "-1 0x0 0x0", False),
        ("os_acquire_rwlock_write", "257 0x0 0x0", False),
        ("0", "running", False),
    ],
)
def test_kernel_functions_of_file_systems_and_of_gpus(tmp_path, function, call, is_storage):
    thread = tmp_path / "7/task/7"
    thread.mkdir(parents=True)
    (thread / "wchan").write_text(function)
    (thread / "syscall").write_text(call)
    (thread / "status").write_text("Name:\tpython\nvoluntary_ctxt_switches:\t5\n")
    assert any(waits_below(7, proc=str(tmp_path))) == is_storage


def test_storage_that_answers_does_not_hang_however_busy_it_is():
    sleeps = itertools.count(step=100)
    probe = StorageProbe(lambda pid, _: [FileWait(pid, "file", next(sleeps))])
    assert not any(probe.look({GPU: 7}, {GPU}) for _ in range(5))


def test_worker_that_trains_is_rarely_looked_at_until_its_saver_hangs():
    probe = StorageProbe(lambda pid, _: [FileWait(8, "file", 0)] * (pid == 7))
    found = [GPU in probe.look({GPU: 7}, ()) for _ in range(FULL_LOOK + 2)]
    assert found == [False] * FULL_LOOK + [True, True]


def test_slow_reads_that_finish_do_not_hang():
    calls = itertools.count()
    probe = StorageProbe(lambda pid, _: [FileWait(pid, "file", 0, next(calls))])
    assert not any(probe.look({GPU: 7}, {GPU}) for _ in range(5))
