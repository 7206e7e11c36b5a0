"""The system calls by hand do what Python's own functions do, where it has them."""

from __future__ import annotations

import os
import select
import subprocess

import pytest

from everstep.elastic.linux import system_calls


@pytest.fixture(autouse=True, params=["Python's", "by hand"])
def _calls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "by hand":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
        monkeypatch.delattr(os, "memfd_create", raising=False)


def test_the_end_of_a_process_is_seen() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        end = system_calls.pidfd_open(process.pid)
        assert not os.get_inheritable(end)
        assert select.select([end], [], [], 0)[0] == []
        process.communicate()
        assert select.select([end], [], [], 0)[0] == [end]
        os.close(end)


def test_a_process_that_is_not_there_is_refused() -> None:
    with pytest.raises(OSError, match="No such process"):
        system_calls.pidfd_open(2**22 + 1)


def test_memory_is_a_file_that_programs_do_not_inherit() -> None:
    memory = system_calls.memfd_create("a name")
    assert not os.get_inheritable(memory)
    os.ftruncate(memory, 10)
    assert os.pwrite(memory, b"held", 3) == 4 and os.pread(memory, 10, 0)[3:7] == b"held"
    os.close(memory)
