"""Connections to an agent's snapshot server, and the messages that they carry.

As in `elastic.wire`, a client first proves that it knows the job's token, and every message is
length-prefixed msgpack. Here, however, both ends block in threads, and raw bytes may follow a
message. A rank's snapshot shard has gigabytes, which move between memory and the socket without a
copy in Python.

A shard's index holds pickles, so every sender signs it and every receiver checks it. An agent thus
holds only authentic indexes, and its files need no signature, which a later launch with another
token could not check. A shard's buffer is only ever copied into tensors, and is not signed.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from queue import SimpleQueue
from typing import Annotated, Any, TypeVar

import msgspec

from everstep.elastic.linux.threads import start_thread
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.checksums import (
    MAX_BUFFER_BYTES,
    MAX_INDEX_BYTES,
    Checksums,
    Damaged,
    blocks_of,
    digest,
)
from everstep.elastic.snapshots.commits import MAX_SLOTS
from everstep.elastic.snapshots.held_shards import SlotId
from everstep.elastic.snapshots.send_window import pieces
from everstep.elastic.wire.frames import HEADER, frame
from everstep.elastic.wire.signatures import (
    CHALLENGE_BYTES,
    HELLO,
    SIGNATURE_BYTES,
    Signer,
    challenge_for,
    check_proof,
    proof_of,
)

MAX_MESSAGE_BYTES = 16 << 20
"""The maximum size of a message, which is enough for the checksums of the largest buffer."""
CONNECT_SECONDS = 10.0
MAX_SAMPLE_BYTES = 8 << 20

Count = Annotated[int, msgspec.Meta(ge=0)]
BufferSize = Annotated[int, msgspec.Meta(ge=0, le=MAX_BUFFER_BYTES)]
IndexSize = Annotated[int, msgspec.Meta(ge=0, le=MAX_INDEX_BYTES)]
Answer = TypeVar("Answer")


class Message(msgspec.Struct, frozen=True, array_like=True):
    """A request or a response. Any request may get a Failure as its response."""


class OpenSlot(Message, frozen=True, tag="OpenSlot"):
    """A rank's request to clear one of its snapshot buffers (slots) for writing.

    The file descriptors of `offered` buffers that the rank has mapped follow. The response is Done,
    followed by the descriptor of the slot's memory.
    """

    slot: SlotId
    size: BufferSize
    offered: Annotated[int, msgspec.Meta(ge=0, le=MAX_SLOTS)] = 0
    numa_node: int | None = None
    """The NUMA node of the rank's GPU, on which a new buffer is allocated."""


class _HoldSlot(Message, frozen=True):
    """A request to hold a slot's content as a shard of the snapshot of `step`."""

    slot: SlotId
    step: int
    world_size: Count

    @property
    def shard(self) -> tuple[SnapshotId, int]:
        """The shard's snapshot and rank."""
        return SnapshotId(self.slot.generation, self.step), self.slot.rank


class FinalizeSlot(_HoldSlot, frozen=True, tag="SealSlot"):
    """A rank's request to keep a filled snapshot buffer, and to copy it to `buddy` if given.

    `buddy` is the address of the node that keeps the backup. The shard's index follows.
    """

    index_size: IndexSize
    buddy: str


class CopySlot(_HoldSlot, frozen=True, tag="CopySlot"):
    """An agent's request to its backup (buddy) node to store a copy of a snapshot shard.

    The backup node accepts with a `Done` message. The agent then sends the shard's index, its data
    and its checksums (`ShardInfo`). A second `Done` confirms that the copy is verified and stored.
    """

    size: BufferSize
    index_size: IndexSize


class Release(Message, frozen=True, tag="Release"):
    """A request to drop all in-memory snapshots that are older than the `committed` one.

    A rank sends the request to its node's agent, which forwards it to the backup node at the
    address `buddy`.
    """

    committed: SnapshotId
    buddy: str
    older: tuple[int, ...] | None = None
    """The steps whose snapshots stay for a rollback (`HeldShards.release`)."""


class KeepSlots(Message, frozen=True, tag="KeepSlots"):
    """A request to free the memory of a rank's slots, except those with the numbers in `kept`.

    Like a Release, it is forwarded to the `buddy`.
    """

    generation: int
    rank: Count
    kept: tuple[int, ...]
    buddy: str


class Keep(Message, frozen=True, tag="Keep"):
    """A rank's request to keep only the `loaded` snapshot of the plans before its `generation`."""

    generation: int
    loaded: SnapshotId


class DropOlder(Message, frozen=True, tag="DropOlder"):
    """A request from a rank of `generation` to free the snapshots that only a rollback needs."""

    generation: int


class Describe(Message, frozen=True, tag="Describe"):
    """A reader's request for a snapshot shard's checksums, and optionally for its index.

    The response is ShardInfo, followed by the index if `with_index` is set.
    """

    snapshot: SnapshotId
    rank: int
    with_index: bool


class ReadBlocks(Message, frozen=True, tag="ReadBlocks"):
    """A reader's request for blocks of a snapshot shard, as runs of (first block, count).

    The response is Done, followed by the blocks.
    """

    snapshot: SnapshotId
    rank: int
    runs: list[tuple[Count, Count]]


class Verify(Message, frozen=True, tag="Verify"):
    """A reader's request to verify a snapshot shard, after data from it arrived corrupted.

    The agent responds with Done if its copy is intact, and drops the copy otherwise.
    """

    snapshot: SnapshotId
    rank: int


class Probe(Message, frozen=True, tag="Probe"):
    """An agent's test of a network. The response is Addresses, followed by `size` bytes."""

    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_SAMPLE_BYTES)]


class FindRoute(Message, frozen=True, tag="FindRoute"):
    """A reader's request to its own agent for the best Route to another node's `server`."""

    server: str


class GetCopyRate(Message, frozen=True, tag="GetCopyRate"):
    """A rank's request for its node's CopyRate."""


class Addresses(Message, frozen=True, tag="Addresses"):
    """The host:port by which plans name a server, and those that it has on other networks."""

    main: str
    further: tuple[str, ...] = ()


class Route(Message, frozen=True, tag="Route"):
    """The host:port to connect to."""

    address: str


class CopyRate(Message, frozen=True, tag="CopyRate"):
    """The time in which a node sent a snapshot of `size` bytes from its address `host`."""

    host: str
    size: int
    seconds: float


class Done(Message, frozen=True, tag="Done"):
    """The response to a successful request."""


class ShardInfo(Message, frozen=True, tag="Described"):
    """The sizes and checksums of a snapshot shard."""

    checksums: Checksums


class Failure(Message, frozen=True, tag="Failure"):
    """The response to a failed request, with an errno as `number`.

    ENOENT means that the node does not have the shard, and ENOMEM that it is out of memory.
    """

    number: int
    reason: str


Request = (
    OpenSlot
    | FinalizeSlot
    | CopySlot
    | Release
    | KeepSlots
    | Keep
    | DropOlder
    | Describe
    | ReadBlocks
    | Verify
    | Probe
    | FindRoute
    | GetCopyRate
)


def local_name(address: str) -> bytes:
    """Return the name of the abstract Unix socket of the agent that listens at `address`."""
    return b"\0everstep-snapshots-" + digest(address.encode()).hex().encode()


class Channel:
    """One end of a connection to `peer`, for use by one thread at a time.

    Methods raise ConnectionError if the peer is gone or silent for too long, and ValueError if the
    peer sends anything but the expected type of message.
    """

    def __init__(self, connection: socket.socket, peer: str, token: str) -> None:
        self.peer = peer
        self._token = token
        self._socket = connection
        self._silence_seconds = 0
        self._owes_proof = False
        # The socket blocks in the kernel, so a whole block takes one call without the GIL.
        connection.settimeout(None)
        if not self.is_local:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    @classmethod
    def connect(
        cls,
        address: str,
        token: str,
        silence_seconds: int,
        created: Callable[[Channel], None] = lambda _: None,
    ) -> Channel:
        """Connect to the agent at host:port. `created` gets the channel in time to abort that."""
        host, _, port = address.rpartition(":")
        peer = f"the snapshot server at {address}"
        patience = min(CONNECT_SECONDS, silence_seconds or CONNECT_SECONDS)
        with _as_connection_error(peer):
            *others, last = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
            for found in *others, last:
                with nullcontext() if found is last else suppress(OSError):
                    channel = cls(socket.socket(found[0]), peer, token)
                    with channel._closed_on_error():
                        created(channel)
                        channel._socket.settimeout(patience)
                        channel._socket.connect(found[4])
                    break
        channel._socket.settimeout(None)
        channel.limit_silence(silence_seconds)
        return channel._introduced()

    @classmethod
    def connect_locally(cls, address: str, token: str) -> Channel:
        """Connect to this host's agent over its Unix socket, which can pass file descriptors."""
        channel = cls(socket.socket(socket.AF_UNIX), f"the snapshot server at {address}", token)
        with channel._closed_on_error(), _as_connection_error(channel.peer):
            channel._socket.connect(local_name(address))
        return channel._introduced()

    @property
    def is_local(self) -> bool:
        """Whether the connection uses a Unix socket."""
        return self._socket.family == socket.AF_UNIX

    @property
    def own_host(self) -> str:
        """The IP address of this end of a TCP connection."""
        return str(self._socket.getsockname()[0])

    def limit_silence(self, seconds: int) -> None:
        """Set the timeout for a peer that neither sends nor receives. 0 disables the timeout."""
        self._silence_seconds = seconds
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            self._socket.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", seconds, 0))

    def send(self, message: Message) -> None:
        """Send a message."""
        self.send_bytes(frame(msgspec.msgpack.encode(message)))

    def send_bytes(self, data: bytes | memoryview) -> None:
        """Send raw bytes."""
        if self._owes_proof:
            self._prove()
        # Even an empty send fails if the peer has already responded and disconnected.
        if data:
            with _as_connection_error(self.peer):
                self._socket.sendall(data, socket.MSG_NOSIGNAL)

    def send_index(self, index: bytes, snapshot: SnapshotId, rank: int) -> None:
        """Send the index of a rank's shard, and its signature."""
        for start, stop in self._pieces(len(index)):
            self.send_bytes(memoryview(index)[start:stop])
        self.send_bytes(self._signer(snapshot, rank).sign(index))

    def send_file(self, descriptor: int, start: int, stop: int) -> None:
        """Send a range of a file as raw bytes, without copying them."""
        for first, end in self._pieces(stop - start):
            self._send_range(descriptor, start + first, start + end)

    def _pieces(self, size: int) -> Iterator[tuple[int, int]]:
        with _as_connection_error(self.peer):
            yield from pieces(self._socket, size, self._silence_seconds)

    def _send_range(self, descriptor: int, start: int, stop: int) -> None:
        with _as_connection_error(self.peer):
            while start < stop:
                count = os.sendfile(self._socket.fileno(), descriptor, start, stop - start)
                if not count:
                    raise OSError(f"the buffer to send ends at byte {start:,} instead of {stop:,}")
                start += count

    def send_descriptor(self, descriptor: int) -> None:
        """Pass a descriptor to the peer of a local connection."""
        with _as_connection_error(self.peer):
            socket.send_fds(self._socket, [b"\0"], [descriptor])

    def admit(self) -> None:
        """Have a new client prove that it knows the job's token."""
        self.send_bytes(frame(challenge := challenge_for(self.receive_frame(len(HELLO)))))
        check_proof(self.receive_frame(SIGNATURE_BYTES), self._token, challenge)

    def receive(self, kind: Any) -> Any:
        """Receive the next message, which must match the type or union `kind`."""
        return msgspec.msgpack.decode(self.receive_frame(MAX_MESSAGE_BYTES), type=kind)

    def answer(self, kind: type[Answer]) -> Answer:
        """Receive the response to a request. A Failure is raised as an OSError with its errno."""
        try:
            answer: Answer | Failure = self.receive(kind | Failure)
        except (msgspec.DecodeError, ValueError) as error:
            raise ConnectionError(f"{self.peer} sent an invalid response: {error}") from error
        if isinstance(answer, Failure):
            raise OSError(answer.number, answer.reason)
        return answer

    def receive_frame(self, most_bytes: int) -> bytes:
        """Receive the next length-prefixed frame, and return its content."""
        (size,) = HEADER.unpack(self.receive_bytes(HEADER.size))
        if size > most_bytes:
            raise ValueError(f"it has {size:,} bytes, but the limit is {most_bytes:,}")
        return self.receive_bytes(size)

    def receive_bytes(self, size: int) -> bytes:
        """Receive exactly `size` raw bytes."""
        parts = []
        with _as_connection_error(self.peer):
            while size:
                parts.append(self._socket.recv(size, socket.MSG_WAITALL))
                if not parts[-1]:
                    raise EOFError
                size -= len(parts[-1])
        return b"".join(parts)

    def receive_index(self, size: int, snapshot: SnapshotId, rank: int) -> bytes:
        """Receive the index of a rank's shard. Raises Damaged unless the job has signed it."""
        index = self.receive_bytes(size)
        if not self._signer(snapshot, rank).has_signed(index, self.receive_bytes(SIGNATURE_BYTES)):
            raise Damaged(
                f"the index of rank {rank} for iteration {snapshot.step + 1} arrived from "
                f"{self.peer} without this job's signature"
            )
        return index

    def receive_into(self, target: memoryview) -> None:
        """Fill `target` with the next raw bytes."""
        with _as_connection_error(self.peer):
            while target:
                count = self._socket.recv_into(target, 0, socket.MSG_WAITALL)
                if not count:
                    raise EOFError
                target = target[count:]

    def receive_and_hash(self, buffer: memoryview) -> bytes:
        """Receive into `buffer`, and return the digests of its blocks.

        Hashing takes half as long as receiving, so another thread overlaps it with the transfer.
        """
        arrived: SimpleQueue[memoryview | None] = SimpleQueue()
        digests: list[bytes] = []
        hashing = start_thread(
            "snapshots", lambda: digests.extend(map(digest, iter(arrived.get, None)))
        )
        try:
            for block in blocks_of(buffer):
                self.receive_into(block)
                arrived.put(block)
        finally:
            arrived.put(None)
            hashing.join()
        return b"".join(digests)

    def receive_descriptor(self) -> int:
        """Receive a file descriptor from the peer. The caller must close it."""
        with _as_connection_error(self.peer):
            data, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)
            if not data:
                raise EOFError
        if not descriptors:
            raise OSError(
                errno.EMFILE, "Too many files are open to map a snapshot. Raise `ulimit -n`."
            )
        return descriptors[0]

    def abort(self) -> None:
        """Make all pending calls on the connection fail. Any thread may call this method."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def _signer(self, snapshot: SnapshotId, rank: int) -> Signer:
        return Signer(self._token, f"index of rank {rank} in {snapshot.folder}")

    def _introduced(self) -> Channel:
        with self._closed_on_error():
            self.send_bytes(frame(HELLO))
        # The first request waits for the challenge, since by then the caller can abort that.
        self._owes_proof = True
        return self

    def _prove(self) -> None:
        try:
            challenge = self.receive_frame(CHALLENGE_BYTES)
        except ValueError as error:
            raise ConnectionError(f"{self.peer} sent an invalid response: {error}") from error
        self._owes_proof = False
        self.send_bytes(frame(proof_of(self._token, challenge)))

    @contextmanager
    def _closed_on_error(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            self.close()
            raise


@contextmanager
def _as_connection_error(peer: str) -> Iterator[None]:
    """Convert every network error to ConnectionError, by which callers recognize a lost peer."""
    try:
        yield
    except EOFError:
        raise ConnectionError(f"{peer} closed the connection") from None
    except (BlockingIOError, TimeoutError):
        raise ConnectionError(f"{peer} did not respond in time") from None
    except OSError as error:
        raise ConnectionError(f"the connection to {peer} failed: {error}") from error
