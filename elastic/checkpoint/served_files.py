"""Serves node-local checkpoints (`elastic.checkpoint.node_local`) to other nodes.

An agent serves the files, and workers that resume from such a checkpoint read them. A client
requests a byte range of one file at a time, and gets the bytes or an error. Nothing can be written,
and only checkpoint files can be read. `elastic.wire.server` has the protocol and the
authentication.
"""

from __future__ import annotations

import asyncio
import io
import os
import re
from collections.abc import Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Annotated, BinaryIO, cast

import msgspec

from everstep.elastic.checkpoint.folder import Checkpoint, join, read_manifest
from everstep.elastic.checkpoint.manifest import CheckpointId, index_file
from everstep.elastic.checkpoint.node_local import CheckpointSource
from everstep.elastic.wire.client import MessageConnection
from everstep.elastic.wire.server import MessageServer

MAX_BYTES = 8 << 20
"""The largest response, which bounds an agent's memory use whatever a client requests."""
MAX_REQUEST_BYTES = 4096
NODES = "nodes"
"""The placeholder for the checkpoint location in the paths of files that agents serve from their
nodes' disks."""
_SERVED = re.compile(r"node\d+/step-\d+-g\d+/[\w-]+\.(json|distcp)")


class Read(msgspec.Struct, frozen=True, array_like=True):
    """A request for up to `length` bytes of a file, starting at offset `begin`."""

    path: str
    begin: Annotated[int, msgspec.Meta(ge=0)]
    length: Annotated[int, msgspec.Meta(ge=0)]


class Content(msgspec.Struct, frozen=True, tag="Content", array_like=True):
    """A response with the requested bytes."""

    data: bytes


class Refused(msgspec.Struct, frozen=True, tag="Refused", array_like=True):
    """A response that the file cannot be read. `is_missing` is true if it does not exist."""

    problem: str
    is_missing: bool


Answer = Content | Refused
_ANSWERS: msgspec.msgpack.Decoder[Answer] = msgspec.msgpack.Decoder(Answer)


class FileServer(MessageServer[Read]):
    """A server for the checkpoint files below `directory`. Clients must present `token`.

    The files are read in `threads`, because the disk may be slow or hang.
    """

    def __init__(self, directory: str, threads: Executor, token: str) -> None:
        self._directory = Path(directory)
        self._threads = threads
        super().__init__(token, Read, MAX_REQUEST_BYTES, self._serve)

    async def _serve(self, request: Read, _reader: asyncio.StreamReader) -> Answer:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._threads, self._answer, request)

    def _answer(self, request: Read) -> Answer:
        if not _SERVED.fullmatch(request.path):
            return Refused("the path is not a checkpoint file", False)
        try:
            with (self._directory / request.path).open("rb") as file:
                file.seek(request.begin)
                return Content(file.read(min(request.length, MAX_BYTES)))
        except OSError as error:
            problem = error.strerror or type(error).__name__
            return Refused(problem, isinstance(error, FileNotFoundError))


def open_served(address: str, path: str, timeout_seconds: float, token: str) -> BinaryIO:
    """Open a file that the agent at `address` (host:port) serves, for reading.

    Opening and reading raise OSError: ConnectionError if the agent is gone, TimeoutError if it is
    silent for `timeout_seconds`, and FileNotFoundError if the file does not exist.
    """
    return cast("BinaryIO", _ServedFile(address, path, timeout_seconds, token))


def served_checkpoint(
    checkpoint: CheckpointId,
    sources: Sequence[CheckpointSource],
    timeout_seconds: float,
    token: str,
) -> Checkpoint:
    """Open a checkpoint on the nodes' local disks, for reading over the network.

    `sources` says which node serves each shard. Raises the same errors as `read_manifest` and
    `open_served`.
    """
    source_of = {
        name: source
        for source in sources
        for shard in source.shares
        for name in (shard, index_file(shard))
    }

    def opener(path: str) -> BinaryIO:
        name = path.rpartition("/")[2]
        # Every node has a manifest, and all describe the checkpoint alike.
        source = source_of.get(name, sources[0])
        return open_served(source.address, f"{source.folder}/{name}", timeout_seconds, token)

    manifest = read_manifest(join(NODES, checkpoint.folder), opener)
    return Checkpoint(NODES, manifest, opener)


class _ServedFile(io.RawIOBase):
    """A remote file. Each read is one request, or several if it exceeds `MAX_BYTES`."""

    def __init__(self, address: str, path: str, timeout_seconds: float, token: str) -> None:
        self._name = f"{address}/{path}"
        self._path = path
        self._at = 0
        self._connection = MessageConnection(address, token, timeout_seconds)
        try:
            self._ask(0)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()
        super().close()

    def readable(self) -> bool:
        """Return True, because the file is open for reading."""
        return True

    def seekable(self) -> bool:
        """Return True, although the file can only seek relative to its start."""
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Move to the byte at `offset`."""
        assert whence == os.SEEK_SET
        self._at = offset
        return offset

    def read(self, size: int = -1) -> bytes:
        """Read `size` bytes, or all by default. Fewer are returned only at the end of the file."""
        parts: list[bytes] = []
        while size:
            part = self._ask(size if size > 0 else MAX_BYTES)
            if not part:
                break
            parts.append(part)
            self._at += len(part)
            size -= len(part) if size > 0 else 0
        return b"".join(parts)

    def _ask(self, length: int) -> bytes:
        answer = _ANSWERS.decode(self._connection.ask(Read(self._path, self._at, length)))
        if isinstance(answer, Refused):
            kind = FileNotFoundError if answer.is_missing else OSError
            raise kind(f"{self._name}: {answer.problem}")
        return answer.data
