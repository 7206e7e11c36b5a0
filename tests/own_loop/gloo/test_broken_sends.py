"""No rank waits for a send whose connection broke just before it, which gloo would never wake."""

import socket
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from test_acked_exchange import connect

from everstep.ntp.layout.boxes import Box
from everstep.ntp.uneven.comm.process_groups import is_connection_error
from everstep.ntp.uneven.model.local_shards import StateBlock
from everstep.ntp.uneven.reshard.chunks import TransferLimits
from everstep.ntp.uneven.reshard.run import BoxMove, reshard

pytestmark = pytest.mark.chaos


class AbortedAtSend:
    """A gloo group that is aborted right before its first send, too late for gloo to notice."""

    def __init__(self, communicator):
        self._communicator, self._group = communicator, communicator.group

    def __getattr__(self, name):
        return getattr(self._group, name)

    def send(self, *args):
        # Gloo's thread notices nothing as long as the connection can be read.
        for connection in self._communicator._sockets:
            connection.shutdown(socket.SHUT_WR)
        work = self._group.send(*args)
        self._communicator.end()
        return work


def receive_shard(group, values):
    """Rank 0 gets the values of rank 1, and sends only an ack."""
    box = Box((0,), values.shape)
    states = {0: [[StateBlock(SimpleNamespace(name="weight"), box, values)]]}
    move = BoxMove((1, 0), (0, 0), {"weight": [box]})
    reshard([move], states, states, group, values.device, TransferLimits())


def all_reduce(group, values):
    """Rank 0 adds the values of rank 1, and sends only the sum."""
    dist.all_reduce(values, group=group)


def abort_during(rank, operation):
    group = connect(rank)
    values = torch.full((4,), float(rank.rank))
    if rank.rank == 0:
        group.communicator.group = AbortedAtSend(group.communicator)
    with pytest.raises(RuntimeError) as caught:
        operation(group, values)
        dist.all_reduce(torch.zeros(1), group=group)
    assert is_connection_error(caught.value)
    assert "Timed out" not in str(caught.value), caught.getrepr(style="native")
    return values.tolist()


@pytest.mark.parametrize("operation", [receive_shard, all_reduce])
def test_an_abort_just_before_the_last_send_stops_both_ranks_without_a_timeout(cluster, operation):
    assert cluster.run(abort_during, 2, operation) == [[1.0] * 4] * 2
