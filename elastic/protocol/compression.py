"""Lossless compression of `NodeProgress`, which every node writes to the store for every step.

The reports of a node's ranks differ only in a few bytes of their timings, and so do their statuses.
zlib alone would pay for each equal stretch between those, once for each rank. So the encoded rows
are XORed with the shortest and stored column by column, which joins these stretches into one.
"""

from __future__ import annotations

import zlib
from typing import NamedTuple

import msgspec
from msgspec import Raw

MARK = b"\x01"
"""The first byte of the result. No message starts with it, because messages are maps or arrays."""
_COMMON = (
    b"\x96\xacNodeProgress\xdc\x00\x17\xa8StepDone\x93\xa7rebuild\xa7reshard\xa6resume\xc2"
    b"\x90\xc0\xc0\xc0\xc0\xc0\xc0\xc2\xc0\xcb\0\0\0\0\0\0\0\0\x90\xcb\0\0\0\0\0\0\0\0\xcb"
)
"""zlib's preset dictionary of what most messages contain. Changing it needs a new `PROTOCOL`."""
_ROWS = slice(2, 4)
"""The positions of `reports` and `statuses` in the encoded message."""


class _Table(NamedTuple):
    shortest: bytes
    columns: bytes
    tails: list[bytes]
    """What each row has beyond the length of the shortest."""


_ITEMS = msgspec.msgpack.Decoder(list[Raw])
_TABLE = msgspec.msgpack.Decoder(_Table)


def compress(value: bytes) -> bytes:
    """Compress the MessagePack of a `NodeProgress`."""
    items = _ITEMS.decode(value)
    fields: list[object] = [*items]
    fields[_ROWS] = (_table([*map(bytes, _ITEMS.decode(rows))]) for rows in items[_ROWS])
    stream = zlib.compressobj(wbits=-zlib.MAX_WBITS, zdict=_COMMON)
    return MARK + stream.compress(msgspec.msgpack.encode(fields)) + stream.flush()


def decompress(value: bytes) -> bytes:
    """Return the MessagePack of a compressed message."""
    items = _ITEMS.decode(zlib.decompressobj(-zlib.MAX_WBITS, _COMMON).decompress(value[1:]))
    fields: list[object] = [*items]
    fields[_ROWS] = (_rows(_TABLE.decode(table)) for table in items[_ROWS])
    return msgspec.msgpack.encode(fields)


def _table(rows: list[bytes]) -> _Table:
    shortest = min(rows, key=len, default=b"")
    width = len(shortest)
    columns = bytearray(width * len(rows))
    for number, row in enumerate(rows):
        columns[number :: len(rows)] = _xor(shortest, row[:width])
    return _Table(shortest, bytes(columns), [row[width:] for row in rows])


def _rows(table: _Table) -> list[Raw]:
    shortest, columns, tails = table
    return [Raw(_xor(shortest, columns[n :: len(tails)]) + tail) for n, tail in enumerate(tails)]


def _xor(one: bytes, other: bytes) -> bytes:
    return (int.from_bytes(one) ^ int.from_bytes(other)).to_bytes(len(one))
