"""Requests, such as to update or scale a job, from a client with only the run's directory.

A request waits there as a file until the leader has copied it to the store
(`elastic.launch.injections.relayed`).
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from everstep.elastic.config.operating import COMMAND, validated
from everstep.elastic.linux.writers import is_insider, is_open_to_all, name_of_user
from everstep.elastic.protocol.messages import HandedIn, StopRequested, TimeLimitNear
from everstep.elastic.protocol.updates import SettingsRequested, UpdateRequested
from everstep.elastic.run_files.run_dir import INPUTS, put_command_aside
from everstep.elastic.run_files.secret_files import secrets_in

FOLDER = "requests"
WAITS = ".waits"


def make_folder(run_dir: Path) -> Path:
    """Return the folder of requests, open to whoever may write `run_dir`. Raises OSError."""
    folder = run_dir / FOLDER
    # The leader calls this at each look, and on a network file system a mkdir costs more.
    if folder.is_dir():
        return folder
    with suppress(FileExistsError):
        folder.mkdir()
        outer = run_dir.stat()
        # They could replace the folder anyway, unless the sticky bit forbids that.
        if folder.stat().st_gid == outer.st_gid and not outer.st_mode & stat.S_ISVTX:
            with suppress(OSError):
                folder.chmod(stat.S_IMODE(outer.st_mode))
    return folder


def hand_in(run_dir: Path, request: HandedIn) -> Path:
    """Submit a user's request to a job. Return its file, which exists until the job takes it.

    Raises OSError.
    """
    folder = make_folder(run_dir)
    # The timestamp only orders requests that are pending at the same time.
    partial = folder / f"{time.time_ns()}-{uuid4().hex}.partial"  # noqa: TID251
    partial.touch(0o600)
    partial.write_bytes(msgspec.json.encode(request))
    # The job may be another user's, and must be able to read this whatever the sender's umask is.
    has_command = isinstance(request, SettingsRequested) and request.values.get(COMMAND)
    is_secret = has_command or secrets_in(request)
    if not (is_secret and _is_own_job(run_dir)):
        with suppress(OSError):
            shared = folder.stat()
            is_of_group = shared.st_mode & stat.S_IWGRP and partial.stat().st_gid == shared.st_gid
            partial.chmod(shared.st_mode & (0o640 if is_secret and is_of_group else 0o644))
    return partial.rename(partial.with_suffix(WAITS))


def _is_own_job(run_dir: Path) -> bool:
    """Return whether this user has started the job, which writes its settings at each start."""
    with suppress(OSError):
        return (run_dir / INPUTS[0]).stat().st_uid == os.getuid()
    return False


def waiting(run_dir: Path) -> list[tuple[Path, HandedIn]]:
    """Return the pending user requests with their files, oldest first. Ignore other files."""
    found: list[tuple[Path, HandedIn]] = []
    with suppress(OSError):
        for path in sorted((run_dir / FOLDER).glob(f"*{WAITS}")):
            with suppress(OSError, msgspec.DecodeError):
                found.append((path, _read(path, run_dir)))
    return found


def _read(path: Path, run_dir: Path) -> HandedIn:
    """Read a request. An update runs code as the job's user, so its sender must be authorized."""
    # With a link, its maker could pass for the owner of the target.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        sender = os.fstat(file.fileno()).st_uid
        request: HandedIn = msgspec.json.decode(file.read() or b"", type=HandedIn)
    if not isinstance(request, UpdateRequested | SettingsRequested):
        return request
    # Otherwise the folders' permissions have already let the sender in.
    group = run_dir.stat().st_gid
    is_outsiders = is_insider(path.parent.stat().st_uid, group) is False
    is_open = is_outsiders or is_open_to_all(run_dir) or is_open_to_all(path.parent)
    if not is_open or is_insider(sender, group):
        return request
    problem = f"{name_of_user(sender)} has sent it, and is not in the group of the run directory"
    if isinstance(request, UpdateRequested):
        return UpdateRequested(request.id, problem=problem)
    return SettingsRequested(request.id, {}, problem)


def for_store(request: HandedIn, run_dir: Path) -> HandedIn:
    """Put a request's notify.command aside, since more users may read the store than the job's."""
    if not isinstance(request, SettingsRequested):
        return request
    if not isinstance(command := request.values.get(COMMAND), str):
        return request
    try:
        validated({COMMAND: command})
        placeholder = put_command_aside(run_dir, command)
    except (OSError, ValueError) as error:
        return replace(request, values={}, problem=f"{COMMAND} cannot be stored: {error}")
    return replace(request, values=request.values | {COMMAND: placeholder})


def discard_stops(run_dir: Path) -> None:
    """Delete the requests about an earlier launch's end, as that of a killed `everstep stop`."""
    for path, request in waiting(run_dir):
        if isinstance(request, StopRequested | TimeLimitNear):
            remove(path)


def remove(path: Path) -> None:
    """Delete the file of a user's request, which tells the sender that it reached the store.

    If the deletion fails, the request is harmlessly written to the store again.
    """
    with suppress(OSError):
        path.unlink()
