"""The splitting of resharded state into chunks of bounded size, in a deadlock-free order.

Everything that one rank sends to another is a *stream* of pieces, one for each tensor that a move
touches. Both ends derive the stream from the same plan, so they agree on the size and order of each
chunk without exchanging a message.

Cutting. A *chunk* is one message of at most `chunk_bytes`. Pieces of `direct_bytes` or more get
their own chunks, which need no copy where they are contiguous. All other pieces are packed back to
back into full chunks, so a small reshard is one message between two ranks. Only sizes determine the
chunks, because the two ends may store the elements with different strides.

Order. Round k contains the k-th chunk of every stream. Within a round, streams are ordered by the
distance from sender to receiver and then by sender, which keeps all ranks busy in both directions.
The key (round, distance, sender) orders the chunks of all ranks. Every rank processes its own
chunks in that order, and does not need to know any others.

Windows. A rank posts its chunks in windows of a few chunks, and finishes its oldest window before
it exceeds `in_flight` chunks. Nothing is buffered, so a chunk moves once both ends have posted it.
A chunk is finished when the receiver has waited for it, in order, and has sent an ack.

Proof that there is no deadlock. Suppose that no rank makes progress, and let m be the first
unfinished chunk in the global order. All chunks that either end of m processes before m are
finished, so no earlier window blocks either end. Both ends have thus posted m, and m has moved. No
earlier chunk blocks the receiver either, so it waits for m, which has arrived, and sends the ack.
Then m is finished, which is a contradiction. The same holds if a window is one group call that runs
only after the previous one, as on an NCCL stream. The proof covers any pattern of streams, and
windows as small as one chunk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Generic, TypeVar

T = TypeVar("T")

KIB = 1024
MIB = 1024 * KIB


@dataclass(frozen=True, slots=True)
class TransferLimits:
    """The limits on a reshard's messages and memory. Raises ValueError unless all are positive."""

    chunk_bytes: int = 16 * MIB
    """The maximum size of one message."""
    in_flight: int = 4
    """The maximum number of unfinished sends and receives of one rank."""
    direct_bytes: int = MIB
    """The size from which a tensor slice is sent in messages of its own. A contiguous slice then
    needs no copy."""
    timeout_seconds: float = 60.0
    """The time that a message may take once its turn has come."""

    def __post_init__(self) -> None:
        if min(self.chunk_bytes, self.in_flight, self.direct_bytes) < 1:
            raise ValueError(f"{self}: chunk_bytes, in_flight and direct_bytes must be at least 1.")
        if self.timeout_seconds <= 0:
            raise ValueError(f"{self}: timeout_seconds must be above 0.")


@dataclass(frozen=True, slots=True)
class TensorSlice(Generic[T]):
    """A part of one tensor to transfer, of `nbytes` bytes. `item` is the caller's handle to it."""

    item: T
    nbytes: int


@dataclass(frozen=True, slots=True)
class Segment(Generic[T]):
    """Bytes start..stop-1 of a tensor slice that is transferred during resharding."""

    item: T
    start: int
    stop: int

    @property
    def nbytes(self) -> int:
        """The length of the segment in bytes."""
        return self.stop - self.start


StateChunk = tuple[Segment[T], ...]
"""The segments of tensors that one resharding message carries, back to back."""


def cut(pieces: Iterable[TensorSlice[T]], limits: TransferLimits) -> Iterator[StateChunk[T]]:
    """Split the tensor pieces that one rank sends to another into messages (chunks).

    Every byte of every piece is in exactly one chunk. Pieces are consumed lazily, so they are never
    all in memory.
    """
    packed: list[Segment[T]] = []
    free = limits.chunk_bytes
    for piece in pieces:
        if piece.nbytes >= limits.direct_bytes:
            for start in range(0, piece.nbytes, limits.chunk_bytes):
                yield (Segment(piece.item, start, min(start + limits.chunk_bytes, piece.nbytes)),)
            continue
        start = 0
        while start < piece.nbytes:
            stop = min(start + free, piece.nbytes)
            packed.append(Segment(piece.item, start, stop))
            free -= stop - start
            start = stop
            if not free:
                yield tuple(packed)
                packed, free = [], limits.chunk_bytes
    if packed:
        yield tuple(packed)


@dataclass(frozen=True, slots=True)
class Route:
    """The sending and the receiving rank of a stream of resharding messages."""

    sender: int
    receiver: int


def in_turn(streams: Mapping[Route, Iterable[T]], size: int) -> Iterator[tuple[Route, T]]:
    """Interleave a rank's messages to and from its peers, in an order that cannot deadlock.

    All ranks follow the same global order. `size` is the number of ranks.
    """

    def turn(route: Route) -> tuple[int, int]:
        return (route.receiver - route.sender) % size, route.sender

    alive = [(route, iter(streams[route])) for route in sorted(streams, key=turn)]
    while alive:
        unfinished = []
        for route, stream in alive:
            for member in islice(stream, 1):
                unfinished.append((route, stream))
                yield route, member
        alive = unfinished


@dataclass(frozen=True, slots=True)
class Post(Generic[T]):
    """The instruction to start the sends and receives of one batch (window) of messages."""

    window: tuple[T, ...]


@dataclass(frozen=True, slots=True)
class Wait:
    """The instruction to wait for the oldest unfinished batch (window) of messages."""


def windows(chunks: Iterable[T], in_flight: int) -> Iterator[Post[T] | Wait]:
    """Group a rank's resharding messages into batches, and yield when to start and await each.

    At most `in_flight` messages are unfinished at a time. If that limit allows, two batches
    (windows) overlap, so that one is in transit while the other is packed or unpacked.
    """
    width = max(1, in_flight // 2)
    unfinished = 0
    stream = iter(chunks)
    while window := tuple(islice(stream, width)):
        if unfinished == in_flight // width:
            yield Wait()
            unfinished -= 1
        yield Post(window)
        unfinished += 1
    for _ in range(unfinished):
        yield Wait()
