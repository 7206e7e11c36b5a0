"""Tells from a command's exit status and last output why it failed, or ended early.

cuBLAS and cuDNN do not name CUDA's error 226, and a command without hooks cannot ask for it. Their
errors therefore count against the GPU, even if the death of an NVLink neighbor has caused them.
"""

from __future__ import annotations

import linecache
import re
import signal
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final

from everstep.elastic.config.command_line import last_values
from everstep.elastic.linux.spool import own_output_size
from everstep.health.classify import CRASH_SIGNALS
from everstep.health.error_causes import (
    OF_BACKEND,
    OF_DEVICE,
    OF_PEER_MEMORY,
    REASON_LINES,
    cause_in,
    with_reason_first,
)
from everstep.health.formatting import gist

# How far back an error may be. After an abort, the stacks of all threads follow it.
READ_BYTES = 1 << 17
READ_LINES = 600

_RANK: Final = re.compile(r"^\[rank\d+\]: ?")
_EXCEPTION: Final = re.compile(
    r"[\w.]*(Error|Exception)(:|$)|\s*what\(\):|.*Aborting process on rank \d+ due to"
)
_CRASHED_FRAME: Final = re.compile(r'Current thread .*\n\s*File "(.*)", line (\d+)')
_EXITS: Final = re.compile(r"\[exiting program (?:at iteration (\d+)|after )")
_SAVES: Final = re.compile(r"successfully saved checkpoint from iteration +(\d+)")
_FINISHES: Final = "[after training is done]"
_SHELLS_SIGNALS: Final = {128 + number: -number for number in (*CRASH_SIGNALS, signal.SIGKILL)}
"""The exit codes with which a shell passes on that its command was killed."""


class Cause(Enum):
    """What made a command fail."""

    SCRIPT = auto()
    PEER = auto()
    DEVICE = auto()
    SIGNAL = auto()


def output_since(spool: Path, position: int) -> list[str]:
    """Return the last lines of the worker's spool since `own_output_size` returned `position`."""
    with suppress(OSError), spool.open("rb") as log:
        log.seek(max(position, own_output_size(spool) - READ_BYTES))
        return log.read().decode(errors="replace").splitlines()[-READ_LINES:]
    return []


def status_behind_shell(code: int) -> int:
    """Return a command's exit code or negated signal number, even if a shell script ran it."""
    return _SHELLS_SIGNALS.get(code, code)


def saved_before_early_exit(output: Sequence[str], arguments: Sequence[str]) -> int | None:
    """Return the iteration to resume from, or 0, if Megatron has left its loop before the end.

    It does so for --exit-interval, a duration or a signal, with exit code 0, and only rank 0's
    `output` tells. The result is None if it has finished, or if the script has chosen to end.
    """
    # A launch script may have run Megatron several times.
    text = "\n".join(output).rpartition(_FINISHES)[2]
    exits = _EXITS.findall(text)
    if not exits:
        return None
    saved = int([0, *_SAVES.findall(text)][-1])
    last = last_values(arguments, "--train-iters") or last_values(arguments, "train.train_iters")
    return None if last == [exits[-1] or str(saved)] else saved


def cause_of(status: int, output: Sequence[str]) -> tuple[Cause, str]:
    """Return why a command failed, and the line of its `output` that tells most about it."""
    if of_neighbor := _peer_memory_error(status, output):
        return Cause.PEER, of_neighbor
    # torch prints warnings of its own after a traceback.
    error = next(reversed(_errors_in(output)), "")
    last_line = next(filter(str.strip, reversed(output)), "")
    said = gist(error or _RANK.sub("", last_line))
    # NCCL's watchdog aborts the process, both for a CUDA error and for a peer that is gone.
    if status > 0 or status == -signal.SIGABRT:
        if OF_DEVICE.search(error):
            return Cause.DEVICE, said
        if OF_BACKEND.search(error) or cause_in(error).is_of_network:
            return Cause.PEER, said
    return Cause.SIGNAL if status < 0 else Cause.SCRIPT, said


def fatal_network_error(status: int, output: Sequence[str]) -> str:
    """Return the network error that a process could not survive to report, or ""."""
    if of_neighbor := _peer_memory_error(status, output):
        return of_neighbor
    # If a peer is lost during ncclCommSplit, the members of the new group get an error, but NCCL
    # crashes on all other ranks.
    if status == -signal.SIGSEGV and "perform_nocolor_split" in _crashed_statement(output):
        return "segmentation fault in ncclCommSplit, as happens when a peer is unreachable"
    uncaught = next((line for line in reversed(output) if "what():" in line), "")
    if status != -signal.SIGABRT or not cause_in(uncaught).is_of_network:
        return ""
    return gist(uncaught.partition("what():")[2].strip())


def _peer_memory_error(status: int, output: Sequence[str]) -> str:
    """Return CUDA's error 226, or "". It ruins the context, and so explains any later error."""
    if status <= 0 and -status not in CRASH_SIGNALS:
        return ""
    return gist(next(filter(OF_PEER_MEMORY.search, _errors_in(output)), ""))


def _errors_in(output: Sequence[str]) -> list[str]:
    """Return a line for each exception in `output`."""
    lines = [_RANK.sub("", line) for line in output]
    starts = (number for number, line in enumerate(lines) if _EXCEPTION.match(line))
    texts = ("\n".join(lines[start : start + REASON_LINES]) for start in starts)
    return [with_reason_first(text).partition("\n")[0] for text in texts]


def _crashed_statement(output: Sequence[str]) -> str:
    """Return the line of source code at which `faulthandler` saw a process crash, or ""."""
    frames = _CRASHED_FRAME.findall("\n".join(output))
    if not frames:
        return ""
    path, number = frames[-1]
    return linecache.getline(path, int(number))
