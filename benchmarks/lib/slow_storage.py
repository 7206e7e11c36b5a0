"""A folder for checkpoints whose reads have a limited rate, unless the page cache answers them.

It is the FUSE mount of tests/mounts, and takes root and `make system-tools`. What it assumes:

- The rate alone makes a load slow. Reading ahead can hide all of that, unlike the time that a real
  load spends on unpickling, copies and collectives. This is everstep's best case.
- Readers share the rate, and calls have no latency, so neither several streams nor a sequential
  one gain anything. A real file system would favor reading ahead for both.
- Writes have no limit, as if every save were asynchronous and complete at once. That favors the
  launcher which saves most often.
- Nodes share the mount, and so one page cache. None fetches again what another has read or written,
  which favors the launcher that loads most often.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from everstep.trainer.tools.selftest.commands import RunError, command, log_tail, scratch_folder
from tests.mounts.storage import build_client, can_mount

MOUNT_SECONDS = 30.0


@dataclass(frozen=True, slots=True)
class SlowStorage:
    """A mounted `folder`."""

    folder: Path
    _log: Path

    def bytes_read(self) -> int:
        """Return how much the page cache has had to fetch so far."""
        return sum(int(line) for line in self._log.read_text().splitlines() if line.isdecimal())

    def evict(self) -> None:
        """Drop this folder's files from the page cache."""
        for parent, _, names in os.walk(self.folder):
            for name in names:
                # A job may be deleting an old checkpoint.
                with suppress(FileNotFoundError), Path(parent, name).open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def check_machine() -> None:
    """Raise RunError unless this process can mount the storage."""
    if not can_mount():
        raise RunError("Its slow storage needs root, /dev/fuse and `make system-tools`.")


@contextmanager
def slow_storage(folder: Path, bytes_per_second: float = math.inf) -> Iterator[SlowStorage]:
    """Cover `folder` with a mount that has the same files, none of which is cached yet."""
    check_machine()
    folder.mkdir(parents=True, exist_ok=True)
    with scratch_folder() as scratch:
        words, log = scratch / "words", scratch / "reads.txt"
        words.symlink_to(f" rate={bytes_per_second} ")
        # SIGTERM makes the program unmount, so no mount remains even if this process is killed.
        line = "setpriv", "--pdeathsig=TERM", build_client(scratch), folder.absolute(), words
        with command([*map(str, line), "cached"], log) as daemon:
            deadline = time.monotonic() + MOUNT_SECONDS
            while not folder.is_mount():
                if daemon.poll() is not None or time.monotonic() > deadline:
                    raise RunError(f"{folder} could not be mounted:\n{log_tail(log)}")
                time.sleep(0.02)
            yield SlowStorage(folder, log)
