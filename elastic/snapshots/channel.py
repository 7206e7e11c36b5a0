"""The connections to an agent's snapshot memory, and the messages on them.

As in `elastic.wire`, a client sends the job's token first, and every message is msgpack after its
length. Unlike there, both ends block in threads, and raw bytes may follow a message: a share has
gigabytes, which go from memory to the socket and back without a copy in Python.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Annotated, Any, TypeVar

import msgspec

from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.checksums import (
    MOST_BUFFER_BYTES,
    MOST_INDEX_BYTES,
    Checksums,
    digest,
)
from everstep.elastic.snapshots.held_shards import SlotId
from everstep.elastic.wire.server import HEADER, frame

MOST_MESSAGE_BYTES = 16 << 20
"""Enough for the checksums of the largest buffer."""
CONNECT_SECONDS = 10.0

Count = Annotated[int, msgspec.Meta(ge=0)]
BufferSize = Annotated[int, msgspec.Meta(ge=0, le=MOST_BUFFER_BYTES)]
IndexSize = Annotated[int, msgspec.Meta(ge=0, le=MOST_INDEX_BYTES)]
Answer = TypeVar("Answer")


class Message(msgspec.Struct, frozen=True, array_like=True):
    """A request or an answer. Any request may be answered with a Failure."""


class OpenSlot(Message, frozen=True, tag="OpenSlot"):
    """Rank: forget what the slot holds. Done is followed by the descriptor of its memory."""

    slot: SlotId
    size: BufferSize


class FinalizeSlot(Message, frozen=True, tag="SealSlot"):
    """Rank: the slot is filled; copy it to the address `buddy`, if any. The index follows."""

    slot: SlotId
    step: int
    world_size: Count
    index_size: IndexSize
    buddy: str


class CopySlot(Message, frozen=True, tag="CopySlot"):
    """Agent to its buddy: take this share. After a first Done follow the index, the buffer and
    their Described; a second Done says that the copy is verified and held."""

    slot: SlotId
    step: int
    world_size: Count
    size: BufferSize
    index_size: IndexSize


class Release(Message, frozen=True, tag="Release"):
    """Rank, or agent to its buddy: drop what is older than `committed`, and tell `buddy` too."""

    committed: SnapshotId
    buddy: str


class Describe(Message, frozen=True, tag="Describe"):
    """Reader: answer with Described, and then with the index if it is wanted."""

    snapshot: SnapshotId
    rank: int
    with_index: bool


class ReadBlocks(Message, frozen=True, tag="ReadBlocks"):
    """Reader: answer with Done, and then with these runs of blocks, each as first and count."""

    snapshot: SnapshotId
    rank: int
    runs: list[tuple[Count, Count]]


class Verify(Message, frozen=True, tag="Verify"):
    """Reader: what arrived was damaged. Answer with Done if the copy is sound, or else drop it."""

    snapshot: SnapshotId
    rank: int


class Done(Message, frozen=True, tag="Done"):
    """The request was carried out."""


class Described(Message, frozen=True, tag="Described"):
    """The sizes and checksums of a share."""

    checksums: Checksums


class Failure(Message, frozen=True, tag="Failure"):
    """The request failed with this `errno`. ENOENT: the share is not held. ENOMEM: the node has too
    little memory."""

    number: int
    reason: str


Request = OpenSlot | FinalizeSlot | CopySlot | Release | Describe | ReadBlocks | Verify


def local_name(address: str) -> bytes:
    """The abstract Unix socket of the agent that listens at `address`, which needs no file."""
    return b"\0everstep-snapshots-" + digest(address.encode()).hex().encode()


class Channel:
    """One end of a connection to `peer`, for one thread at a time.

    Methods raise ConnectionError if the peer is gone or silent for too long, and ValueError if what
    it sends is no message of the expected kind.
    """

    def __init__(self, connection: socket.socket, peer: str) -> None:
        self.peer = peer
        self._socket = connection
        # The kernel does the waiting, so that a whole block takes one call without the GIL.
        connection.settimeout(None)
        if not self.is_local:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    @classmethod
    def connect(cls, address: str, token: str, silence_seconds: int) -> Channel:
        """Connect to the agent at host:port."""
        host, _, port = address.rpartition(":")
        peer = f"the snapshot memory at {address}"
        with _as_connection_error(peer):
            channel = cls(socket.create_connection((host, int(port)), CONNECT_SECONDS), peer)
        channel.limit_silence(silence_seconds)
        return channel._introduced(token)

    @classmethod
    def connect_locally(cls, address: str, token: str) -> Channel:
        """Connect to the agent at host:port, which is on this host and can pass descriptors."""
        channel = cls(socket.socket(socket.AF_UNIX), f"the snapshot memory at {address}")
        with channel._closed_on_error(), _as_connection_error(channel.peer):
            channel._socket.connect(local_name(address))
        return channel._introduced(token)

    @property
    def is_local(self) -> bool:
        """Whether it is a Unix socket."""
        return self._socket.family == socket.AF_UNIX

    def limit_silence(self, seconds: int) -> None:
        """Give up on a peer that neither sends nor receives for so long; 0: never."""
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            self._socket.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", seconds, 0))

    def send(self, message: Message) -> None:
        """Send a message."""
        self.send_bytes(frame(msgspec.msgpack.encode(message)))

    def send_bytes(self, data: bytes) -> None:
        """Send raw bytes."""
        # Even an empty send fails if the peer has answered and hung up already.
        if data:
            with _as_connection_error(self.peer):
                self._socket.sendall(data, socket.MSG_NOSIGNAL)

    def send_file(self, descriptor: int, start: int, stop: int) -> None:
        """Send a range of a file as raw bytes, without copying them."""
        with _as_connection_error(self.peer):
            while start < stop:
                count = os.sendfile(self._socket.fileno(), descriptor, start, stop - start)
                if not count:
                    raise OSError(f"the memory to be sent ends at byte {start:,} of {stop:,}")
                start += count

    def send_descriptor(self, descriptor: int) -> None:
        """Pass a descriptor to the peer of a local connection."""
        with _as_connection_error(self.peer):
            socket.send_fds(self._socket, [b"\0"], [descriptor])

    def receive(self, kind: Any) -> Any:
        """The next message, which must be of this type or union."""
        return msgspec.msgpack.decode(self.receive_frame(MOST_MESSAGE_BYTES), type=kind)

    def answer(self, kind: type[Answer]) -> Answer:
        """The answer to a request. A Failure is raised as the OSError of its number."""
        try:
            answer: Answer | Failure = self.receive(kind | Failure)
        except (msgspec.DecodeError, ValueError) as error:
            raise ConnectionError(f"{self.peer} does not answer as an agent: {error}") from error
        if isinstance(answer, Failure):
            raise OSError(answer.number, answer.reason)
        return answer

    def receive_frame(self, most_bytes: int) -> bytes:
        """The next bytes that have their length before them."""
        (size,) = HEADER.unpack(self.receive_bytes(HEADER.size))
        if size > most_bytes:
            raise ValueError(f"it has {size:,} bytes, and may have {most_bytes:,}")
        return self.receive_bytes(size)

    def receive_bytes(self, size: int) -> bytes:
        """The next `size` raw bytes."""
        parts = []
        with _as_connection_error(self.peer):
            while size:
                parts.append(self._socket.recv(size, socket.MSG_WAITALL))
                if not parts[-1]:
                    raise EOFError
                size -= len(parts[-1])
        return b"".join(parts)

    def receive_into(self, target: memoryview) -> None:
        """Fill `target` with the next raw bytes."""
        with _as_connection_error(self.peer):
            while target:
                count = self._socket.recv_into(target, 0, socket.MSG_WAITALL)
                if not count:
                    raise EOFError
                target = target[count:]

    def receive_descriptor(self) -> int:
        """The descriptor that the peer passes next. The caller closes it."""
        with _as_connection_error(self.peer):
            data, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)
            if not data:
                raise EOFError
        if not descriptors:
            raise OSError(errno.EMFILE, "too many open files for a snapshot; raise `ulimit -n`")
        return descriptors[0]

    def abort(self) -> None:
        """End whatever waits on the connection with an error. Any thread may call it."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def _introduced(self, token: str) -> Channel:
        with self._closed_on_error():
            self.send_bytes(frame(token.encode()))
        return self

    @contextmanager
    def _closed_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.close()
            raise


@contextmanager
def _as_connection_error(peer: str) -> Iterator[None]:
    """Callers tell a lost peer from all other errors by the type, whatever the network said."""
    try:
        yield
    except EOFError:
        raise ConnectionError(f"{peer} closed the connection") from None
    except (BlockingIOError, TimeoutError):
        raise ConnectionError(f"{peer} does not answer in time") from None
    except OSError as error:
        raise ConnectionError(f"no connection to {peer}: {error}") from error
