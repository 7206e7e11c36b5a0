"""The ranks' votes in a real TCPStore, to which a client without the token also writes."""

import socket
from datetime import timedelta
from unittest.mock import Mock

import psutil
import pytest
from torch.distributed import DistNetworkError, TCPStore

from everstep.trainer.base.errors import is_lost_peer
from everstep.trainer.base.signed_store import SignedStore, Tampered
from everstep.trainer.rank.worlds import serve_store
from everstep.trainer.votes.votes import Node, VoteResult, Votes

HOST, TOKEN = "127.0.0.1", "of the job"
BALLOTS, VOTERS, RESULT = (f"vote/1/{key}" for key in ("3/0/ballots", "3/0/voters", "result"))


@pytest.fixture
def server():
    return serve_store(HOST)


def connect(server):
    return TCPStore(HOST, server.port, timeout=timedelta(seconds=60))


def voters(connections):
    size = len(connections)
    return [Votes(SignedStore(each, TOKEN, 1), rank, size) for rank, each in enumerate(connections)]


def key(name, token=TOKEN, generation=1):
    """The key as a client finds it by listing the store."""
    return SignedStore(None, token, generation)._key(name)


def test_all_ranks_learn_the_highest_peak_and_no_keys_pile_up(server):
    ranks = voters([connect(server) for _ in range(3)])
    learned, keys = [], set()
    for peaks in [(5, 70, 9), (8, 70, 9), (80, 70, 9), (0, 0, 0)]:
        for vote in [v.cast("vote", peak_memory=p) for v, p in zip(ranks, peaks, strict=True)]:
            vote.result()
        learned.append({each.peak_memory for each in ranks})
        keys.add(server.num_keys())
    assert learned == [{70}, {70}, {80}, {80}]
    assert len(keys) == 1


@pytest.mark.parametrize("size", [1, 12])
def test_a_vote_unites_all_words_in_three_requests_per_rank(server, size):
    connections = [Mock(wraps=connect(server)) for _ in range(size)]
    cast = [
        votes.cast("vote", flags=[str(rank)], metrics=str(rank).encode)
        for rank, votes in enumerate(voters(connections))
    ]
    expected = VoteResult(frozenset(map(str, range(size))), b"%d" % (size - 1), 0)
    assert {vote.result() for vote in cast} == {expected}
    assert sorted(len(each.method_calls) for each in connections) == [3] * (size - 1) + [4]


@pytest.mark.parametrize("size", [3, 4, 9, 11])
def test_a_tree_of_small_groups_unites_all_ballots_and_leaves_no_keys(server, monkeypatch, size):
    monkeypatch.setattr("everstep.trainer.votes.votes.GROUP_SIZE", 3)
    ranks, keys = voters([connect(server) for _ in range(size)]), set()
    expected = VoteResult(frozenset(map(str, range(size))), b"%d" % (size - 1), size)
    for name in "abc":
        cast = [each.cast(name, [str(n)], str(n).encode, size - n) for n, each in enumerate(ranks)]
        assert {vote.result() for vote in cast} == {expected}
        keys.add(server.num_keys())
    assert len(keys) == 1
    assert len(SignedStore(server, TOKEN, 1).get_all(f"c/3/{size}/0/ballots")) == 3


def voters_on(nodes, connections, stores):
    """The votes of ranks whose nodes are `nodes`. `stores` has each node's server."""
    for rank, (number, connection) in enumerate(zip(nodes, connections, strict=True)):
        local = SignedStore(connect(stores[number]), TOKEN, 1)
        node = Node(local, nodes.count(number), number, len(stores))
        yield Votes(SignedStore(connection, TOKEN, 1), rank, len(nodes), node=node)


def test_each_node_casts_one_ballot_for_its_ranks_and_leaves_no_keys(server):
    nodes, stores = [0, 0, 3, 1, 3, 2, 3, 1], [server, *(serve_store(HOST) for _ in range(3))]
    connections, keys = [Mock(wraps=connect(server)) for _ in nodes], set()
    ranks = list(voters_on(nodes, connections, stores))
    for name in "abc":
        cast = [each.cast(name, [str(n)], str(n).encode, 8 - n) for n, each in enumerate(ranks)]
        assert {vote.result() for vote in cast} == {VoteResult(frozenset("01234567"), b"7", 8)}
        keys.add(tuple(store.num_keys() for store in stores))
    assert len(keys) == 1
    assert sum(each.append.call_count for each in connections) == 3 * len(stores)


def test_all_ranks_of_a_node_learn_that_the_store_of_rank_0_is_gone(server):
    gone = Mock(**{"append.side_effect": DistNetworkError("Broken pipe")})
    cast = [votes.cast("vote") for votes in voters_on([1, 1, 1], [gone] * 3, [None, server])]
    assert all(is_lost_peer(vote.exception(timeout=30)) for vote in cast)


def test_keys_written_ahead_without_the_token_change_no_vote(server):
    Votes(SignedStore(server, "another", 1), 0, 1).cast("vote", flags=["exit"]).result()
    cast = [votes.cast("vote") for votes in voters([connect(server), connect(server)])]
    assert [vote.result().flags for vote in cast] == [set(), set()]


@pytest.mark.parametrize(
    "change",
    [
        lambda ballots: b"",
        lambda ballots: ballots * 2,
        lambda ballots: ballots.replace(b"save", b"exit"),
        lambda ballots: ballots,
    ],
    ids=["ballot removed", "ballot repeated", "flag changed", "only counted early"],
)
def test_a_vote_has_no_result_without_the_true_ballot_of_every_rank(server, change):
    first, _, last = voters([connect(server) for _ in range(3)])
    waiting = first.cast("vote", flags=["save"])
    server.wait([key(VOTERS)])
    server.set(key(BALLOTS), change(server.get(key(BALLOTS))))
    server.add(key(VOTERS), 1)
    error = last.cast("vote").exception()
    assert isinstance(error, Tampered) and is_lost_peer(error)
    assert not server.check([key(RESULT)])

    server.set(key(RESULT), server.get(key(BALLOTS)))
    assert isinstance(waiting.exception(), Tampered)


@pytest.mark.parametrize(
    ("name", "token", "generation"),
    [("order 1", TOKEN, 1), ("order 2", "another", 1), ("order 2", TOKEN, 0)],
)
def test_a_value_of_another_key_job_or_generation_is_refused(server, name, token, generation):
    SignedStore(server, token, generation).set(name, b"stop")
    server.set(key("order 2"), server.get(key(name, token, generation)))
    with pytest.raises(Tampered, match="changed 'order 2'"):
        SignedStore(server, TOKEN, 1).get("order 2")


def test_a_changed_shortened_or_extended_value_is_refused(server):
    store = SignedStore(server, TOKEN, 1)
    store.set("order", b"step")
    assert store.get("order") == b"step"
    signed = server.get(key("order"))
    for changed in (signed.replace(b"step", b"stop"), signed[:-1], signed + b"\0", b""):
        server.set(key("order"), changed)
        with pytest.raises(Tampered):
            store.get("order")


@pytest.mark.parametrize(("host", "family"), [(HOST, socket.AF_INET), ("::1", socket.AF_INET6)])
def test_the_store_listens_only_on_the_given_address(host, family):
    try:
        socket.create_server((host, 0), family=family).close()
    except OSError:
        pytest.skip(f"This machine lacks the address {host}.")
    store = serve_store(host)
    own = [each.laddr for each in psutil.Process().net_connections() if each.status == "LISTEN"]
    assert [ip for ip, port in own if port == store.port] == [host]


def test_after_a_failed_vote_a_rank_raises_instead_of_waiting_in_the_next(server):
    _, last = voters([connect(server), connect(server)])
    last.cast("step", metrics=Mock(side_effect=RuntimeError("CUDA error: invalid argument")))
    with pytest.raises(RuntimeError, match="CUDA error"):
        last.cast("next").result(timeout=30)
