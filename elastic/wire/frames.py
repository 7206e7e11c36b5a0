"""The framing of requests to an agent's servers, which accept only processes of the same job.

Each job has a token, which its processes read from the store (`elastic.agent.job_token`). A client
first proves that it knows the token (`elastic.wire.signatures`), and then sends requests, each of
which gets one response. Requests and responses are msgpack, and every message is prefixed with its
length as four big-endian bytes.
"""

from __future__ import annotations

import logging
import struct

HEADER = struct.Struct(">I")
PING = HEADER.pack(0)
"""The empty message, with which a leader asks whether an agent runs. It needs no proof."""


def log_first_rejection(log: logging.Logger, peer: object, error: Exception) -> None:
    """Log why a server rejected a client. Servers only count later rejections."""
    log.warning(
        "Rejected a message from %s (%s). Further rejections are counted but not logged.",
        peer,
        error,
    )


def frame(message: bytes) -> bytes:
    """Return the message prefixed with its length."""
    return HEADER.pack(len(message)) + message
