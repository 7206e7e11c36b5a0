"""Tells from a command's exit status and last output why it failed."""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

from everstep.health.classify import CRASH_SIGNALS
from everstep.health.formatting import gist
from everstep.trainer.script.tracebacks import is_device_error

_RANK: Final = re.compile(r"^\[rank\d+\]: ?")
_EXCEPTION: Final = re.compile(r"[\w.]*(Error|Exception)(:|$)|\s*what\(\):")
_OF_A_PEER: Final = re.compile(
    r"Dist(Backend|Network|Store)Error(?!.*invalid (usage|argument))|nccl(Remote|System)Error"
    r"|gloo.*(Connection (closed|reset|refused)|Timed out|Broken pipe)"
    r"|watchdog thread terminated|collective operation timeout|NCCL communicator was aborted"
)
_SHELLS_SIGNALS: Final = {128 + number: -number for number in (*CRASH_SIGNALS, signal.SIGKILL)}
"""The exit codes with which a shell passes on that its command was killed."""


class Cause(Enum):
    """What made a command fail."""

    SCRIPT = auto()
    PEER = auto()
    DEVICE = auto()
    SIGNAL = auto()


def status_behind_shell(code: int) -> int:
    """Return a command's exit code or negated signal number, even if a shell script ran it."""
    return _SHELLS_SIGNALS.get(code, code)


def cause_of(status: int, output: Sequence[str]) -> tuple[Cause, str]:
    """Return why a command failed, and the line of its `output` that tells most about it."""
    lines = [_RANK.sub("", line) for line in output if line.strip()]
    # torch prints warnings of its own after a traceback.
    error = next(filter(_EXCEPTION.match, reversed(lines)), "")
    said = gist((error or "".join(lines[-1:])).strip())
    # NCCL's watchdog aborts the process, both for a CUDA error and for a peer that is gone.
    if status > 0 or status == -signal.SIGABRT:
        if is_device_error(RuntimeError(error)):
            return Cause.DEVICE, said
        if _OF_A_PEER.search(error):
            return Cause.PEER, said
    return Cause.SIGNAL if status < 0 else Cause.SCRIPT, said
