"""Keeps snapshots from filling the network's queues, in which lease renewals would wait.

TCP sends until a queue overflows. Here, a connection may only have as many bytes under way as its
peer acknowledges in `QUEUE_SECONDS` on average. All connections through a bottleneck, from any
node, thus queue about that much time between them. Unlike a rate limit, this needs no knowledge of
the network. It leaves bandwidth unused only while the sending thread waits longer for a CPU.
"""

from __future__ import annotations

import fcntl
import select
import socket
import struct
import termios
import time
from collections import deque
from collections.abc import Iterator

QUEUE_SECONDS = 0.2
"""Far less than a lease, but enough to keep a link busy while a loaded host delays the sender."""
AVERAGE_SECONDS = 2.0
"""The period of that average. In a short one, a burst would look like an otherwise idle link."""
MIN_BYTES = 16 << 10
MAX_PIECE_BYTES = 64 << 20
_TCP_INFO = struct.Struct("16xI128xI")
"""The fields tcpi_snd_mss and tcpi_min_rtt of Linux's struct tcp_info."""


def pieces(connection: socket.socket, size: int, silence_seconds: int) -> Iterator[tuple[int, int]]:
    """Split `size` bytes into ranges, and yield each when it may be sent.

    Raises TimeoutError if that takes more than `silence_seconds`, unless that is 0.
    """
    if size <= MIN_BYTES or (limits := _limits(connection)) is None:
        yield 0, size
        return
    least, horizon = limits
    closing = select.poll()
    closing.register(connection, select.POLLHUP)
    acknowledged: deque[tuple[float, int]] = deque()
    sent = 0
    began = sent_at = time.monotonic()
    while sent < size:
        now = time.monotonic()
        under_way = _unacknowledged(connection)
        acknowledged.append((now, sent - under_way))
        while len(acknowledged) > 2 and acknowledged[0][0] < now - AVERAGE_SECONDS:
            acknowledged.popleft()
        since, earlier = acknowledged[0]
        window = least + int((sent - under_way - earlier) * horizon / max(horizon, now - since))
        if under_way <= window * 3 // 4:
            start = sent
            sent = min(size, sent + min(window - under_way, MAX_PIECE_BYTES))
            yield start, sent
            sent_at = time.monotonic()
        elif 0 < silence_seconds < now - sent_at:
            raise TimeoutError
        # At first the window doubles with every look, so the pauses are short.
        elif closing.poll(1 if now - began < horizon else 5):
            raise EOFError


def _limits(connection: socket.socket) -> tuple[int, float] | None:
    """Return the least bytes and the most seconds to have under way, or None for no limit."""
    try:
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        segment, round_trip_microseconds = _TCP_INFO.unpack(info)
        _unacknowledged(connection)
    except (OSError, struct.error):
        # It is a Unix socket, or a sandbox's kernel does not tell.
        return None
    if connection.getsockname()[0] == connection.getpeername()[0]:
        return None
    # A peer delays the acknowledgment of fewer than two segments.
    return max(MIN_BYTES, 3 * segment), QUEUE_SECONDS + 2e-6 * round_trip_microseconds


def _unacknowledged(connection: socket.socket) -> int:
    return int(struct.unpack("i", fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))[0])
