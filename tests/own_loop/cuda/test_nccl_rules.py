"""The product's groups follow the rules of NCCL, which trainer/emulator/nccl/backend.py lists.

Each story runs on two emulated GPUs. It is paired with a fault, and must fail if that is planted.
"""

from __future__ import annotations

import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from harness import SETTINGS, TIMEOUT_SECONDS, GpuCluster, Mismatch, Rank, RankFailed

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.elastic.wire.client import MessageConnection
from everstep.health.events import DeviceId
from everstep.ntp.common.send_recv import Message
from everstep.ntp.layout.groups import GroupAxis, GroupSpec
from everstep.ntp.uneven.comm import communicator, exchange, nccl, process_groups
from everstep.ntp.uneven.comm.collective_log import Milestone
from everstep.ntp.uneven.comm.communicator import GroupAborted
from everstep.ntp.uneven.comm.process_groups import ProcessGroups, is_connection_error
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.comm.stable_group import StableGroup
from everstep.trainer.emulator.nccl.links import Links
from everstep.trainer.own_loop.worker.events import Order
from everstep.trainer.own_loop.worker.runtime import Worker
from everstep.trainer.own_loop.worker.stack_snapshot import FlightRecorder, stack_snapshot
from tests.support.launcher import wait_until_gone

pytestmark = pytest.mark.chaos

WORLD = GroupSpec(GroupAxis.WORLD, (), (0, 1))
TENSOR = GroupSpec(GroupAxis.TENSOR, (0,), (0, 1))
LIMIT_SECONDS = 3.0
"""How long a story waits for something that should happen at once."""
QUEUE_DEPTH = 1024
"""A launch blocks while so many operations are queued on its stream."""


class Waits:
    """Counts the waits that are reported."""

    def __init__(self) -> None:
        self.count = 0

    def wait(self, now: float) -> None:
        self.count += 1

    def resume(self, now: float) -> None:
        pass


def connected(
    rank: Rank, *specs: GroupSpec, observer: Any = None, **timeouts: float
) -> ProcessGroups:
    """Connect both ranks in these groups, and close the store as the worker does."""
    groups = rank.groups(replace(SETTINGS, **timeouts), observer)
    store = RendezvousStore(rank.address, TIMEOUT_SECONDS)
    groups.adopt(specs, ["a", "b"], rank.rank, rank.generation, store, frozenset())
    store.close()
    torch.cuda.synchronize()
    return groups


def in_background(function: Callable[[], Any]) -> Future[Any]:
    """Call `function` in a thread of rank 0. The story can end even if that blocks for ever."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def ends_as_after_a_lost_peer(future: Future[Any], otherwise: str) -> None:
    if not wait([future], 3 * LIMIT_SECONDS).done:
        raise Mismatch(otherwise)
    if not is_connection_error(future.exception()):
        raise Mismatch(f"it returned {future.result()} instead of raising")


def wait_until_busy(groups: int) -> None:
    # Only a process with emulated GPUs can import it.
    from everstep.trainer.emulator.nccl import communicator

    communicator.wait_until_busy(groups)


def same(found: torch.Tensor, wanted: float) -> None:
    if not (found == wanted).all():
        raise Mismatch(f"{found.tolist()} instead of {wanted}")


def collectives_need_no_store(rank: Rank) -> None:
    groups = connected(rank, WORLD)
    both = torch.ones(3, device="cuda")
    dist.all_reduce(both, group=groups.world)
    same(groups.world.read(both), 2)


def the_store_is_asked_by_one_thread_at_a_time(rank: Rank) -> None:
    ask, both = MessageConnection.ask, threading.Barrier(2)

    def watched(connection: MessageConnection, request: Any) -> Any:
        # The first question waits for a second one.
        with suppress(threading.BrokenBarrierError):
            both.wait(LIMIT_SECONDS / 2)
            raise Mismatch("two questions on one connection")
        return ask(connection, request)

    with patch.object(MessageConnection, "ask", watched):
        collectives_need_no_store(rank)


def messages_are_one_batch(rank: Rank) -> None:
    group = connected(rank, WORLD).world
    mine, theirs = torch.full((5,), float(rank.rank), device="cuda"), torch.empty(5, device="cuda")
    peer = 1 - rank.rank
    messages = SentinelExchange(group, [Message(peer, mine)], [Message(peer, theirs)], 7)
    messages.receive()
    same(group.read(theirs), peer)


def a_failed_batch_is_ended(rank: Rank) -> None:
    group = connected(rank, WORLD).world
    with pytest.raises(AttributeError):
        exchange.post(group, [], [Message(0, None)], 1)  # type: ignore[arg-type]
    both = torch.ones(1, device="cuda")
    dist.all_reduce(both, group=group)
    same(group.read(both), 2)


def aborted_soon(groups: ProcessGroups) -> threading.Thread:
    """Severs all groups once an operation is under way."""
    thread = threading.Thread(target=lambda: (wait_until_busy(1), groups.abort()))
    thread.start()
    return thread


def numbers_that_were_never_reduced_are_not_read(rank: Rank) -> None:
    groups = connected(rank, WORLD)
    if rank.rank == 1:
        return
    mine = torch.ones(1, device="cuda")
    severing = aborted_soon(groups)
    dist.all_reduce(mine, group=groups.world)
    try:
        groups.world.read(mine)
    except GroupAborted:
        severing.join()
        return
    raise Mismatch(f"{mine.tolist()} was taken for a sum")


def what_an_aborted_peer_passes_on_is_not_believed(rank: Rank) -> None:
    group = connected(rank, WORLD).world
    vote = torch.ones(1, device="cuda")
    dist.all_reduce(vote, group=group)
    same(group.read_together(vote), 2)
    if rank.rank == 1:
        # As an aborted kernel may (prims_ll.h): what its buffers had of the operations before.
        for stale in (vote, torch.tensor([2654435761], device="cuda")):
            dist.all_reduce(stale, group=group, async_op=True)
        return
    dist.all_reduce(vote.fill_(1), group=group)
    with suppress(GroupAborted):
        raise Mismatch(f"{group.read_together(vote).tolist()} came from a stale buffer")


def groups_that_hang_are_aborted_at_once(rank: Rank) -> None:
    groups = connected(rank, WORLD, TENSOR, operation_timeout_seconds=LIMIT_SECONDS)
    if rank.rank == 1:
        return
    works = [
        dist.all_reduce(torch.ones(1, device="cuda"), group=group, async_op=True)
        for group in (groups.world, groups.tensor)
    ]
    wait_until_busy(2)
    began = time.monotonic()
    # As for two failures, one right after the other.
    groups.abort(keep=frozenset({(TENSOR.axis, TENSOR.index)}))
    groups.abort()
    if time.monotonic() - began > LIMIT_SECONDS / 2:
        raise Mismatch("one abort waited for the other group")
    for work in works:
        work.wait()
    torch.cuda.synchronize()


def a_rank_whose_peer_is_lost_lives_on(rank: Rank) -> None:
    groups = connected(rank, WORLD)
    if rank.rank == 1:
        return
    work = dist.all_reduce(torch.ones(1, device="cuda"), group=groups.world, async_op=True)
    groups.abort()
    work.wait()
    torch.cuda.synchronize()


def a_host_that_ran_ahead_of_a_hung_collective_is_freed(rank: Rank) -> None:
    groups = connected(rank, WORLD)
    if rank.rank == 1:
        return
    mine = torch.ones(1, device="cuda")
    dist.all_reduce(mine, group=groups.world)
    for _ in range(QUEUE_DEPTH - 1):
        mine += 1
    wait_until_busy(1)
    assert not torch.cuda.current_stream().query()
    # The queue is full, so the next launch blocks.
    host = in_background(lambda: groups.world.read(mine + 1))
    groups.abort()
    ends_as_after_a_lost_peer(host, "the host still waits for the GPU")


def a_first_message_to_a_dead_peer_is_ended(rank: Rank, *, sends: bool) -> None:
    group = (groups := connected(rank, WORLD)).world
    if rank.rank == 1:
        rank.store().set("process", str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)
    assert not wait_until_gone([int(rank.store().get("process"))], TIMEOUT_SECONDS)
    connect, is_connecting = Links.connect, threading.Event()

    def announced(*args: Any) -> None:
        is_connecting.set()
        connect(*args)

    message = [Message(1, torch.ones(1, device="cuda"))]
    with patch.object(Links, "connect", announced):
        host = in_background(
            lambda: exchange.post(group, message * sends, message * (not sends), 1)
        )
        is_connecting.wait()
    assert not host.done()
    groups.abort()
    ends_as_after_a_lost_peer(host, "the host is still connecting")


def a_member_that_does_not_come_is_noticed(rank: Rank) -> None:
    if rank.rank == 1:
        return
    timeouts = {"build_timeout_seconds": 1.0, "operation_timeout_seconds": 1.0}
    connecting = in_background(lambda: connected(rank, WORLD, **timeouts))
    ends_as_after_a_lost_peer(connecting, "the connection had no timeout")


def idle_worker(groups: ProcessGroups) -> Worker:
    """A worker that is asked to stop, as far as its groups are concerned."""
    worker = object.__new__(Worker)
    worker.groups, worker._device = groups, torch.device("cuda", 0)
    worker._trainable = worker.machine = SimpleNamespace(stop_requested=True)  # type: ignore[assignment]
    return worker


def a_barrier_is_passed_by_all_or_none(rank: Rank) -> None:
    groups = connected(rank, WORLD)
    if rank.rank == 1:
        return
    severing = aborted_soon(groups)
    try:
        idle_worker(groups)._perform(Order.PASS_BARRIER)
    except GroupAborted:
        severing.join()
        return
    raise Mismatch("the old state goes, and a peer has not received its own")


def an_aborted_backward_pass_has_not_computed(rank: Rank) -> None:
    groups = connected(rank, WORLD, TENSOR)
    if rank.rank == 1:
        return
    severing = aborted_soon(groups)
    dist.all_reduce(torch.ones(1, device="cuda"), group=groups.tensor)
    severing.join()
    try:
        idle_worker(groups)._wait_for(groups.tensor)
    except GroupAborted:
        return
    raise Mismatch("gradients of an aborted pass are kept")


def ahead_of_a_hung_backward_pass(groups: ProcessGroups, on_wait: Callable[[], Any]) -> Worker:
    """A worker that has queued its vote. Its next wait calls `on_wait`, and severs all groups."""
    worker = idle_worker(groups)
    dist.all_reduce(torch.ones(1, device="cuda"), group=groups.tensor)
    worker.run_ahead(groups.tensor)
    dist.all_reduce(torch.ones(1, device="cuda"), group=groups.world)
    wait_until_busy(1)
    observer = SimpleNamespace(wait=lambda _: (on_wait(), groups.abort()), resume=lambda _: None)
    groups.world.observer = groups.tensor.observer = observer
    return worker


def a_hang_is_located_where_the_gpu_stands(rank: Rank) -> None:
    groups, seen = connected(rank, WORLD, TENSOR), []
    if rank.rank == 1:
        return
    locate = partial(stack_snapshot, DeviceId(0, 0), groups, FlightRecorder())
    ahead_of_a_hung_backward_pass(groups, lambda: seen.append(locate()))
    with suppress(GroupAborted):
        groups.world.read(torch.ones(1, device="cuda"))
    if (seen[0].wait.channel, seen[0].begun["world group"]) != ("tensor group 0", 0):
        raise Mismatch(f"it seems to have reached the vote: {seen}")


def an_interrupted_worker_awaits_its_backward_pass(rank: Rank) -> None:
    groups, was_aborted = connected(rank, WORLD, TENSOR), []
    if rank.rank == 1:
        return
    worker = ahead_of_a_hung_backward_pass(groups, lambda: None)
    worker.handle = lambda _event: was_aborted.append(groups.tensor.is_aborted)
    worker.interrupted(GroupAborted())
    groups.abort()
    if was_aborted != [True]:
        raise Mismatch("a group with a hung collective would be reported as intact")


def reading_counts_as_a_wait(rank: Rank) -> None:
    waits = Waits()
    groups = connected(rank, WORLD, observer=waits)
    both = torch.ones(1, device="cuda")
    dist.all_reduce(both, group=groups.world)
    before = waits.count
    groups.world.read(both)
    if waits.count != before + 1:
        raise Mismatch("the device was waited for, and nobody knew")


def a_group_that_loses_a_member_needs_its_store_no_more(rank: Rank) -> None:
    groups = connected(rank, WORLD)
    if rank.rank == 1:
        return
    store = RendezvousStore(rank.address, TIMEOUT_SECONDS)
    groups.adopt([replace(WORLD, ranks=(0,))], ["a"], 0, rank.generation + 1, store, frozenset())
    alone = torch.ones(1, device="cuda")
    dist.all_reduce(alone, group=groups.world)
    same(groups.world.read(alone), 1)


def shrinking(self: ProcessGroups, *args: Any, adopt: Any = ProcessGroups.adopt) -> None:
    if self.world.communicator is not None:
        self.world.inner.shrink([1])
    adopt(self, *args)


@contextmanager
def without_eager_connection() -> Iterator[None]:
    def connect(settings: Any, store: Any, rank: int, members: Any) -> Any:
        os.environ.update(nccl.ENVIRONMENT, TORCH_NCCL_NONBLOCKING_TIMEOUT="60")
        options = dist.ProcessGroupNCCL.Options()
        options.config.blocking = 0
        group = dist.ProcessGroupNCCL(store, rank, len(members), options)
        return nccl.NcclCommunicator(group, members)

    with patch.dict(process_groups.BACKENDS, nccl=connect):
        yield


def observed_none(self: StableGroup, work: Any) -> Any:
    from everstep.ntp.uneven.comm.stable_group import _ObservedWork

    return _ObservedWork(work, self)


def coalescing_with_a_device(self: StableGroup, device: Any = None) -> None:
    self.inner._start_coalescing(device)


def post_without_finally(group: StableGroup, sends: Any, receives: Any, tag: int) -> list[Any]:
    group._start_coalescing()
    for message in receives:
        group.recv([message.tensor], message.peer, tag)
    for message in sends:
        group.send([message.tensor], message.peer, tag)
    return [group._end_coalescing()]


def unchecked_read(self: StableGroup, tensor: torch.Tensor) -> torch.Tensor:
    return tensor.cpu()


def one_after_the_other(communicators: Any) -> None:
    for each in communicators:
        each.aborted = True
        each.end()


def begin_without_lock(self: RendezvousStore, address: str, seconds: float) -> None:
    begin_store(self, address, seconds)
    self._asking = nullcontext()  # type: ignore[assignment]


begin_store = RendezvousStore.__init__


@contextmanager
def monitored() -> Iterator[None]:
    with (
        patch.dict(nccl.ENVIRONMENT, TORCH_NCCL_DUMP_ON_TIMEOUT="1"),
        patch.object(RendezvousStore, "__init__", begin_without_lock),
    ):
        yield


@contextmanager
def blocking_connection() -> Iterator[None]:
    class Blocking:
        """A configuration that stays as it is."""

        blocking = property(lambda self: 1, lambda self, value: None)

    begin = dist.ProcessGroupNCCL.Options.__init__

    def blocks(self: Any, *args: Any) -> None:
        begin(self, *args)
        self.config = Blocking()

    with patch.object(dist.ProcessGroupNCCL.Options, "__init__", blocks):
        yield


def shutdown_instead_of_abort() -> Any:
    return patch.object(nccl.NcclCommunicator, "end", lambda self: self.group.shutdown())


Story = Callable[[Rank], None]
FAULTS: dict[str, tuple[Story, Callable[[], Any], str]] = {
    "the store is closed before the first collective": (
        collectives_need_no_store,
        without_eager_connection,
        "Not implemented",
    ),
    "synchronous collectives return None": (
        collectives_need_no_store,
        lambda: patch.object(StableGroup, "_observed", observed_none),
        "group of this operation was closed",
    ),
    "a batch begins without a device": (
        messages_are_one_batch,
        lambda: patch.object(StableGroup, "_start_coalescing", coalescing_with_a_device),
        "takes 1 positional argument",
    ),
    "a batch that failed stays open": (
        a_failed_batch_is_ended,
        lambda: patch.object(exchange, "post", post_without_finally),
        "instead of 2",
    ),
    "numbers are read though their group was aborted": (
        numbers_that_were_never_reduced_are_not_read,
        lambda: patch.object(StableGroup, "read", unchecked_read),
        "was taken for a sum",
    ),
    "numbers are believed though a peer aborted": (
        what_an_aborted_peer_passes_on_is_not_believed,
        lambda: patch.object(StableGroup, "read_together", StableGroup.read),
        "came from a stale buffer",
    ),
    "a barrier returns at once": (
        a_barrier_is_passed_by_all_or_none,
        lambda: patch.object(StableGroup, "read_together", unchecked_read),
        "the old state goes",
    ),
    "gradients of an aborted pass are taken for sound": (
        an_aborted_backward_pass_has_not_computed,
        lambda: patch.object(StableGroup, "read", unchecked_read),
        "gradients of an aborted pass are kept",
    ),
    "a hang is located by the host alone": (
        a_hang_is_located_where_the_gpu_stands,
        lambda: patch.object(Milestone, "is_reached", lambda _: True),
        "seems to have reached the vote",
    ),
    "a worker answers before its backward pass has ended": (
        an_interrupted_worker_awaits_its_backward_pass,
        lambda: patch.object(StableGroup, "catch_up", lambda _: None),
        "reported as intact",
    ),
    "a monitor asks the store beside its group": (
        the_store_is_asked_by_one_thread_at_a_time,
        monitored,
        "two questions on one connection",
    ),
    "groups are aborted one after the other": (
        groups_that_hang_are_aborted_at_once,
        lambda: patch.object(communicator, "abort", one_after_the_other),
        "one abort waited for the other group",
    ),
    "the watchdog ends the process": (
        a_rank_whose_peer_is_lost_lives_on,
        lambda: patch.dict(nccl.ENVIRONMENT, TORCH_NCCL_ASYNC_ERROR_HANDLING="3"),
        "rank 0 died",
    ),
    "a connection blocks": (
        a_member_that_does_not_come_is_noticed,
        blocking_connection,
        "the connection had no timeout",
    ),
    "a group is shrunk, for which its store is cloned": (
        a_group_that_loses_a_member_needs_its_store_no_more,
        lambda: patch.object(ProcessGroups, "adopt", shrinking),
        "clone",
    ),
    "reading is not reported as a wait": (
        reading_counts_as_a_wait,
        lambda: patch.object(StableGroup, "read", unchecked_read),
        "and nobody knew",
    ),
    "a group with a hung collective is shut down, and not aborted": (
        a_host_that_ran_ahead_of_a_hung_collective_is_freed,
        shutdown_instead_of_abort,
        "the host still waits for the GPU",
    ),
    "a group that connects to a dead sender is shut down, and not aborted": (
        partial(a_first_message_to_a_dead_peer_is_ended, sends=False),
        shutdown_instead_of_abort,
        "the host is still connecting",
    ),
    "a group that connects to a dead receiver is shut down, and not aborted": (
        partial(a_first_message_to_a_dead_peer_is_ended, sends=True),
        shutdown_instead_of_abort,
        "the host is still connecting",
    ),
}


def play(rank: Rank, fault: str, is_planted: bool) -> None:
    story, plant, _ = FAULTS[fault]
    with plant() if is_planted else nullcontext():
        story(rank)


def run(cluster: GpuCluster, fault: str, *, is_planted: bool) -> None:
    cluster.run(play, 2, fault, is_planted, dies=[1] if "a dead" in fault else [])


@pytest.mark.parametrize("fault", FAULTS)
def test_the_product_follows_the_rules_of_nccl(cluster: GpuCluster, fault: str) -> None:
    run(cluster, fault, is_planted=False)


@pytest.mark.parametrize("fault", FAULTS)
def test_each_fault_is_found_if_it_is_planted(cluster: GpuCluster, fault: str) -> None:
    *_, sign = FAULTS[fault]
    with pytest.raises(RankFailed, match=re.escape(sign)):
        run(cluster, fault, is_planted=True)
