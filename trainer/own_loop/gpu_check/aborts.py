"""Checks that abort NCCL communicators in mid-operation.

The surviving rank must discard the result of the interrupted collective, and must be able to create
a new communicator.
"""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from threading import Thread, Timer

import torch
import torch.distributed as dist

from everstep.elastic.linux.system_calls import pidfd_open
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.ntp.uneven.comm.communicator import GroupSettings
from everstep.ntp.uneven.comm.process_groups import ProcessGroups, is_connection_error
from everstep.trainer.selftest.gpu_check import remedies
from everstep.trainer.selftest.gpu_check.session import Row, Session, is_emulated, needs, promise
from everstep.trainer.selftest.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give

BUSY_CYCLES = 1 << 31
"""GPU cycles of a kernel that runs for about a second."""
ELEMENTS = 1 << 22


def abort_during_kernel(session: Session) -> Iterator[Row]:
    """Abort a communicator while its all-reduce is queued after a running kernel."""
    (found,) = session.ranks("abort", _abort_during_kernel, 1)
    yield from found


def peer_killed(session: Session, *, connecting: bool) -> Iterator[Row]:
    """Kill one of two ranks while the other is `connecting`, or else in an all-reduce."""
    if len(session.machine.cards) < 2:
        yield needs("two GPUs", remedies.MORE_GPUS)
        return
    name = "connecting" if connecting else "all-reduce"
    yield from session.ranks(name, _peer_killed, 2, connecting)[0]


def connect_on_one_gpu(session: Session) -> None:
    """Raise RunError unless two NCCL ranks can share one GPU."""
    session.ranks("one-card", _on_one_gpu, 2)


class _Rank:
    """A process with one GPU and one process group."""

    def __init__(self, rank: int, gpu: int, address: str) -> None:
        self.device = torch.device("cuda", gpu)
        torch.cuda.set_device(gpu)
        self.values = torch.ones(ELEMENTS, device=self.device)
        seconds = 5.0 if is_emulated() else 15.0
        self.groups = ProcessGroups(GroupSettings("nccl", LOOPBACK, seconds, seconds, self.device))
        self._rank, self._address, self._generation = rank, address, 0

    def connect(self, size: int) -> None:
        self._generation += 1
        world = GroupSpec(GroupAxis.WORLD, (), tuple(range(size)))
        store = RendezvousStore(self._address, self.groups.build_timeout_seconds)
        names = [str(rank) for rank in world.ranks]
        self.groups.adopt([world], names, self._rank, self._generation, store, frozenset())
        store.close()

    def add_up(self) -> None:
        dist.all_reduce(self.values.fill_(1), group=self.groups.world)

    def result(self) -> float:
        return float(self.groups.world.read(self.values)[-1])

    def check_recovery(self, error: Exception | None, since: float) -> list[Row]:
        """Check that `error` is a connection error, and that this rank can continue alone."""
        self.connect(1)
        self.add_up()
        return [
            promise(
                "the interrupted operation raises an error",
                is_connection_error(error),
                type(error).__name__,
            ),
            promise(
                "a new communicator works, seconds until then",
                self.result() == 1,
                time.monotonic() - since,
            ),
        ]


def _abort_during_kernel(connection: Connection, rank: int, size: int, address: str) -> None:
    me = _Rank(rank, rank, address)
    me.connect(size)
    torch.cuda._sleep(BUSY_CYCLES)
    me.add_up()
    since, error = time.monotonic(), None
    aborting = Timer(0.1, me.groups.abort)
    aborting.start()
    try:
        me.result()
    except RuntimeError as raised:
        error = raised
    aborting.join()
    give(connection, me.check_recovery(error, since))


def _peer_killed(
    connection: Connection, rank: int, size: int, address: str, connecting: bool
) -> None:
    me, store = _Rank(rank, rank, address), RendezvousStore(address, STORE_TIMEOUT_SECONDS)
    store.set(f"process {rank}", str(os.getpid()))
    peer = pidfd_open(int(store.get(f"process {1 - rank}")))
    if not connecting:
        me.connect(size)
        me.add_up()
        assert me.result() == size
    if rank == 1:
        connection.send([])
        store.get("begun")
        if connecting:
            Timer(0.05, os.kill, (os.getpid(), signal.SIGKILL)).start()
            me.connect(size)
        else:
            dist.all_reduce(me.values, group=me.groups.world, async_op=True)
        os.kill(os.getpid(), signal.SIGKILL)

    def as_the_agent() -> None:
        select.select([peer], [], [])
        me.groups.abort()

    agent = Thread(target=as_the_agent)
    agent.start()
    since, error = time.monotonic(), None
    store.set("begun", "")
    try:
        if connecting:
            me.connect(size)
            # Abort again, as a worker does: the first abort may have come before this group
            # existed.
            agent.join()
            me.groups.abort()
        # The peer may have contributed to the first all-reduce before it died.
        me.add_up()
        me.add_up()
        me.result()
    except Exception as raised:
        error = raised
    agent.join()
    give(connection, me.check_recovery(error, since))


def _on_one_gpu(connection: Connection, rank: int, size: int, address: str) -> None:
    os.environ["NCCL_MULTI_RANK_GPU_ENABLE"] = "1"
    me = _Rank(rank, 0, address)
    store = RendezvousStore(address, STORE_TIMEOUT_SECONDS)
    store.set(f"ready {rank}", "")
    store.get(f"ready {1 - rank}")
    me.connect(size)
    me.add_up()
    give(connection, me.result())
