"""A run's directory: who holds it, and what makes it ready for a run that begins or goes on.

The launcher of a run holds its directory with a lock, which the kernel frees when the launcher
ends, however it does. A directory that was never used is as it was before if its run is refused.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from everstep.elastic.run_files.lines import OpenFile, open_file, replace_file

INPUTS = ("config.yaml", "faults.yaml", "model.json")
"""What the processes of a run begin with, and a process that is started again reads."""
JOURNAL, STEPS = "journal.jsonl", "steps.jsonl"
SUMMARY, CHECKPOINTS = "summary.json", "checkpoints"
RECORDS = (JOURNAL, STEPS, SUMMARY)
FIGURES = "figures.cache"
CODE_FILE = "code.zip"
"""The snapshot of the user's code, which processes that join the job later run."""
PARTS = (*RECORDS, FIGURES, CODE_FILE, *INPUTS, "logs", "injected")
LOCK = "launcher.lock"


class RunDirTaken(ValueError):
    """The directory cannot be used; the message says by what or whom it is taken."""


@contextmanager
def reserved(wanted: Path) -> Iterator[Path]:
    """A new directory that no other job gets: `wanted`, or else that with -2, -3 and so on.

    Of jobs that start at once, on any hosts, only one can create a directory. It is removed after
    the block if no run began in it. If it cannot be created, the checks of the run say why.
    """
    path, is_made = wanted, False
    with suppress(OSError):
        wanted.parent.mkdir(parents=True, exist_ok=True)
        for number in count(2):
            with suppress(FileExistsError):
                path.mkdir()
                is_made = True
                break
            path = wanted.with_name(f"{wanted.name}-{number}")
    try:
        yield path
    finally:
        if is_made and not (path / JOURNAL).exists():
            with suppress(OSError):
                _remove_if_empty(path)


@contextmanager
def held(path: Path) -> Iterator[None]:
    """Hold the directory for this launcher until the end of the block; it is made if need be.

    Raises RunDirTaken if a launcher that lives holds it. Where files cannot be locked or written,
    it is held by nobody.
    """
    lock, was_there = None, path.exists()
    with suppress(OSError):
        path.mkdir(parents=True, exist_ok=True)
        lock = _lock(path)
    try:
        yield
    finally:
        if not (path / JOURNAL).exists():
            with suppress(OSError):
                (path / LOCK).unlink()
                if not was_there:
                    _remove_if_empty(path)
        if lock is not None:
            os.close(lock)


def check_free(path: Path) -> None:
    """Raise RunDirTaken if a run is in `path`."""
    if taken := [name for name in RECORDS if (path / name).exists()]:
        raise RunDirTaken(
            f"{path} holds a run already ({', '.join(taken)}); choose another --run-dir, "
            "or move it away"
        )


def clear(path: Path) -> None:
    """Remove the run in `path`, with the checkpoints that are there."""
    _remove(path, (*PARTS, CHECKPOINTS))


def claim(path: Path) -> None:
    """Make `path` ready for a new run. Raises RunDirTaken if one is there that began."""
    check_free(path)
    _remove(path, PARTS)
    path.mkdir(parents=True, exist_ok=True)


def reopen(path: Path) -> None:
    """Make `path` ready for its run to go on: the journal and the steps stay."""
    _remove(path, (SUMMARY, *INPUTS))


def release(path: Path) -> None:
    """Remove what was written for a run that was refused, so that it can be tried again.

    The files of a run that began are kept.
    """
    if not (path / JOURNAL).exists():
        _remove(path, PARTS)


def read_inputs(path: Path) -> dict[str, bytes]:
    """The inputs of the run in a directory, by name."""
    return {name: (path / name).read_bytes() for name in INPUTS if (path / name).exists()}


def write_missing(path: Path, inputs: Mapping[str, bytes], open_file: OpenFile = open_file) -> None:
    """Write those of the inputs that are not there, or not there any more. Raises OSError."""
    for name, content in inputs.items():
        if not (path / name).exists():
            replace_file(path / name, content, open_file)


def _lock(path: Path) -> int:
    """A descriptor that holds the lock until it is closed. Raises RunDirTaken and OSError."""
    while True:
        # Not inherited by other processes, which may live longer.
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if _is_at(lock, path / LOCK):
                with suppress(OSError):  # A full disk still has locks.
                    os.ftruncate(lock, 0)
                    os.write(lock, f"process {os.getpid()} on {socket.gethostname()}".encode())
                return lock
        except BlockingIOError:
            holder = os.read(lock, 1000).decode(errors="replace") or "another process"
            os.close(lock)
            raise RunDirTaken(
                f"a job runs in {path}, and its launcher is {holder}; wait for its end, end it, or "
                "choose another --run-dir"
            ) from None
        except OSError:
            os.close(lock)
            raise
        os.close(lock)


def _is_at(descriptor: int, path: Path) -> bool:
    """Whether the open file is still at `path`: who held the lock last may have removed it."""
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


def _remove_if_empty(path: Path) -> None:
    """Remove a directory that has at most an empty folder for checkpoints. Raises OSError."""
    with suppress(FileNotFoundError):
        (path / CHECKPOINTS).rmdir()
    path.rmdir()


def _remove(path: Path, names: tuple[str, ...]) -> None:
    for name in names:
        part = path / name
        if part.is_dir():
            shutil.rmtree(part)
        else:
            part.unlink(missing_ok=True)
