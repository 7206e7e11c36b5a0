"""Finds the connections that torch has opened in C++, since only their end stops a wait on them."""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class OpenSocket(NamedTuple):
    """A socket of this process. Unlike its descriptor, its inode is not reused soon."""

    descriptor: int
    inode: int


def open_sockets() -> set[OpenSocket]:
    """Return all sockets of this process."""
    found = set()
    for entry in Path("/proc/self/fd").iterdir():
        # A descriptor may belong to the directory listing, or be closed in the meantime.
        with suppress(OSError):
            if stat.S_ISSOCK((status := os.fstat(int(entry.name))).st_mode):
                found.add(OpenSocket(int(entry.name), status.st_ino))
    return found


def connections(sockets: Iterable[OpenSocket]) -> Iterator[socket.socket]:
    """Yield a duplicate of each of `sockets` that is still connected. The caller closes it."""
    for descriptor, inode in sorted(sockets):
        try:
            duplicate = os.dup(descriptor)
        except OSError:
            continue
        if os.fstat(duplicate).st_ino != inode:
            os.close(duplicate)
            continue
        # With this type, Python leaves the mode alone, which the duplicate shares with its owner.
        connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=duplicate)
        try:
            connection.getpeername()
        except OSError:
            connection.close()
        else:
            yield connection
