"""The network that snapshots take. All traffic stays in namespaces that the tests create."""

import random
import socket
import time
from contextlib import ExitStack, closing
from types import SimpleNamespace

import psutil
import pytest

from everstep.elastic.faults.network import NetworkRefused, check_network
from everstep.elastic.linux.addresses import interface_of, snapshot_hosts
from everstep.elastic.protocol.snapshots import RankSetup, SnapshotId
from everstep.elastic.snapshots import routes, send_window
from everstep.elastic.snapshots.client import SnapshotReader, copy_rate_of
from tests.integration.processes.linked_nodes import ROUTER, TOKEN, LinkedNodes

SHARD = random.Random(0).randbytes(1 << 20)
SLOW, FAST = 20, 0


@pytest.fixture
def stack():
    try:
        check_network()
    except NetworkRefused as error:
        pytest.skip(str(error))
    with ExitStack() as stack:
        yield stack


def link_of_snapshot(nodes, generation=1):
    nodes.on(0, lambda: nodes.snapshot(SHARD, generation=generation))
    return nodes.on(0, lambda: interface_of(copy_rate_of(nodes.servers[0], TOKEN).host))


def received(nodes, link):
    with nodes.on(0, lambda: open("/proc/thread-self/net/dev")) as table:  # noqa: PTH123
        return next(int(row.split()[1]) for row in table if row.split()[0] == f"{link}:")


@pytest.mark.parametrize(
    ("speeds", "settings", "expected"),
    [
        ((SLOW, SLOW, FAST), {}, "ib0"),
        ((FAST, SLOW, SLOW), {}, "eth0"),
        ((FAST, SLOW, FAST), {"snapshot_network": "eth1"}, "eth1"),
        ((FAST, SLOW, FAST), {"network": "eth0", "snapshot_network": "10.2.0.0/24"}, "eth1"),
        ((SLOW, FAST, FAST), {"network": "eth0"}, "eth0"),
    ],
)
def test_copies_and_restores_take_the_named_or_fastest_link(stack, speeds, settings, expected):
    nodes = LinkedNodes(stack, **dict(zip(("eth0", "eth1", "ib0"), speeds, strict=True)))
    nodes.start(**settings)
    assert link_of_snapshot(nodes) == expected
    plan = RankSetup(servers=nodes.servers, buddies={}, restore=SnapshotId(1, 0), holders=((1,),))
    before, restored = received(nodes, expected), bytearray(len(SHARD))
    with closing(SnapshotReader(plan, 0, TOKEN)) as reader:
        nodes.on(0, lambda: reader.read(0, [(0, memoryview(restored))]))
    assert restored == SHARD
    assert received(nodes, expected) - before > len(SHARD)


@pytest.mark.parametrize("named", [None, "ib0"])
def test_the_next_plan_avoids_a_link_that_has_failed(stack, caplog, named):
    nodes = LinkedNodes(stack, eth0=SLOW, ib0=FAST)
    nodes.start(snapshot_network=named)
    assert link_of_snapshot(nodes) == "ib0"
    nodes.run(1, "ip link set ib0 down")
    assert link_of_snapshot(nodes, generation=2) == "eth0"
    assert "does not respond on ib0" in caplog.text


@pytest.mark.parametrize(("fast", "slow"), [("ib0", "eth0"), ("eth0", "ib0")])
def test_a_later_plan_takes_the_fast_link_that_was_busy_at_first(stack, monkeypatch, fast, slow):
    nodes = LinkedNodes(stack, **dict(sorted({fast: SLOW // 4, slow: SLOW}.items())))
    nodes.start()
    assert link_of_snapshot(nodes) == slow
    for node in 0, 1:
        nodes.run(ROUTER, f"tc qdisc delete dev {fast}-{node} root")
    assert link_of_snapshot(nodes, generation=2) == slow

    later = SimpleNamespace(monotonic=lambda: time.monotonic() + routes.RETRY_SECONDS)
    monkeypatch.setattr(routes, "time", later)
    assert link_of_snapshot(nodes, generation=3) == fast


def test_a_public_address_is_used_only_if_named(stack):
    nodes = LinkedNodes(stack, eth0=FAST, eth1=FAST)
    nodes.run(0, "ip address flush dev eth1")
    nodes.run(0, "ip address add 11.0.0.1/24 dev eth1")
    assert nodes.on(0, lambda: snapshot_hosts("10.1.0.1", None, None)) == ()
    assert nodes.on(0, lambda: snapshot_hosts("10.1.0.1", None, "eth1")) == ("11.0.0.1",)
    with pytest.raises(ValueError, match=r"cluster.snapshot_network: .* in ib9. Choose .*eth1"):
        nodes.on(0, lambda: snapshot_hosts("10.1.0.1", None, "ib9"))


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.7", "::1", "localhost"])
def test_a_node_on_loopback_looks_at_no_other_interface(monkeypatch, host):
    monkeypatch.delattr(psutil, "net_if_addrs")
    assert snapshot_hosts(host, None, None) == snapshot_hosts(host, None, "eth0") == ()


def test_a_sender_waits_for_acknowledgments_until_its_timeout_or_an_abort(stack):
    nodes = LinkedNodes(stack, eth0=FAST)
    listener = stack.enter_context(nodes.on(1, lambda: socket.create_server(("10.1.0.2", 0))))
    sender = nodes.on(0, lambda: socket.create_connection(listener.getsockname()))
    stack.enter_context(sender)
    nodes.run(1, "ip address flush dev eth0")
    pieces = send_window.pieces(sender, len(SHARD), 1)
    assert next(pieces) == (0, send_window.MIN_BYTES)
    sender.sendall(SHARD[: send_window.MIN_BYTES])
    with pytest.raises(TimeoutError):
        next(pieces)
    sender.shutdown(socket.SHUT_RDWR)
    with pytest.raises(EOFError):
        next(send_window.pieces(sender, len(SHARD), 60))
