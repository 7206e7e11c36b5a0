"""Starts the subprocess that reads a script, and that sees no GPU.

It needs seconds to import torch before it looks at its question. A launch therefore asks a fork of
its fork server (`launch.starting.head_start`). A dry run starts a process ahead of its own imports,
which is why this module needs only the standard library.
"""

from __future__ import annotations

import atexit
import gc
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Final

from everstep.elastic.linux.shared_memory import remove_files_of

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

READING: Final = "everstep.trainer.inspection.megatron_script"
_REPLY: Final = "everstep.trainer.inspection.subprocess_main:reply"
_CPU_ONLY: Final = {
    "CUDA_VISIBLE_DEVICES": "",
    "OMP_NUM_THREADS": "1",
    "TORCHDYNAMO_DISABLE": "1",
    # `torch.cuda.is_available` would otherwise start CUDA, and no fork could look at the real GPU.
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
}
MAX_SECONDS: Final = 900.0
"""The age limit of an early process. A spare node may wait for days, in which packages change."""
_early: list[_Reader] = []
ask_fork: Callable[[str, bytes], bytes | None] | None = None
"""Gets the answer from a process that has torch already, or None if there is no such process."""


def start_early() -> None:
    """Start the process for the first read of a Megatron script. Call this in the main thread."""
    atexit.register(discard_early)
    with suppress(OSError):
        _early.append(_Reader(preload=(READING,)))


def discard_early() -> None:
    """End the process of `start_early`, unless it has been used."""
    while _early:
        process = _early.pop().process
        process.kill()
        # Storage that hangs can keep it alive.
        with suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=1.0)
        remove_files_of(process.pid)


def ask(
    function: str, question: bytes, variables: Mapping[str, str], wrapper: Sequence[str] = ()
) -> subprocess.CompletedProcess[bytes]:
    """Have a subprocess set `variables` after its imports, and call ``module:function``."""
    if ask_fork and not wrapper and (answer := ask_fork(function, question)):
        return subprocess.CompletedProcess([function], 0, answer, b"")
    if _early and not wrapper and _early[-1].is_current(variables):
        ended = _early.pop().ask(function, question, variables)
        # Its imports may have run into an outage, which the launcher has since waited out.
        if not ended.returncode:
            return ended
    discard_early()
    return _Reader(wrapper).ask(function, question, variables)


def answer_in_fork(
    launcher: Connection, function: str, question: bytes, environment: Mapping[str, str]
) -> None:
    """Take on the environment and the signal handlers of a subprocess, and send its answer."""
    # A script's pool, for example, would wait forever for workers that ignore SIGTERM.
    for number in signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2:
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.environ.clear()
    os.environ.update({**environment, **_CPU_ONLY})
    gc.set_threshold(1_000_000)
    launcher.send_bytes(resolve_name(_REPLY)(function, question))


class _Reader:
    def __init__(self, wrapper: Sequence[str] = (), preload: tuple[str, ...] = ()) -> None:
        self._started_at = time.monotonic()
        self._path = [*sys.path]
        self._environment = os.environ | _CPU_ONLY
        command = (
            # Nearly all objects come from imports and stay alive, so collections waste time.
            "import gc, os, sys; gc.set_threshold(1_000_000); "
            # A wrapper may add to PYTHONPATH, and select a GPU.
            f"sys.path[:] = {'sys.path[1:] + ' if wrapper else ''}{sys.path!r}; "
            "os.environ['CUDA_VISIBLE_DEVICES'] = ''; "
            "from everstep.elastic.linux.system_calls import end_with; "
            f"end_with({os.getpid()}); "
            f"from everstep.trainer.inspection.subprocess_main import main; main({preload!r})"
        )
        self.process = subprocess.Popen(
            [*wrapper, sys.executable, "-c", command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=self._environment,
        )

    def is_current(self, variables: Mapping[str, str]) -> bool:
        """Return whether a new process would begin alike, but for what `ask` passes on."""
        if time.monotonic() - self._started_at > MAX_SECONDS:
            return False
        changed = (os.environ | _CPU_ONLY).items() - self._environment.items()
        with suppress(OSError):
            is_here = Path(f"/proc/{self.process.pid}/cwd").readlink() == Path.cwd()
            return is_here and self._path == sys.path and changed <= variables.items()
        return False

    def ask(
        self, function: str, question: bytes, variables: Mapping[str, str]
    ) -> subprocess.CompletedProcess[bytes]:
        # A node of an allocation drops the variables that were meant only for itself, such as RANK.
        removed = self._environment.keys() - (os.environ | _CPU_ONLY).keys()
        request = json.dumps([function, [*removed], dict(variables)]).encode()
        with self.process as process:
            try:
                output, errors = process.communicate(request + b"\n" + question)
            finally:
                process.kill()
                remove_files_of(process.pid)
        return subprocess.CompletedProcess(process.args, process.returncode, output, errors)
