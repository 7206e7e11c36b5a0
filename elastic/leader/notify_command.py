"""Runs `notify.command` once, in the calling thread, whatever the command does."""

from __future__ import annotations

import os
import re
import select
import signal
import subprocess
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress

from everstep.elastic.linux.log_copier import events_of
from everstep.elastic.linux.system_calls import memfd_create
from everstep.health.formatting import duration

SHELL = "/bin/sh"
LOOK_SECONDS = 0.05
READ_SECONDS = 0.002
"""The pause after each read, so that a flood of output takes no time from the controller."""
TAIL_BYTES = 4096
CLEANUP_SECONDS = 1
"""The time between SIGTERM and SIGKILL, in which an export removes its unfinished folder."""
_GUARD = (
    "trap '' HUP INT TERM USR1 USR2; echo; "
    f"read -r _ || {{ kill -TERM 0; sleep {CLEANUP_SECONDS}; kill -9 0; }}"
)
"""The leader of the command's process group. It ends that group if its input closes without a line,
as when the controller dies."""
_DRAIN = "exec 3<&0; cat <&3 >/dev/null 2>&1 &"
"""Discards the output of background work, which would otherwise die of SIGPIPE."""
_OF_THE_JOB = re.compile(
    r"(LOCAL_|GROUP_|ROLE_|NODE_)?(RANK|WORLD_SIZE)$|ROLE_NAME$|MASTER_(ADDR|PORT)$"
    r"|(TORCHELASTIC|PET|PMIX?|OMPI_COMM_WORLD|SRUN|SLURMD|_EVERSTEP)_|JOB_COMPLETION_INDEX$"
    r"|SLURM_(?!(CONF|CONF_SERVER|JWT|CLUSTERS|JOB_ID)$)"
    r"|EVERSTEP_(CODE|END_FILE|HOST|JOIN|NODE|PARENT|SINGLE_NODE)$"
)
"""The variables by which torchrun, sbatch or everstep would take themselves for part of the job."""


def without_place_in_job(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a controller's variables without those that give a process its rank or its node."""
    return {name: value for name, value in environment.items() if not _OF_THE_JOB.match(name)}


def run_command(
    command: str,
    text: str,
    environment: Mapping[str, str],
    seconds: float,
    is_cut_off: threading.Event,
) -> str:
    """Run `command` with `text` as its input, and return how it has failed, or "".

    Its process group is ended after `seconds`, or once it `is_cut_off`. What a command that has
    exited leaves in the background keeps running, and its output is discarded.
    """
    try:
        status, output = _run(command, text, environment, seconds, is_cut_off)
    except OSError as error:
        return f"it could not be started: {error}"
    if status == 0:
        return ""
    if status is None:
        problem = f"it was killed after {duration(seconds)} (notify.timeout_seconds)"
    elif status < 0:
        problem = f"it was killed by signal {-status}"
    else:
        problem = f"it exited with code {status}"
    lines = output.decode(errors="replace").strip().splitlines()
    return f"{problem}: {lines[-1]}" if lines else problem


def _run(
    command: str,
    text: str,
    environment: Mapping[str, str],
    seconds: float,
    is_cut_off: threading.Event,
) -> tuple[int | None, bytes]:
    """Return the command's exit status, or None if it had to be killed, and its last output."""
    deadline = time.monotonic() + seconds
    with ExitStack() as held:
        # Unlike a pipe, a file in memory need not be read, and unlike a disk it is never full.
        given = held.enter_context(os.fdopen(memfd_create("status"), "w+b"))
        given.write(text.encode(errors="replace"))
        given.seek(0)
        guard = held.enter_context(
            subprocess.Popen(
                [SHELL, "-c", _GUARD],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                cwd="/",
                process_group=0,
            )
        )
        assert guard.stdin and guard.stdout
        guard.stdout.readline()
        process = held.enter_context(
            subprocess.Popen(
                [SHELL, "-c", command],
                stdin=given,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=environment,
                process_group=guard.pid,
            )
        )
        assert process.stdout
        output = b""
        while True:
            status = process.poll()
            wait = LOOK_SECONDS if status is None else 0.0
            if events_of(process.stdout.fileno(), wait):
                more = os.read(process.stdout.fileno(), 1 << 16)
                output = (output + more)[-TAIL_BYTES:]
                time.sleep(READ_SECONDS if more else wait)
            if status is not None:
                with suppress(BrokenPipeError):
                    guard.stdin.write(b"\n")
                if not events_of(process.stdout.fileno()) & select.POLLHUP:
                    subprocess.call(
                        [SHELL, "-c", _DRAIN], stdin=process.stdout, cwd="/", process_group=0
                    )
                return status, output
            if is_cut_off.is_set() or time.monotonic() > deadline:
                guard.stdin.close()
                time.sleep(CLEANUP_SECONDS)
                # The command may have stopped or killed its guard.
                with suppress(ProcessLookupError):
                    os.killpg(guard.pid, signal.SIGKILL)
                # It may have left the group.
                process.kill()
                return None, output
