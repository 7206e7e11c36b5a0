"""Nobody who stops reading ends a command, or changes its exit code."""

from __future__ import annotations

import os
import pty
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from everstep.elastic.run_files.output import survive_lost_output
survive_lost_output()
sys.stdin.readline()  # until nobody reads
for stream in (sys.stdout, sys.stderr):
    for _ in range(3):
        print("x" * 100_000, "\\N{BLACK SQUARE}", file=stream, flush=True)
sys.exit(42)
"""


def run_without_reader(output: int) -> int:
    """The exit code of a program whose readers leave before it prints; closes `output`."""
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=output, stderr=output
    ) as process:
        os.close(output)
        process.communicate(b"\n")
        return process.returncode


def test_a_closed_pipe_ends_nothing() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    assert run_without_reader(writing) == 42


def test_a_lost_terminal_ends_nothing() -> None:
    terminal, ours = pty.openpty()
    os.close(terminal)
    assert run_without_reader(ours) == 42


def test_a_full_disk_ends_nothing() -> None:
    assert run_without_reader(os.open("/dev/full", os.O_WRONLY)) == 42


@pytest.mark.parametrize("closed", [(1,), (2,), (0, 1, 2)])
def test_a_command_may_be_started_without_streams(closed: tuple[int, ...]) -> None:
    program = PROGRAM.replace("sys.stdin.readline()", "assert open('/dev/null').fileno() > 2")
    shell = " ".join(f"{number}>&-" for number in closed)
    ended = subprocess.run(
        ["sh", "-c", f'exec "$@" {shell}', "sh", sys.executable, "-c", program],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        check=False,
    )
    assert ended.returncode == 42


def test_a_non_blocking_reader_gets_everything() -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=writing, stderr=writing
    ) as process:
        os.close(writing)
        assert process.stdin is not None
        process.stdin.close()
        with os.fdopen(reading, "rb") as pipe:
            printed = pipe.read()
    assert process.returncode == 42
    assert printed.count(b"x") == 600_000
