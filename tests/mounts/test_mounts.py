"""The mounts fail as they are told to, and name those who wait."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.e2e.torchrun.jobs import SECONDS, until
from tests.mounts.storage import SharedStorage, require_mounts
from tests.support.launcher import wait_until_gone


@pytest.fixture
def storage(tmp_path):
    with SharedStorage(tmp_path / "shared", tmp_path / "mounts", 2) as storage:
        yield storage


def shell(storage, node, line):
    command = *storage.inside(node, storage.shared), "LC_ALL=C", "bash", "-c", line
    done = subprocess.run(command, capture_output=True, text=True)
    return done.stdout + done.stderr


def test_missing_name_is_cached_until_its_directory_is_opened(storage):
    assert "No such file" in shell(storage, 0, "cat new")
    shell(storage, 1, "echo text > new")
    assert "No such file" in shell(storage, 0, "cat new")
    assert shell(storage, 0, "ls; cat new") == "new\ntext\n"


def test_errors_reach_only_their_node(storage):
    errors = {"quota": "quota", "inodes": "quota", "stale": "Stale", "nolink": "hard link"}
    for word, error in errors.items():
        storage.set(word, 0)
        assert error in shell(storage, 0, "echo > $$ && ln $$ $$.link")
        assert not shell(storage, 1, "echo > $$ && ln $$ $$.link")


def test_record_names_the_thread_that_waits(storage):
    storage.set("stall only=late", 1)
    code = "import os, threading; threading.Thread(None, os.mkdir, 'maker', ['late']).start()"
    process = storage.python(1, code)
    (call,) = until(storage.waits)
    assert (call.node, call.pid, call.thread) == (1, process.pid, "maker")
    assert not Path(call.path).exists()
    storage.heal()
    assert process.wait(SECONDS) == 0
    assert Path(call.path).exists()


KILLED_TEST = """
import pathlib, sys
from tests.mounts.storage import SharedStorage, until
folder = pathlib.Path(sys.argv[1])
storage = SharedStorage(folder / "shared", folder / "mounts", 1, has_network=True)
storage.set("stall only=late")
storage.python(0, "import os, signal; os.path.exists('late'); signal.pause()")
print(until(storage.waits), flush=True)
input()
"""


def test_nothing_outlives_a_killed_test(tmp_path):
    require_mounts()
    command = sys.executable, "-c", KILLED_TEST, tmp_path
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=Path(__file__).parents[2], **pipes) as test:
        assert test.stdout.readline()
        started = [each.pid for each in psutil.Process(test.pid).children(recursive=True)]
        test.kill()
    assert len(started) == 3
    assert not wait_until_gone(started, SECONDS)
    assert str(tmp_path) not in Path("/proc/mounts").read_text()
