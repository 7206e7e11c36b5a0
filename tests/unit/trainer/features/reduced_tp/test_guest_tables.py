"""The exchange of tables at a guest's start, through a real TCPStore."""

import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist

from everstep.ntp.layout.boxes import Box
from everstep.ntp.padded.guest_routes import Block
from everstep.trainer.base.signed_store import SignedStore, Tampered
from everstep.trainer.features.reduced_tp.guest_tables import await_tables, publish_table

TIMEOUT = timedelta(seconds=120)


@pytest.fixture
def server():
    return dist.TCPStore("127.0.0.1", 0, None, True, TIMEOUT)


class CountedConnection:
    def __init__(self, server):
        self._store = dist.TCPStore("127.0.0.1", server.port, None, False, TIMEOUT)
        self.calls = Counter()

    def __getattr__(self, name):
        self.calls[name] += 1
        return getattr(self._store, name)


def table_of(rank, name="weight"):
    return {"weights": [Block(name, Box((rank,), (1,)), (64,))], "sums": []}


def test_each_rank_gets_the_other_sides_tables_in_at_most_three_reads(server):
    sides = {"full": range(24), "guests": range(24, 31)}

    def start(rank):
        own, other = sides if rank in sides["full"] else reversed(sides)
        connection = CountedConnection(server)
        store = SignedStore(connection, "token", 1)
        publish_table(store, own, len(sides[own]), rank, table_of(rank))
        expected = [(peer, table_of(peer)) for peer in sides[other]]
        assert [*await_tables(store, other).items()] == expected
        return connection.calls["get"]

    with ThreadPoolExecutor(31) as pool:
        assert Counter(pool.map(start, range(31))) == {2: 29, 3: 2}


def test_a_sides_tables_may_exceed_the_stores_largest_write(server):
    store = SignedStore(server, "token", 1)
    rng = random.Random(0)
    tables = {rank: table_of(rank, rng.randbytes(3 << 20).hex()) for rank in range(3)}
    for rank, table in tables.items():
        publish_table(store, "full", 3, rank, table)
    assert await_tables(store, "full") == tables


def test_a_forged_count_does_not_hide_a_missing_table(server):
    store = SignedStore(server, "token", 1)
    store.count("full/arrived")
    with pytest.raises(Tampered):
        publish_table(store, "full", 2, 0, table_of(0))
