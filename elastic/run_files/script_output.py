"""Forwarding of the ranks' output to the job's output, as torchrun does.

Ranks write to their workers' logs, and a thread reads those logs. Only that thread waits for a slow
terminal or for the storage, and it opens only files that have grown. The logs have every line, but
the output omits:

- a line that another rank has just printed too,
- a Python warning that was shown before, because each standby process repeats the import warnings,
- after a restart, the lines that an earlier start has shown, even if their times differ,
- tracebacks and the stacks that precede a kill, which thousands of ranks may print at once,
- what a rank prints while it leaves a plan, such as the false errors of aborted collectives.
"""

from __future__ import annotations

import os
import queue
import re
import select
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from everstep.elastic.linux.log_copier import DROPPED
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.linux.threads import start_thread
from everstep.elastic.run_files.output import worker_list
from everstep.elastic.run_files.tail import Tail
from everstep.health.probes.process import STACKS_BEGIN, STACKS_END

STARTS = "starts"
RESTARTS = "restarts"
TRAINS = "trains"
LEAVES = "leaves"
POLL_SECONDS = 0.2
PART_BYTES = 256 << 10
"""The number of bytes read from a log at once. A longer line is split."""
SAME_SECONDS = 60.0
"""The time window in which equal lines from different ranks are shown only once."""
MAX_REMEMBERED = 50_000
LOGS_PER_GPU = 2
"""A GPU has one worker, but the processes of the previous one may still be ending."""

_MARK = re.compile(r"(.*)=== everstep: rank \d+ (\w+) in generation (\d+) ===")
_ARGUMENTS = re.compile(r"-{10,} (end of )?arguments -{10,}|  \w+ \.* .*")
# The prefix that torch and its C++ logger add to a message: rank, time and process id.
_PREFIX = re.compile(r"^(\[rank\d+\]: ?)?(\[?[IWE]\d{3,4} [\d:.]+ (\d+ )?)?")
_WARNING = re.compile(r"\S+:\d+: \w*Warning: ")
# What differs between two starts that do the same. Any other number may be news.
_TIMES = re.compile(
    r"""
    (\d{4}-\d\d-\d\d[ T])?\d\d:\d\d:\d\d([.,]\d+)?
    | \b[\d.]{1,20}\ ?(seconds|secs?|ms|s)\b
    | \((seconds|ms|s)\):\ +[\d.]+
    | \.:\ \([\d.]+,\ [\d.]+\)$  # a row of Megatron's timers
    | \ at\ 0x[0-9a-f]+  # an object's address
    """,
    re.VERBOSE,
)


def mark_of(rank: int, generation: int, doing: str) -> str:
    """Return the marker line that a rank logs when it starts, begins to train or leaves a plan.

    `doing` is `STARTS`, `RESTARTS`, `TRAINS` or `LEAVES`. A rank can tell a restart from a start
    only if it loads its state from an in-memory snapshot.
    """
    return f"=== everstep: rank {rank} {doing} in generation {generation} ==="


class Repeats:
    """A filter that hides repeated lines of the workers' logs. It does no I/O."""

    def __init__(self) -> None:
        self._first_generation: int | None = None
        self._generation = 0
        self._doing: dict[str, str] = {}
        self._in_arguments: set[str] = set()
        self._knows_arguments = False
        self._in_stacks: set[str] = set()
        self._warnings: set[int] = set()
        self._after_old_warning: set[str] = set()
        self._of_starts: set[int] = set()
        # By line hash, oldest first: when the line first appeared, and its count in each log.
        self._recent: dict[int, tuple[float, Counter[str]]] = {}

    def shown(self, log: str, line: str, now: float) -> str | None:
        """Return the text to show for the next line of a log, or None to hide the line."""
        if "=== everstep" in line and (mark := _MARK.fullmatch(line)):
            generation = int(mark[3])
            self._first_generation = self._first_generation or generation
            if generation > self._generation:
                # A rank that has moved to another log must not count as a second rank.
                self._generation = generation
                self._recent.clear()
            is_again = mark[2] == STARTS and generation > self._first_generation
            self._doing[log] = RESTARTS if is_again else mark[2]
            self._in_arguments.discard(log)
            self._in_stacks.discard(log)
            # A rank may have been killed in the middle of a line.
            return mark[1] or None
        if line.startswith(DROPPED):
            self._doing[log] = TRAINS  # A marker may be among the dropped lines.
            self._in_stacks.discard(log)
        if self._is_of_stacks(log, line):
            return None
        doing = self._doing.get(log, STARTS)
        message = _PREFIX.sub("", line)
        if doing == LEAVES or self._is_old_warning(log, message):
            return None
        if doing != TRAINS:
            key = hash(_TIMES.sub("", message))
            is_old = key in self._of_starts
            is_old |= self._is_of_first_arguments(log, line)
            if len(self._of_starts) < MAX_REMEMBERED:
                self._of_starts.add(key)
            if doing == RESTARTS and is_old:
                return None
        return None if self._is_of_another_rank(log, hash(message), now) else line

    def _is_of_stacks(self, log: str, line: str) -> bool:
        if STACKS_END in line:
            self._in_stacks.discard(log)
            return True
        if line.startswith(STACKS_BEGIN):
            self._in_stacks.add(log)
        return log in self._in_stacks

    def _is_old_warning(self, log: str, message: str) -> bool:
        """Return whether a line is a repeated Python warning, or the source line after one."""
        is_code = log in self._after_old_warning and message.startswith("  ")
        self._after_old_warning.discard(log)
        if not _WARNING.match(message):
            return is_code
        if hash(message) in self._warnings:
            self._after_old_warning.add(log)
            return True
        if len(self._warnings) < MAX_REMEMBERED:
            self._warnings.add(hash(message))
        return False

    def _is_of_first_arguments(self, log: str, line: str) -> bool:
        """Return whether a line is part of the first list of Megatron's arguments on this node.

        After a restart, rank 0 may print that list on a new node, though another has shown it.
        """
        if self._knows_arguments:
            return False
        found = _ARGUMENTS.fullmatch(line)
        if found and line.startswith("-"):
            self._knows_arguments = bool(found[1])
            (self._in_arguments.discard if found[1] else self._in_arguments.add)(log)
            return True
        return bool(found) and log in self._in_arguments

    def _is_of_another_rank(self, log: str, key: int, now: float) -> bool:
        recent = self._recent
        while recent:
            oldest = next(iter(recent))
            if len(recent) < MAX_REMEMBERED and now - recent[oldest][0] < SAME_SECONDS:
                break
            del recent[oldest]
        _, counts = recent.setdefault(key, (now, Counter()))
        shown = max(counts.values(), default=0)
        counts[log] += 1
        return counts[log] <= shown


class _Listed(msgspec.Struct, frozen=True):
    name: str
    offset: int


class WorkerLogs:
    """A reader of the logs in `folder` of the workers that `nodes` start from now on."""

    def __init__(self, folder: Path, nodes: Collection[int]) -> None:
        self._folder = folder
        lists = [worker_list(folder, f"node{node}") for node in nodes]
        self._lists = {path: Tail.from_end(path, _Listed) for path in lists}
        self._offsets: dict[Path, int] = {}
        self._read_to: dict[Path, int] = {}
        """Beyond a log's offset if it ends in an unfinished line."""
        self._repeats = Repeats()

    def read(self, *, is_last: bool = False) -> Iterator[str]:
        """Yield the new lines to show, in chunks. With `is_last`, include unterminated lines."""
        for listed, workers in self._lists.items():
            for log in workers.read() if _size(listed) != workers.offset else ():
                path = self._folder / log.name
                self._offsets[path] = self._offsets.pop(path, log.offset)
        finished = self._finished()
        has_more = True
        while has_more:
            has_more = False
            for path in self._offsets:
                part = self._next_part(path, is_last or path in finished)
                now = time.monotonic()
                has_more |= bool(part)
                lines = part.decode(errors="replace").removesuffix("\n").split("\n") if part else []
                shown = (self._repeats.shown(path.name, line, now) for line in lines)
                if text := "".join(f"{line}\n" for line in shown if line is not None):
                    yield text
        for path in finished:
            del self._offsets[path]
            self._read_to.pop(path, None)

    def _next_part(self, path: Path, is_last: bool) -> bytes:
        try:
            size = path.stat().st_size
            if size == self._offsets[path] or (size == self._read_to.get(path) and not is_last):
                return b""
            if size < self._offsets[path]:
                self._offsets[path] = 0  # The log was truncated.
            with path.open("rb") as file:
                file.seek(self._offsets[path])
                part = file.read(PART_BYTES)
        except OSError:
            return b""
        self._read_to[path] = self._offsets[path] + len(part)
        whole = part.rfind(b"\n") + 1
        if whole or not (is_last or len(part) == PART_BYTES):
            part = part[:whole]
        self._offsets[path] += len(part)
        return part

    def _finished(self) -> list[Path]:
        by_gpu: dict[str, list[Path]] = {}
        for path in self._offsets:
            by_gpu.setdefault(path.name.partition(".")[0], []).append(path)
        return [path for paths in by_gpu.values() for path in paths[:-LOGS_PER_GPU]]


def _size(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_size
    return 0


@contextmanager
def passed_on(
    logs: WorkerLogs, write: Callable[[str], object], patience: float
) -> Iterator[Callable[[str], None]]:
    """Run a thread that passes the workers' new log lines to `write` during a `with` block.

    The block gets a non-blocking function for adding its own lines. On exit, the remaining lines
    are written, unless `write` makes no progress for `patience` seconds.
    """
    is_over = threading.Event()
    said = queue.SimpleQueue[str]()
    writes = [0]

    def follow() -> None:
        is_last = False
        while not is_last:
            is_last = is_over.wait(POLL_SECONDS)
            for text in logs.read(is_last=is_last):
                write(text)
                writes[0] += 1
            while not said.empty():
                write(f"{said.get()}\n")

    thread = start_thread("script-output", follow)
    try:
        yield said.put
    finally:
        is_flushed = flush_logs()
        is_over.set()
        before = None
        while thread.is_alive() and before != writes[0]:
            before = writes[0]
            thread.join(patience if is_flushed else POLL_SECONDS)


def write_lines(descriptor: int, text: str) -> None:
    """Write lines to a stream that other processes share, bypassing Python's buffer and lock.

    A pipe keeps each short line in one piece. Output that cannot be written is dropped.
    """
    with suppress(OSError):
        for line in text.encode(errors="replace").splitlines(keepends=True):
            rest = memoryview(line)
            while rest:
                try:
                    rest = rest[os.write(descriptor, rest) :]
                except BlockingIOError:
                    select.select([], [descriptor], [])
