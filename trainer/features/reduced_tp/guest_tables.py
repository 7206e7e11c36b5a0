"""Tells the ranks on each side of a guest's link which tensor slices the other side holds.

Each side may have thousands of ranks, and the TCPStore serves all of them in one thread. So the
last rank of a side to arrive compresses its side's tables into one value, which is small because
they are much alike. That rank reads the store three times, and every other rank twice.
"""

from __future__ import annotations

import zlib
from typing import Final

import msgspec

from everstep.ntp.padded.guest_routes import Block
from everstep.trainer.base.signed_store import SignedStore, Tampered

PIECE_BYTES: Final = 4 << 20
"""The TCPStore refuses to write more than 8 MiB at once."""

Table = dict[str, list[Block]]
"""The tensor slices that a rank sends or receives, by kind (flow), such as the weights."""


def publish_table(store: SignedStore, side: str, size: int, rank: int, table: Table) -> None:
    """Add the table of `rank` to those of its `side`, which has `size` ranks."""
    store.append(f"{side}/tables", msgspec.msgpack.encode((rank, table)))
    if store.count(f"{side}/arrived") < size:
        return
    decoder = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])
    tables = dict(map(decoder.decode, store.get_all(f"{side}/tables")))
    if len(tables) != size:
        raise Tampered(f"{side}/tables")
    joined = zlib.compress(msgspec.msgpack.encode(dict(sorted(tables.items()))))
    for start in range(0, len(joined), PIECE_BYTES):
        store.append(f"{side}/joined", joined[start : start + PIECE_BYTES])
    store.set(f"{side}/complete", b"")


def await_tables(store: SignedStore, side: str) -> dict[int, Table]:
    """Wait until all ranks of `side` have published their tables, and return those by rank."""
    store.get(f"{side}/complete")
    try:
        joined = zlib.decompress(b"".join(store.get_all(f"{side}/joined")))
    except zlib.error:
        raise Tampered(f"{side}/joined") from None
    return msgspec.msgpack.decode(joined, type=dict[int, Table])
