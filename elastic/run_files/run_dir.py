"""Locking a run directory, and preparing it for a new or a resumed run.

The launcher holds a lock on the directory, which the kernel releases however the launcher ends. If
a run is rejected before it starts, a previously unused directory is left as it was. The directory
may have the user's files too, which `ownership` tells from the run's.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from xxhash import xxh3_64_hexdigest

from everstep.elastic.linux.file_systems import raising_only_outages
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.run_files import ownership, secret_files
from everstep.elastic.run_files.lines import OpenFile, open_file, replace_file

INPUTS = ("config.yaml", "faults.yaml", "model.json")
"""The files that the processes of a run read when they start or restart."""
JOURNAL = "journal.jsonl"
STEPS = "steps.jsonl"
SUMMARY = "summary.json"
CHECKPOINTS = "checkpoints"
RECORDS = (JOURNAL, STEPS, SUMMARY)
TRAINED = "trained.json"
CODE_FILE = "code.zip"
"""The file with the saved copy of the user's code. Processes that join the job later run this copy.
"""
BATCHES = "batches"
LOCK = "launcher.lock"
RESUME_FILE = "resume.json"
"""The command of the latest launch."""


class RunDirTaken(ValueError):
    """The run directory is in use. The message says by which run or process."""


@contextmanager
def reserved(wanted: Path) -> Iterator[Path]:
    """Create a directory that no other job gets: `wanted`, or that name with -2, -3 and so on.

    If jobs start simultaneously on any hosts, only one can create each directory. The directory is
    removed after the block if no run started in it. If it cannot be created, the preflight checks
    report why.
    """
    path = wanted
    is_made = False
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
    """Lock the directory for this launcher until the block ends, and create it if needed.

    Raises RunDirTaken if another live launcher has the lock. If files cannot be locked or written
    there, the block runs without a lock. Raises OSError if an outage prevents its creation.
    """
    lock = None
    was_there = path.exists()
    with raising_only_outages():
        path.mkdir(parents=True, exist_ok=True)
    with suppress(OSError):
        ownership.check_replaceable(path, [LOCK], ownership.LOCK_FILE)
        lock = _lock(path)
    try:
        yield
    finally:
        if not (path / JOURNAL).exists():
            with suppress(OSError):
                ownership.remove_named(path, [LOCK], ownership.LOCK_FILE)
                if not was_there:
                    _remove_if_empty(path)
        if lock is not None:
            os.close(lock)


class Launcher(NamedTuple):
    """The launcher that last locked a run directory, such as "process 4711 on host7"."""

    name: str = "unknown"
    is_alive: bool | None = None
    """None if that cannot be told, because a file system may keep its locks within each host."""


def launcher_of(path: Path) -> Launcher:
    """Return what the lock of a run directory says about its launcher."""
    with suppress(OSError), (path / LOCK).open(errors="replace") as lock:
        name = lock.read(1000) or Launcher().name
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return Launcher(name, True)
        return Launcher(name, False if name.endswith(f" on {socket.gethostname()}") else None)
    return Launcher()


def resume_command(path: Path, *, is_recorded: bool = False) -> str | None:
    """Return the command that resumes a run, if its own `is_recorded` or is found there."""
    with suppress(OSError):
        if is_recorded or (path / RESUME_FILE).exists():
            return f"everstep resume {shlex.quote(str(path))}"
    return None


def check_free(path: Path) -> None:
    """Raise RunDirTaken if a run is in `path`."""
    if taken := [name for name in RECORDS if ownership.is_ours(path, name)]:
        raise RunDirTaken(
            f"{path} already contains a run ({', '.join(taken)}). Choose another --run-dir, or "
            "move that directory."
        )


def set_aside(path: Path, inputs: Iterable[str]) -> dict[str, str]:
    """Rename the user's files that have replaced a run's inputs, and return their new names."""
    names = ownership.foreign(path, inputs) if ownership.is_ours(path, JOURNAL) else []
    renamed = {}
    for file in (path / name for name in names):
        # One that cannot be read may be the run's own, from a teammate's start.
        if file.is_file() and os.access(file, os.R_OK):
            with suppress(FileNotFoundError):
                # Another node may do the same, so the file is taken before its content names it.
                taken = file.rename(file.with_stem(f"{file.stem}.yours-{uuid4().hex}"))
                content = bytes(taken.readlink()) if taken.is_symlink() else taken.read_bytes()
                kept = file.with_stem(f"{file.stem}.yours-{xxh3_64_hexdigest(content)}")
                is_edited = kept.exists() and kept.read_bytes() != taken.read_bytes()
                renamed[file.name] = (taken if is_edited else taken.rename(kept)).name
    return renamed


def check_usable(path: Path, inputs: Iterable[str]) -> None:
    """Raise ForeignFile if a job with these input files would write to a file of the user."""
    names = [*inputs, LOCK]
    if not ownership.is_ours(path, JOURNAL):
        # A run that has begun does without the last two, whose names its script may have taken.
        names += [JOURNAL, STEPS, SUMMARY, TRAINED]
    ownership.check_replaceable(path, names, {**ownership.RUN, **ownership.LOCK_FILE})


def claim(path: Path) -> None:
    """Prepare `path` for a new run. Raises RunDirTaken if a run was already started there."""
    check_free(path)
    ownership.remove(path, ownership.RUN, kept_folders=["logs"])
    path.mkdir(parents=True, exist_ok=True)


def reopen(path: Path) -> None:
    """Prepare `path` for resuming its run. The journal and the step lines are kept."""
    ownership.remove_named(path, (SUMMARY, TRAINED, *INPUTS))


def release(path: Path, *, had_logs: bool) -> None:
    """Remove the files of a run that was rejected before it started, so that it can be retried.

    The files of a run that has started are kept. `had_logs` says whether `logs` was there before.
    """
    if (path / JOURNAL).exists():
        return
    flush_logs()
    ownership.remove(path, ownership.RUN, kept_folders=["logs"])
    if not had_logs:
        ownership.remove(path, ownership.SHARED_LOGS)
        with suppress(OSError):
            (path / "logs").rmdir()


def read_inputs(path: Path) -> dict[str, bytes]:
    """Return the contents of the input files in a run directory, by name."""
    return {name: (path / name).read_bytes() for name in INPUTS if ownership.is_ours(path, name)}


def write_missing(path: Path, inputs: Mapping[str, bytes], open_file: OpenFile = open_file) -> None:
    """Write the input files that are missing from the run directory. Raises OSError."""
    for name, content in inputs.items():
        if not (path / name).exists() and not (path / name).is_symlink():
            # The sources in the former may be private.
            if name == CODE_FILE or name.startswith(secret_files.PREFIX):
                (path / f"{name}.partial").touch(0o600)
            written = ownership.signed(content) if name.endswith(".yaml") else content
            replace_file(path / name, written, open_file)


def put_secrets_aside(path: Path, entry: secret_files.Data) -> secret_files.Data:
    """Store the secrets of a journal entry, and return it with placeholders. Raises OSError."""
    secrets = secret_files.secrets_in(entry)
    write_missing(path, secret_files.files_of(secrets))
    return secret_files.concealed(entry, secrets)


def put_command_aside(path: Path, command: str | None) -> str | None:
    """Store a notify.command for this user, and return its placeholder. Raises OSError."""
    put_secrets_aside(path, {"notify": {"command": command}})
    return secret_files.placeholder_of(command)


def _lock(path: Path) -> int:
    """Lock the run directory, and return a file descriptor that holds the lock until it is closed.

    Raises RunDirTaken if another process has the lock, and OSError if locking fails.
    """
    while True:
        # Child processes must not inherit the lock, because they may outlive the launcher.
        lock = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if _is_at(lock, path / LOCK):
                with suppress(OSError):  # The lock works even on a full disk.
                    os.ftruncate(lock, 0)
                    os.write(lock, f"process {os.getpid()} on {socket.gethostname()}".encode())
                return lock
        except BlockingIOError:
            holder = os.read(lock, 1000).decode(errors="replace") or "another process"
            os.close(lock)
            raise RunDirTaken(
                f"A job is running in {path}, and its launcher is {holder}. Wait for it to end, "
                "stop it, or choose another --run-dir."
            ) from None
        except OSError:
            os.close(lock)
            raise
        os.close(lock)


def _is_at(descriptor: int, path: Path) -> bool:
    """Return whether the open lock file is still at `path`, since its last owner may remove it."""
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


def _remove_if_empty(path: Path) -> None:
    """Remove a directory that has at most an empty checkpoint directory. Raises OSError."""
    with suppress(FileNotFoundError):
        (path / CHECKPOINTS).rmdir()
    path.rmdir()
