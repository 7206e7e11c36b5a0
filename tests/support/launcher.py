"""Runs the real command in its own session, and tracks every process that it starts.

Each launch has a unique environment variable, which all its descendants inherit. A process that
still has the variable after the launcher has exited is a leak. `launch_forked` saves the time of
the imports, for tests that start several nodes.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import re
import select
import signal
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from everstep.elastic.linux.system_calls import pidfd_open
from tests.support.forked import Command

IN_MODIFY, IN_MOVED_TO, IN_CREATE = 0x2, 0x80, 0x100
TOKEN = "EVERSTEP_TEST_TOKEN"
EVERSTEP = Path(sys.executable).with_name("everstep")


@dataclass(frozen=True, slots=True)
class Launch:
    """A launcher that runs, and the token that its descendants carry unless it was forked."""

    process: subprocess.Popen[str] | Command
    output: IO[str]
    token: str = ""

    def descendants(self) -> list[int]:
        """The ids of its processes, without the launcher itself."""
        process = self.process
        found = process.processes() if isinstance(process, Command) else carriers(self.token)
        return [pid for pid in found if pid != process.pid]

    def left_over(self) -> tuple[str, ...]:
        """Its processes that remain now that all is over, as told by the kernel."""
        return tuple(map(_describe, self.descendants()))

    def worker(self, node: int, index: int) -> int:
        """Process id of the worker on a device, told by its title."""
        title = rf" node{node}/{index}#\S+ worker"
        for pid in self.descendants():
            with contextlib.suppress(OSError):
                if re.search(title, Path(f"/proc/{pid}/cmdline").read_text()):
                    return pid
        raise AssertionError(f"node{node}/{index} has no worker")

    def writer(self, log: str) -> int:
        """Process id of somebody whose log has a name that begins so."""
        for pid in self.descendants():
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/fd/1").readlink().name.startswith(log):
                    return pid
        raise AssertionError(f"nobody writes to {log}*")

    def wait_for(self, path: Path, happened: Callable[[], bool]) -> None:
        """Wait until something has happened to the file at `path`, or to others beside it."""
        wait_for(path, happened, self.process.pid)

    def wait_for_file(self, path: Path) -> None:
        """Wait until a file exists."""
        self.wait_for(path, path.exists)

    def wait_for_lines(self, path: Path, count: int) -> None:
        """Wait until a file has so many lines."""
        self.wait_for(path, lambda: path.exists() and path.read_bytes().count(b"\n") >= count)

    def wait_for_line(self, text: str) -> None:
        """Read output until a line contains `text`; fails when the output ends first."""
        seen = []
        for line in self.output:
            seen.append(line)
            if text in line:
                return
        raise AssertionError(f"no line with {text!r} in:\n{''.join(seen)}")


@contextlib.contextmanager
def launch(arguments: Sequence[str], program: Sequence[str] = (str(EVERSTEP),)) -> Iterator[Launch]:
    """Start ``everstep ARGUMENTS``; on leaving, kills whatever is left of it."""
    token = uuid.uuid4().hex
    process = subprocess.Popen(
        [*program, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, TOKEN: token},
        start_new_session=True,
    )
    assert process.stdout is not None
    started = Launch(process, process.stdout, token)
    try:
        yield started
    finally:
        for pid in [process.pid, *started.descendants()]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()
        started.output.close()


@contextlib.contextmanager
def launch_forked(
    arguments: Sequence[str], log: Path | None = None, patches: Sequence[Callable[[], None]] = ()
) -> Iterator[Launch]:
    """Like `launch`, but with the imports done, and with `patches` as in `run_everstep`.

    Output that would fill a pipe can go to the file `log` instead.
    """
    reading, writing = os.pipe()
    with os.fdopen(reading) as output, tempfile.TemporaryDirectory() as folder:
        pipe = Path(f"/proc/{os.getpid()}/fd/{writing}")
        try:
            command = Command(arguments, log or pipe, Path(folder, "runner.log"), patches)
        finally:
            os.close(writing)
        with contextlib.closing(command):
            yield Launch(command, output)


def wait_for_file(path: Path) -> None:
    """Wait until a file exists, woken by the kernel for each change of the nearest directory."""
    wait_for(path, path.exists)


def wait_for(
    path: Path,
    happened: Callable[[], bool],
    process: int | None = None,
    silent_seconds: float | None = None,
) -> None:
    """Wait until something has happened to the file at `path`.

    Fails if `process` ends before, or if nothing at all happens to it for `silent_seconds`.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    ends = pidfd_open(process) if process is not None else None
    while not happened():
        nearest = next(parent for parent in path.parents if parent.exists())
        descriptor = libc.inotify_init1(os.O_CLOEXEC)
        changes = IN_MODIFY | IN_MOVED_TO | IN_CREATE
        libc.inotify_add_watch(descriptor, os.fsencode(nearest), changes)
        # Looked at again behind the watch: nothing can happen unseen from here on.
        now = next(parent for parent in path.parents if parent.exists())
        if nearest == now and not happened():
            watched = [descriptor, *([ends] if ends else [])]
            ready, _, _ = select.select(watched, [], [], silent_seconds)
            assert ready, f"nothing happened to {path} for {silent_seconds} s"
            assert ends not in ready or happened(), f"it ended, and nothing happened to {path}"
        os.close(descriptor)
    if ends is not None:
        os.close(ends)


def carriers(token: str) -> list[int]:
    """Processes whose environment carries `token`."""
    found = []
    needle = f"{TOKEN}={token}".encode()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with contextlib.suppress(OSError):
                if needle in (entry / "environ").read_bytes():
                    found.append(int(entry.name))
    return found


def _describe(pid: int) -> str:
    """What a process is and does, as far as it lets that be told: it may be ending."""
    place, told = Path(f"/proc/{pid}"), [f"{pid}:"]
    with contextlib.suppress(OSError):
        told.append((place / "cmdline").read_text().replace("\0", " ").strip())
        told += re.findall(r"^(?:State|PPid|Threads):.*", (place / "status").read_text(), re.M)
        told.append(f"> {(place / 'fd' / '1').readlink()}")
    return " ".join(told)


def wait_until_gone(pids: Sequence[int], timeout_seconds: float) -> list[int]:
    """Wait for processes to end; returns those that did not within the time."""
    waiting: dict[int, int] = {}
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            waiting[pidfd_open(pid)] = pid
    poll = select.poll()
    for descriptor in waiting:
        poll.register(descriptor, select.POLLIN)
    while waiting:
        ended = poll.poll(timeout_seconds * 1000)
        if not ended:
            break
        for descriptor, _ in ended:
            poll.unregister(descriptor)
            os.close(descriptor)
            del waiting[descriptor]
    left = list(waiting.values())
    for descriptor in waiting:
        os.close(descriptor)
    return left


@dataclass(frozen=True, slots=True)
class Run:
    """The files of a run that ended, and how it ended."""

    directory: Path
    exit_code: int
    output: str
    left_over: tuple[str, ...]

    @property
    def summary(self) -> dict[str, Any]:
        """summary.json."""
        loaded: dict[str, Any] = json.loads((self.directory / "summary.json").read_text())
        return loaded

    @property
    def steps(self) -> list[dict[str, Any]]:
        """steps.jsonl."""
        return _lines(self.directory / "steps.jsonl")

    @property
    def journal(self) -> list[dict[str, Any]]:
        """journal.jsonl."""
        return _lines(self.directory / "journal.jsonl")


def pause(step: int, seconds: float) -> dict[str, Any]:
    """A fault that holds the job up at a step, so that it is not over before something happens."""
    arguments = {"seconds": seconds}
    target = {"replica": 0, "slot": 0}
    return {"at_step": step, "kind": "slow", "target": target, "args": arguments}


def _lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def lose(agent: Launch) -> None:
    """Kill a node's command and all that it has started."""
    for pid in [agent.process.pid, *agent.descendants()]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
