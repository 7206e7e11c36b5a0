"""The parts of checkpoints on a node's disk (`elastic.checkpoint.node_local`), served to other
nodes.

An agent serves them, and workers that go back to such a checkpoint read them. A client asks for
bytes of one file at a time, and gets them, or the reason why not. Nothing can be written, and no
file be read outside the folders of checkpoints. `elastic.wire.server` has the protocol, and whom it
refuses.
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

MOST_BYTES = 8 << 20
"""What is sent at once: agents need little memory, whatever is asked for."""
MOST_REQUEST_BYTES = 4096
NODES = "nodes"
"""Stands for the location of such checkpoints in the paths of files."""
_SERVED = re.compile(r"node\d+/step-\d+-g\d+/[\w-]+\.(json|distcp)")


class Read(msgspec.Struct, frozen=True, array_like=True):
    """Send `length` bytes of a file from `begin` on; or fewer, if there are no more."""

    path: str
    begin: Annotated[int, msgspec.Meta(ge=0)]
    length: Annotated[int, msgspec.Meta(ge=0)]


class Content(msgspec.Struct, frozen=True, tag="Content", array_like=True):
    """What was asked for."""

    data: bytes


class Refused(msgspec.Struct, frozen=True, tag="Refused", array_like=True):
    """The file cannot be read; `is_missing`: it is not there."""

    problem: str
    is_missing: bool


Answer = Content | Refused
_ANSWERS: msgspec.msgpack.Decoder[Answer] = msgspec.msgpack.Decoder(Answer)


class FileServer(MessageServer[Read]):
    """Serves the files below `directory`, which may be slow or hang: `threads` read them. Clients
    need the `token`."""

    def __init__(self, directory: str, threads: Executor, token: str) -> None:
        self._directory = Path(directory)
        self._threads = threads
        super().__init__(token, Read, MOST_REQUEST_BYTES, self._serve)

    async def _serve(self, request: Read, _reader: asyncio.StreamReader) -> Answer:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._threads, self._answer, request)

    def _answer(self, request: Read) -> Answer:
        if not _SERVED.fullmatch(request.path):
            return Refused("it is no file of a checkpoint", False)
        try:
            with (self._directory / request.path).open("rb") as file:
                file.seek(request.begin)
                return Content(file.read(min(request.length, MOST_BYTES)))
        except OSError as error:
            problem = error.strerror or type(error).__name__
            return Refused(problem, isinstance(error, FileNotFoundError))


def open_served(address: str, path: str, timeout_seconds: float, token: str) -> BinaryIO:
    """The file `path` that the agent at `address` (host:port) serves, to read it.

    Raises OSError, here and while it is read: ConnectionError if the agent is gone, TimeoutError if
    it is silent for that long, and FileNotFoundError if there is no such file.
    """
    return cast("BinaryIO", _ServedFile(address, path, timeout_seconds, token))


def served_checkpoint(
    checkpoint: CheckpointId,
    sources: Sequence[CheckpointSource],
    timeout_seconds: float,
    token: str,
) -> Checkpoint:
    """A checkpoint whose shares are at these sources.

    Raises what `read_manifest` and `open_served` do.
    """
    places = {
        name: source
        for source in sources
        for share in source.shares
        for name in (share, index_file(share))
    }

    def opener(path: str) -> BinaryIO:
        name = path.rpartition("/")[2]
        # Each part has a manifest, and all say the same of the checkpoint.
        source = places.get(name, sources[0])
        return open_served(source.address, f"{source.folder}/{name}", timeout_seconds, token)

    manifest = read_manifest(join(NODES, checkpoint.folder), opener)
    return Checkpoint(NODES, manifest, opener)


class _ServedFile(io.RawIOBase):
    """A file of which each read is one request, or several for more than `MOST_BYTES`."""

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
        """It is."""
        return True

    def seekable(self) -> bool:
        """It is, but not from its end."""
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Go on from the byte `offset`."""
        assert whence == os.SEEK_SET
        self._at = offset
        return offset

    def read(self, size: int = -1) -> bytes:
        """So many bytes, or all; fewer only at the end of the file."""
        parts: list[bytes] = []
        while size:
            part = self._ask(size if size > 0 else MOST_BYTES)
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
