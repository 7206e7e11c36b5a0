"""Measures the host memory that a node's snapshot buffers already take.

No single process knows that, because ranks keep buffers that their agent has dropped (`buffers`).
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from everstep.elastic.snapshots.buffers import NAME_PREFIX
from everstep.elastic.snapshots.channel import local_name

_PEER = struct.Struct("iII")


class Allocated(NamedTuple):
    """The bytes of the buffers that the agent has `held`, and of the ranks' `idle` ones."""

    held: int
    idle: int


def allocated(server: str) -> Allocated:
    """Return the memory in buffers on this node, whose agent serves snapshots at `server`."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(local_name(server))
        peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
    agent, _, _ = _PEER.unpack(peer)
    held = buffers_of(agent)
    others = dict[int, int]()
    with suppress(psutil.Error):
        for process in psutil.Process(agent).children(recursive=True):
            others |= buffers_of(process.pid)
    return Allocated(sum(held.values()), sum(others[inode] for inode in others.keys() - held))


def buffers_of(pid: int) -> dict[int, int]:
    """Return the sizes of the buffers that a process has open, by inode."""
    sizes = {}
    # Processes end and files are closed meanwhile.
    with suppress(OSError):
        for path in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                if f"memfd:{NAME_PREFIX}" in str(path.readlink()):
                    file = path.stat()
                    sizes[file.st_ino] = file.st_size
    return sizes
