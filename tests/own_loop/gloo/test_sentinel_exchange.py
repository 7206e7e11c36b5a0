"""Sentinel exchanges over real groups: the received data, and the effects of a lost peer."""

from __future__ import annotations

import os
import select
import signal

import pytest
import torch
from dense import SHAPE, layout_of
from harness import Cluster, Rank

from everstep.elastic.linux.system_calls import pidfd_open
from everstep.health.probes.process import is_stopped
from everstep.ntp.common.send_recv import Message
from everstep.ntp.uneven.comm.process_groups import ProcessGroups, is_connection_error
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange

pytestmark = pytest.mark.chaos

BIG = 64 * 1024 * 1024
"""Elements of a message that no buffers of a connection hold."""


def joined(rank: Rank) -> ProcessGroups:
    layout = layout_of(SHAPE, 2, *[(0,)] * rank.size)
    groups = rank.groups()
    rank.adopt(groups, layout, layout.slots()[rank.rank])
    return groups


def everyone_to_everyone(rank: Rank) -> list[tuple[list[float], float]]:
    """Several messages of several sizes between any two ranks, in two exchanges at once.

    Returns what was in each message when its mark was there, and what its sender had put there.
    """
    groups = joined(rank)
    others = [peer for peer in range(rank.size) if peer != rank.rank]
    exchanges, arriving = [], []
    for tag in (11, 12):
        sends, receives = [], []
        for peer in others:
            for size in (1, 1000, 100_000):
                value = tag * 1000 + size
                sends.append(Message(peer, torch.full((size,), value + 10.0 * rank.rank)))
                receives.append(Message(peer, torch.empty(size)))
                arriving.append((receives[-1].tensor, value + 10.0 * peer))
        exchanges.append(SentinelExchange(groups.world, sends, receives, tag))
    for exchange in reversed(exchanges):
        exchange.receive()
    arrived = [(tensor.unique().tolist(), value) for tensor, value in arriving]
    for exchange in exchanges:
        exchange.send()
    return arrived


def test_all_messages_are_there_when_their_marks_are(cluster: Cluster) -> None:
    for arrived in cluster.run(everyone_to_everyone, 3):
        assert len(arrived) == 2 * 2 * 3
        for found, value in arrived:
            assert found == [value]


def sender_dies(rank: Rank) -> tuple[bool, str]:
    """Whether the receiver's error is a lost connection, and its words.

    The receiver stands still until the sender is dead, so that the message is more than the buffers
    between them hold: no speed of either gets it through. The third rank lets the receiver go on.
    """
    groups, store = joined(rank), rank.store()
    store.set(f"pid {rank.rank}", str(os.getpid()))
    tensor = torch.zeros(BIG)
    if rank.rank == 0:
        store.wait(["death is watched"])
        while not is_stopped(int(store.get("pid 1"))):
            pass
        SentinelExchange(groups.world, [Message(1, tensor)], [], 11)
        os.kill(os.getpid(), signal.SIGKILL)
    if rank.rank == 2:
        sender = pidfd_open(int(store.get("pid 0")))
        store.set("death is watched", "")
        select.select([sender], [], [])
        os.kill(int(store.get("pid 1")), signal.SIGCONT)
        return False, ""
    exchange = SentinelExchange(groups.world, [], [Message(0, tensor)], 11)
    os.kill(os.getpid(), signal.SIGSTOP)
    with pytest.raises(RuntimeError) as caught:
        exchange.receive()
    return is_connection_error(caught.value), str(caught.value)


def test_a_sender_lost_in_the_middle_of_a_message_is_noticed(cluster: Cluster) -> None:
    lost_connection, words = cluster.run(sender_dies, 3, dies={0})[1]
    assert lost_connection, words
    assert "imed out" not in words
