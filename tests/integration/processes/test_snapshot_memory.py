"""The agents' snapshot memory and its clients, over real sockets and with real processes."""

from __future__ import annotations

import errno
import gc
import mmap
import os
import queue
import random
import signal
import socket
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from everstep.elastic.checkpoint import retries
from everstep.elastic.protocol.messages import SnapshotDamaged, SnapshotWritten, WriteSnapshot
from everstep.elastic.protocol.snapshots import HeldSnapshot, RankSetup, SnapshotId
from everstep.elastic.snapshots import client, files, host_memory
from everstep.elastic.snapshots.buffers import Buffers
from everstep.elastic.snapshots.channel import (
    Channel,
    CopySlot,
    Done,
    DropOlder,
    FinalizeSlot,
    OpenSlot,
    ReadBlocks,
    ShardInfo,
)
from everstep.elastic.snapshots.checksums import BLOCK_BYTES, checksums_of
from everstep.elastic.snapshots.client import SnapshotLost, SnapshotReader, SnapshotWriter
from everstep.elastic.snapshots.commits import ALL_SLOTS, SLOTS
from everstep.elastic.snapshots.held_shards import SlotId
from everstep.elastic.snapshots.server import SnapshotServer
from everstep.elastic.wire.frames import HEADER, frame
from everstep.elastic.wire.signatures import HELLO, Signer, proof_of

HOST = "127.0.0.1"
TOKEN = "the job's token"
SIZE = 2 * BLOCK_BYTES + 12_345
FIRST = SnapshotId(1, 0)
TIMEOUT_SECONDS = 60
"""Spent only by a test that fails."""


def state(step: int, rank: int = 0, size: int = SIZE) -> bytes:
    return random.Random(f"{step} {rank}").randbytes(size)


def take(writer: SnapshotWriter, step: int, rank: int = 0, size: int = SIZE) -> mmap.mmap:
    memory = writer.memory(step % SLOTS, size)
    memory[:size] = state(step, rank, size)
    writer.finalize(step % SLOTS, step, f"index {step} {rank}".encode())
    return memory


def whole(reader: SnapshotReader, rank: int = 0, size: int = SIZE) -> bytes:
    data = bytearray(size)
    reader.read(rank, [(0, memoryview(data))])
    return bytes(data)


def join_threads(*names: str) -> None:
    """Wait for the servers' threads with these names, and for those that they start."""
    while threads := [each for each in threading.enumerate() if each.name in names]:
        # One that is only about to start is found again.
        with suppress(RuntimeError):
            threads[0].join(TIMEOUT_SECONDS)
            assert not threads[0].is_alive()


class Nodes:
    """Two nodes that are each other's buddies."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.notices: queue.Queue[SnapshotDamaged | SnapshotWritten] = queue.Queue()
        self.servers = [SnapshotServer(node, TOKEN, self.notices.put) for node in (0, 1)]
        self.addresses = {node: each.start(HOST) for node, each in enumerate(self.servers)}
        for server in self.servers:
            stack.callback(server.close)

    def writer(
        self,
        generation: int = 1,
        rank: int = 0,
        world_size: int = 1,
        token: str = TOKEN,
        kept: Buffers | None = None,
    ) -> SnapshotWriter:
        plan = RankSetup(servers=self.addresses, buddies={0: 1, 1: 0})
        writer = SnapshotWriter(plan, rank % 2, token, generation, rank, world_size, kept)
        return self.stack.enter_context(closing(writer))

    def reader(
        self, *holders: int, snapshot: SnapshotId = FIRST, token: str = TOKEN, folder: str = ""
    ) -> SnapshotReader:
        plan = RankSetup(
            servers=self.addresses, buddies={}, restore=snapshot, holders=(holders,), folder=folder
        )
        return self.stack.enter_context(closing(SnapshotReader(plan, 0, token)))

    def connect(self, node: int) -> Channel:
        channel = Channel.connect(self.addresses[node], TOKEN, TIMEOUT_SECONDS)
        return self.stack.enter_context(closing(channel))

    def python(self, program: str, *arguments: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", program, *arguments]
        process = self.stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        self.stack.callback(process.kill)
        return process

    def steps(self, generation: int = 2) -> list[list[int]]:
        """Fence, and return the steps that each node holds."""
        return [[held.snapshot.step for held in each.fence(generation)] for each in self.servers]

    def notice(self) -> SnapshotDamaged | SnapshotWritten:
        return self.notices.get(timeout=TIMEOUT_SECONDS)

    def damage(self, node: int) -> None:
        """Flip a bit in the second block of the node's copy."""
        self.servers[node]._find(FIRST, 0).memory.view[BLOCK_BYTES + 5] ^= 1


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setattr(client, "IN_RANK_SECONDS", 0)
    with ExitStack() as stack:
        yield Nodes(stack)
    join_threads("snapshots", "snapshot listener")


# Writing and reading.


@pytest.mark.parametrize("size", [0, 1, BLOCK_BYTES, SIZE])
def test_a_finalized_share_is_on_both_nodes(nodes: Nodes, size: int) -> None:
    take(nodes.writer(), 0, size=size)
    for node, server in enumerate(nodes.servers):
        assert server.fence(2) == (HeldSnapshot(FIRST, 1, (0,)),)
        reader = nodes.reader(node)
        assert (reader.world_size, reader.index(0)) == (1, b"index 0 0")
        assert whole(reader, size=size) == state(0, size=size)


def test_a_single_node_holds_the_only_copy_with_a_large_index(nodes: Nodes) -> None:
    plan, index = RankSetup(servers=nodes.addresses, buddies={}), state(1, size=1 << 20) * 30
    with closing(SnapshotWriter(plan, 0, TOKEN, 1, 0, 1)) as writer:
        writer.memory(0, 8)
        writer.finalize(0, 0, index)
        writer.release(0)
    assert nodes.steps() == [[0], []]
    assert nodes.reader(0).index(0) == index


def test_a_plan_can_have_the_other_copy_read_first(nodes: Nodes) -> None:
    take(nodes.writer(), 0)
    nodes.damage(1)
    plan = RankSetup(
        servers=nodes.addresses,
        buddies={},
        restore=FIRST,
        holders=((0, 1),),
        reads_other_copies=True,
    )
    with closing(SnapshotReader(plan, 0, TOKEN)) as reader:
        assert whole(reader) == state(0)
    assert nodes.notice() == SnapshotDamaged(1, FIRST, 0)


def test_ranges_may_overlap_cross_blocks_and_come_in_any_order(nodes: Nodes) -> None:
    take(nodes.writer(), 0)
    reader, expected, draw = nodes.reader(1), state(0), random.Random(0)
    small = [(draw.randrange(SIZE - 64), draw.randrange(64)) for _ in range(5000)]
    for spans in (small, [(SIZE - 1, 1), (3, 4)], [(BLOCK_BYTES - 2, BLOCK_BYTES + 4), (0, SIZE)]):
        ranges = [(offset, memoryview(bytearray(size))) for offset, size in spans]
        reader.read(0, ranges)
        assert all(target == expected[at : at + len(target)] for at, target in ranges)
    with pytest.raises(ValueError, match=f"ends at byte {SIZE + 1:,}"):
        reader.read(0, [(SIZE - 3, memoryview(bytearray(4)).cast("f"))])


def test_slots_keep_their_memory_until_their_size_changes(nodes: Nodes) -> None:
    writer, mapped, on_buddy = nodes.writer(), [], []
    for step in range(2 * SLOTS):
        mapped.append(take(writer, step))
        writer.release(step)
        on_buddy.append(nodes.servers[1]._find(SnapshotId(1, step), 0).memory)
    for each in (mapped, on_buddy):
        assert all(each[slot] is each[slot + SLOTS] for slot in range(SLOTS))
    assert len(take(writer, 6, size=100)) == 100
    assert nodes.steps() == [[5, 6], [5, 6]]
    assert whole(nodes.reader(1, snapshot=SnapshotId(1, 6)), size=100) == state(6, size=100)


def test_the_committed_share_is_never_overwritten(nodes: Nodes) -> None:
    writer = nodes.writer()
    take(writer, 0)
    writer.release(0)
    with pytest.raises(ConnectionError, match="committed snapshot of step 0"):
        writer.memory(0, SIZE)
    with pytest.raises(ConnectionError, match="slot 0 of rank 0 was not opened"):
        writer.finalize(0, 1, b"")
    to_buddy = nodes.connect(1)
    to_buddy.send(CopySlot(SlotId(1, 0, 0), 1, 1, SIZE, 0))
    with pytest.raises(ConnectionError, match="committed snapshot of step 0"):
        to_buddy.answer(Done)
    assert whole(nodes.reader(0)) == whole(nodes.reader(1)) == state(0)


def test_a_third_buffer_is_freed_in_the_rank_its_agent_and_the_buddy(nodes: Nodes) -> None:
    writer = nodes.writer()
    mapped = [weakref.ref(take(writer, step)) for step in range(SLOTS)]
    held = [weakref.ref(server._find(FIRST, 0).memory.view.obj) for server in nodes.servers]
    writer.release(2)
    writer.keep_slots((1, 2))
    assert [each() for each in (mapped[0], *held)] == [None] * 3
    assert take(writer, 4) is mapped[1]()
    take(writer, 6)
    assert nodes.steps() == [[2, 4, 6], [2, 4, 6]]
    assert whole(nodes.reader(1, snapshot=SnapshotId(1, 2))) == state(2)


def test_the_committed_share_is_never_freed_nor_that_of_an_earlier_plan(nodes: Nodes) -> None:
    writer = nodes.writer()
    take(writer, 0)
    writer.release(0)
    with pytest.raises(ConnectionError, match="committed snapshot of step 0"):
        writer.keep_slots((1, 2))
    take(writer, 1)
    nodes.steps()
    with pytest.raises(ConnectionError, match="generation 1 is over"):
        writer.keep_slots(())
    nodes.writer(2).keep_slots(())
    assert nodes.steps() == [[0, 1], [0, 1]]


def run_first_plan(nodes: Nodes, kept: Buffers, *steps_to_keep: int) -> list[mmap.mmap]:
    with closing(nodes.writer(kept=kept)) as writer:
        mapped = [take(writer, step) for step in range(SLOTS)]
    nodes.servers[0].keep(2, *(SnapshotId(1, step) for step in steps_to_keep))
    join_threads("snapshots")
    return mapped


def test_the_next_plan_reuses_buffers_but_not_the_restored_snapshot_or_its_fallback(
    nodes: Nodes,
) -> None:
    old = run_first_plan(nodes, kept := Buffers(), 0, 1)
    with closing(nodes.writer(2, rank=2, kept=kept)) as writer:
        assert take(writer, 3, size=SIZE - 64) is old[2]
        assert take(writer, 4) not in old
        for step in 0, 1:
            with closing(nodes.reader(0, snapshot=SnapshotId(1, step))) as reader:
                assert whole(reader) == state(step)
    nodes.servers[0].keep(3)
    join_threads("snapshots")
    writer = nodes.writer(3, kept=kept)
    assert sum(take(writer, step) in old for step in range(SLOTS)) == 2


@pytest.mark.parametrize("used", [1, 2])
def test_a_rank_that_stays_frees_the_last_plans_third_buffer(nodes: Nodes, used: int) -> None:
    old = [*map(weakref.ref, run_first_plan(nodes, kept := Buffers(), 0))]
    writer = nodes.writer(2, kept=kept)
    for step in range(3, 3 + used):
        take(writer, step)
    writer.release(2 + used)
    writer.keep_slots((0, 1))
    assert kept.count == sum(each() is not None for each in old) == 2
    assert take(writer, 6 if used == 2 else 4) in [each() for each in old]


def test_a_dropped_buffer_is_not_reused_while_the_agent_still_reads_it(nodes: Nodes) -> None:
    old = run_first_plan(nodes, kept := Buffers(), 0)
    being_written_to_disk = nodes.servers[0]._find(FIRST, 0)
    nodes.servers[0].keep(3)
    writer = nodes.writer(3, kept=kept)
    assert old[0] not in [take(writer, step) for step in range(3, 6)]
    assert being_written_to_disk.memory.view == state(0)


@pytest.mark.parametrize("size", [SIZE // 2, SIZE + 1])
def test_buffers_of_another_layout_are_freed_before_new_ones_are_made(
    nodes: Nodes, size: int
) -> None:
    old = [*map(weakref.ref, run_first_plan(nodes, kept := Buffers()))]
    assert kept.offer_for(0, size) == []
    assert [each() for each in old] == [None] * SLOTS


def test_an_abort_ends_the_waits_for_a_silent_node_and_keeps_the_own_copy(nodes: Nodes) -> None:
    with ThreadPoolExecutor() as threads, socket.create_server((HOST, 0)) as silent:
        nodes.addresses[1] = f"{HOST}:{silent.getsockname()[1]}"
        writer, reader = nodes.writer(), nodes.reader(1)
        for user, call in (writer, partial(take, writer, 0)), (reader, partial(reader.index, 0)):
            waiting = threads.submit(call)
            with silent.accept()[0]:
                user.abort()
                assert isinstance(waiting.exception(TIMEOUT_SECONDS / 2), ConnectionError)
            with pytest.raises(ConnectionError, match="has left its plan"):
                call()
    join_threads("snapshots")
    assert whole(nodes.reader(0)) == state(0)


def test_an_older_snapshot_stays_on_both_nodes_until_a_new_one_needs_its_memory(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = nodes.writer()
    for step in range(SLOTS):
        take(writer, step)
    writer.release(2, older=(0,))
    for server in nodes.servers:
        server.keep(2, SnapshotId(1, 2))
    assert nodes.steps() == [[0, 2], [0, 2]]
    older = weakref.ref(nodes.servers[0]._find(FIRST, 0).memory)
    monkeypatch.setattr(host_memory, "shortage", lambda _: older() and "It is full.")
    nodes.writer(2).memory(0, SIZE)
    assert nodes.steps() == [[2], [0, 2]]


def test_only_a_current_rank_can_have_the_older_snapshots_freed(nodes: Nodes) -> None:
    writer = nodes.writer()
    for step in range(SLOTS):
        take(writer, step)
    writer.release(2, older=(0,))
    for server in nodes.servers:
        server.keep(2, SnapshotId(1, 2))
    client.drop_older(nodes.addresses[0], TOKEN, 2)
    with pytest.raises(ConnectionError, match="generation 1 is over"):
        client.drop_older(nodes.addresses[1], TOKEN, 1)
    assert nodes.steps() == [[2], [0, 2]]


def test_too_little_memory_is_refused_and_is_no_lost_connection(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = nodes.writer()
    writer.memory(0, SIZE)
    monkeypatch.setattr(host_memory, "RESERVE_BYTES", 1 << 60)
    for node, ask in enumerate(
        [lambda: writer.memory(1, SIZE), lambda: writer.finalize(0, 0, b"")]
    ):
        with pytest.raises(
            OSError, match=f"Node {node} has too little memory .* 2.0 MiB more"
        ) as raised:
            ask()
        assert raised.value.errno == errno.ENOMEM


# Failures.

KILLED_WRITER = """
import os, signal, sys
from everstep.elastic.protocol.snapshots import RankSetup
from everstep.elastic.snapshots.client import SnapshotWriter

plan = RankSetup(servers=dict(enumerate(sys.argv[2:])), buddies={0: 1, 1: 0})
writer = SnapshotWriter(plan, 0, sys.argv[1], 1, 0, 1)
for step in range(3):
    writer.memory(step, 4096)[:] = bytes([step]) * 4096
    writer.finalize(step, step, b"")
writer.memory(0, 4096)[:2048] = bytes([3]) * 2048
os.kill(os.getpid(), signal.SIGKILL)
"""
BUDDY = """
import sys
from everstep.elastic.snapshots.server import SnapshotServer

print(SnapshotServer(1, sys.argv[1], print).start(sys.argv[2]), flush=True)
sys.stdin.read()
"""


def test_shares_outlive_a_writer_that_is_killed_while_it_fills_a_slot(nodes: Nodes) -> None:
    process = nodes.python(KILLED_WRITER, TOKEN, *nodes.addresses.values())
    assert process.wait(TIMEOUT_SECONDS) == -signal.SIGKILL
    assert nodes.steps() == [[1, 2], [0, 1, 2]]
    assert whole(nodes.reader(0, snapshot=SnapshotId(1, 2)), size=4096) == bytes([2]) * 4096


def test_a_finalize_or_a_copy_that_breaks_off_is_not_held(nodes: Nodes) -> None:
    slot = SlotId(1, 0, 0)
    with closing(nodes.writer()) as writer:
        writer.memory(0, SIZE)
    with closing(Channel.connect_locally(nodes.addresses[0], TOKEN)) as rank:
        rank.send(OpenSlot(slot, SIZE))
        rank.answer(Done)
        os.close(rank.receive_descriptor())
        rank.send(FinalizeSlot(slot, 0, 1, 100, ""))
        rank.send_bytes(bytes(50))
    with closing(nodes.connect(1)) as agent:
        agent.send(CopySlot(slot, 0, 1, SIZE, 0))
        agent.answer(Done)
        agent.send_index(b"", FIRST, 0)
        agent.send_bytes(bytes(SIZE // 2))
    join_threads("snapshots")
    assert nodes.steps() == [[], []]


def test_a_lost_buddy_fails_the_finalize_and_leaves_the_own_copies(nodes: Nodes) -> None:
    buddy = nodes.python(BUDDY, TOKEN, HOST)
    assert buddy.stdout is not None
    nodes.addresses[1] = buddy.stdout.readline().strip()
    writer = nodes.writer()
    take(writer, 0)
    buddy.kill()
    buddy.wait()
    for ask in (lambda: take(writer, 1), lambda: writer.release(0), lambda: whole(nodes.reader(1))):
        with pytest.raises(ConnectionError, match=nodes.addresses[1]):
            ask()
    assert nodes.steps()[0] == [0, 1]


def test_a_buddy_that_hangs_holds_up_no_other_slot_and_no_new_generation(nodes: Nodes) -> None:
    with ThreadPoolExecutor() as pool, socket.create_server((HOST, 0)) as hanging:
        nodes.addresses[1] = f"{HOST}:{hanging.getsockname()[1]}"
        writer = nodes.writer()
        finalizing = pool.submit(take, writer, 0)
        with hanging.accept()[0]:
            assert len(writer.memory(1, SIZE)) == SIZE
            assert not finalizing.done()
            nodes.servers[0].fence(2)
            assert isinstance(finalizing.exception(TIMEOUT_SECONDS), ConnectionError)


def test_a_reader_turns_to_the_other_node_if_one_is_gone(nodes: Nodes) -> None:
    take(nodes.writer(), 0)
    reader = nodes.reader(0, 1)
    assert reader.index(0) == b"index 0 0"
    nodes.servers[0].close()
    assert whole(reader) == state(0)


def test_a_slow_agent_does_not_make_its_copy_count_as_lost(nodes, monkeypatch):
    take(nodes.writer(), 0)
    nodes.damage(0)
    reader = nodes.reader(0, 1)
    with nodes.servers[1]._lock, monkeypatch.context() as patch:
        patch.setattr(client, "SILENCE_SECONDS", 1)
        with pytest.raises(ConnectionError, match=r"node 1: .* did not respond in time"):
            whole(reader)
    assert whole(reader) == state(0)


def test_a_damaged_copy_is_dropped_and_reported_and_the_other_is_used(nodes: Nodes) -> None:
    take(nodes.writer(), 0)
    nodes.damage(0)
    assert whole(nodes.reader(1, 0)) == state(0)
    assert nodes.notice() == SnapshotDamaged(0, FIRST, 0)
    assert nodes.steps() == [[], [0]]

    nodes.damage(1)
    with pytest.raises(
        SnapshotLost, match=r"rank 0 for iteration 1 .* node 1 dropped its corrupted copy"
    ):
        whole(nodes.reader(1, 0))
    assert nodes.notice() == SnapshotDamaged(1, FIRST, 0)
    assert nodes.steps() == [[], []]


def test_damage_on_the_way_to_a_reader_costs_no_copy(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    take(nodes.writer(), 0)
    receive = Channel.receive_into

    def flip_once(channel: Channel, target: memoryview) -> None:
        receive(channel, target)
        target[0] ^= 1
        monkeypatch.undo()

    monkeypatch.setattr(Channel, "receive_into", flip_once)
    assert whole(nodes.reader(1)) == state(0)
    assert nodes.steps() == [[0], [0]]


def test_a_buddy_refuses_a_copy_that_arrives_damaged(nodes: Nodes) -> None:
    agent = nodes.connect(1)
    agent.send(CopySlot(SlotId(1, 0, 0), 0, 1, SIZE, 0))
    agent.answer(Done)
    agent.send_index(b"", FIRST, 0)
    agent.send_bytes(state(0)[:-1] + bytes([state(0)[-1] ^ 1]))
    agent.send(ShardInfo(checksums_of(memoryview(state(0)), b"")))
    with pytest.raises(ConnectionError, match="arrived corrupted on node 1"):
        agent.answer(Done)
    assert nodes.notice() == SnapshotDamaged(1, FIRST, 0)
    assert nodes.steps() == [[], []]


# Fences.


@pytest.mark.parametrize(
    "late",
    [
        lambda writer: writer.memory(0, SIZE),
        lambda writer: writer.finalize(2, 2, b""),
        lambda writer: writer.release(1),
    ],
    ids=["overwrite", "add", "drop"],
)
def test_a_late_writer_changes_nothing_that_was_reported(
    nodes: Nodes, late: Callable[[SnapshotWriter], object]
) -> None:
    writer = nodes.writer()
    take(writer, 0)
    take(writer, 1)
    writer.memory(2, SIZE)
    assert nodes.steps() == [[0, 1], [0, 1]]
    with pytest.raises(ConnectionError, match="generation 1 is over"):
        late(writer)
    assert nodes.steps() == [[0, 1], [0, 1]]


def test_a_copy_that_is_under_way_when_the_buddy_reports_is_not_confirmed(nodes: Nodes) -> None:
    agent = nodes.connect(1)
    agent.send(CopySlot(SlotId(1, 0, 0), 0, 1, 4, 0))
    agent.answer(Done)
    agent.send_index(b"", FIRST, 0)
    agent.send_bytes(b"data")
    assert nodes.servers[1].fence(2) == ()
    with suppress(ConnectionError):
        agent.send(ShardInfo(checksums_of(memoryview(b"data"), b"")))
    with pytest.raises(ConnectionError):
        agent.answer(Done)
    with pytest.raises(ConnectionError, match="generation 1 is over"):
        take(nodes.writer(), 1)
    assert nodes.steps() == [[1], []]


def test_many_generations_leave_no_descriptor_and_no_memory_behind(nodes: Nodes) -> None:
    def in_use() -> tuple[int, int]:
        join_threads("snapshots")
        mappings = Path("/proc/self/maps").read_text().count("memfd:snapshot-")
        return len(list(Path("/proc/self/fd").iterdir())), mappings

    def run(generation: int) -> None:
        restore = SnapshotId(generation - 1, 3) if generation > 1 else None
        for server in nodes.servers:
            server.keep(generation, restore)
        if restore is not None:
            with closing(nodes.reader(1, snapshot=restore)) as reader:
                assert whole(reader, size=64) == state(3, size=64)
        with closing(nodes.writer(generation)) as writer:
            for step in range(5):
                take(writer, step, size=64)
                writer.release(max(step - 1, 0))
            # The generation ends with a seal that the buddy refuses.
            nodes.servers[1].fence(generation + 1)
            with pytest.raises(ConnectionError):
                take(writer, 5, size=64)
            nodes.servers[0].fence(generation + 1)

    # An agent allocates few objects, so gigabytes must not wait for its garbage collector.
    gc.collect()
    gc.disable()
    try:
        descriptors, mappings = in_use()
        for generation in range(1, 21):
            run(generation)
        for server in nodes.servers:
            server.keep(21, SnapshotId(20, 3))
        # Each node has one slot left, with a descriptor of its own and one of its mapping.
        assert in_use() == (descriptors + 4, mappings + 2)
    finally:
        gc.enable()


# Clients that are not the job's.


def test_a_wrong_token_neither_writes_nor_reads(nodes: Nodes) -> None:
    take(nodes.writer(), 0)
    with pytest.raises(ConnectionError):
        nodes.writer(token="of another job").memory(0, SIZE)
    with pytest.raises(ConnectionError):
        nodes.reader(1, token="of another job").index(0)
    # The reader first asks its own node for the route.
    assert [server.refused for server in nodes.servers] == [2, 1]
    assert nodes.steps() == [[0], [0]]


def test_the_token_is_not_sent_to_an_agents_port():
    with socket.create_server((HOST, 0)) as server:
        Channel.connect(f"{HOST}:{server.getsockname()[1]}", TOKEN, TIMEOUT_SECONDS).close()
        with server.accept()[0] as connection:
            sent = connection.recv(4096, socket.MSG_WAITALL)
    assert sent == frame(HELLO)


def test_the_proof_of_one_connection_opens_no_other(nodes: Nodes) -> None:
    host, _, port = nodes.addresses[0].rpartition(":")
    proof = b""
    for is_repeated in False, True:
        with closing(Channel(socket.create_connection((host, int(port))), "", "")) as channel:
            channel.send_bytes(frame(HELLO))
            challenge = channel.receive_frame(64)
            proof = proof or proof_of(TOKEN, challenge)
            with pytest.raises(ConnectionError) if is_repeated else nullcontext():
                channel.send_bytes(frame(proof))
                channel.send(DropOlder(0))
                channel.answer(Done)
        assert nodes.servers[0].refused == is_repeated


@pytest.mark.parametrize(
    "asked", [CopySlot(SlotId(1, 0, 0), 0, 1, 0, 5), FinalizeSlot(SlotId(1, 0, 0), 0, 1, 5, "")]
)
@pytest.mark.parametrize(
    ("token", "snapshot", "rank"),
    [("another", FIRST, 0), (TOKEN, SnapshotId(1, 1), 0), (TOKEN, FIRST, 1)],
    ids=["job", "step", "rank"],
)
def test_an_agent_holds_no_index_that_was_signed_for_another(nodes, asked, token, snapshot, rank):
    nodes.writer().memory(0, 0)
    channel = nodes.connect(0)
    channel.send(asked)
    if isinstance(asked, CopySlot):
        channel.answer(Done)
    channel._token = token
    channel.send_index(b"index", snapshot, rank)
    with pytest.raises(ConnectionError, match="without this job's signature"):
        channel.answer(Done)
    assert nodes.steps() == [[], []]


def test_a_reader_refuses_a_forged_index_with_matching_checksums(nodes, monkeypatch):
    def forge(channel, request):
        channel.send(ShardInfo(checksums_of(memoryview(b""), b"forged")))
        channel.send_bytes(b"forged" + Signer("another", "index").sign(b"forged"))

    take(nodes.writer(), 0)
    monkeypatch.setattr(nodes.servers[0], "_describe", forge)
    with pytest.raises(ConnectionError, match="without this job's signature"):
        nodes.reader(0).index(0)
    assert nodes.reader(0, 1).index(0) == b"index 0 0"
    assert nodes.steps() == [[0], [0]]


def framed(message: Any) -> bytes:
    return frame(msgspec.msgpack.encode(message))


@pytest.mark.parametrize(
    "sent",
    [
        HEADER.pack(1 << 31),
        frame(b"\xc1"),
        framed(Done()),
        framed(OpenSlot(SlotId(1, 0, 0), 8)),
        framed(CopySlot(SlotId(1, 0, len(ALL_SLOTS)), 0, 1, 8, 0)),
        framed(CopySlot(SlotId(1, 0, 0), 0, 1, 1 << 50, 0)),
        framed(CopySlot(SlotId(1, 0, 0), 0, 1, 8, 1 << 40)),
        framed(ReadBlocks(FIRST, 0, [(2, 2)])),
        framed(ReadBlocks(FIRST, 0, [(-1, 1)])),
    ],
    ids=["long", "garbage", "answer", "remote", "slot", "size", "index", "beyond", "negative"],
)
def test_an_invalid_request_ends_its_connection_and_is_counted(nodes: Nodes, sent: bytes) -> None:
    take(nodes.writer(), 0)
    channel = nodes.connect(0)
    channel.send_bytes(sent)
    with pytest.raises(ConnectionError, match="closed the connection"):
        channel.answer(Done)
    assert nodes.servers[0].refused == 1
    assert whole(nodes.reader(0)) == state(0)


# The disk.


def write(nodes: Nodes, node: int, save: Path, snapshot: SnapshotId, *writers: int) -> Any:
    nodes.servers[node].write(
        WriteSnapshot(snapshot, writers, snapshot.folder_in(str(save))), nodes.notices.put
    )
    return nodes.notice()


def test_ranks_train_on_during_a_write_but_cannot_overwrite_its_buffer(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = nodes.writer()
    take(writer, 0)
    training = threading.Thread(target=take, args=(writer, SLOTS))

    def write_late(*args: Any, plain: Any = files.write_shard) -> None:
        take(writer, 1)
        writer.release(1, None)
        training.start()
        training.join(0.2)
        plain(*args)

    monkeypatch.setattr(files, "write_shard", write_late)
    assert write(nodes, 0, tmp_path, FIRST, 0) == SnapshotWritten(0, FIRST)
    training.join(TIMEOUT_SECONDS)
    assert whole(nodes.reader(folder=FIRST.folder_in(str(tmp_path)))) == state(0)
    assert nodes.steps() == [[1, SLOTS]] * 2


def test_a_node_finishes_writing_one_snapshot_before_it_begins_the_next(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = nodes.writer()
    take(writer, 0)
    take(writer, 1)
    second = SnapshotId(1, 1)
    is_second_written = threading.Event()

    def write_late(*args: Any, plain: Any = files.write_shard) -> None:
        monkeypatch.setattr(files, "write_shard", plain)
        order = WriteSnapshot(second, (0,), second.folder_in(str(tmp_path)))
        nodes.servers[0].write(order, lambda _: is_second_written.set())
        assert not is_second_written.wait(0.2)
        plain(*args)

    monkeypatch.setattr(files, "write_shard", write_late)
    assert write(nodes, 0, tmp_path, FIRST, 0) == SnapshotWritten(0, FIRST)
    assert is_second_written.wait(TIMEOUT_SECONDS)
    assert files.newest_on_disk(str(tmp_path)) == second


def test_a_snapshot_on_disk_is_complete_once_all_writers_are_done(
    nodes: Nodes, tmp_path: Path
) -> None:
    save = str(tmp_path)
    for rank in range(3):
        take(nodes.writer(rank=rank, world_size=3), 0, rank)
    assert write(nodes, 0, tmp_path, FIRST, 0, 0, 1) == SnapshotWritten(0, FIRST)
    assert files.newest_on_disk(save) is None
    with pytest.raises(SnapshotLost, match="does not have a file for every rank"):
        nodes.reader(folder=FIRST.folder_in(save))
    assert write(nodes, 1, tmp_path, FIRST, 0, 0, 1) == SnapshotWritten(1, FIRST)
    assert files.newest_on_disk(save) == FIRST

    for server in nodes.servers:
        server.close()
    reader = nodes.reader(folder=FIRST.folder_in(save), token="of a later launch")
    assert reader.world_size == 3
    for rank in range(3):
        assert reader.index(rank) == f"index 0 {rank}".encode()
        assert whole(reader, rank) == state(0, rank)


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda data: data[:-1] + bytes([data[-1] ^ 1]), "block at byte 2,097,152"),
        (lambda data: data.replace(b"index 0 0", b"index 0 1"), "index does not match"),
        (lambda data: data[:-1], "bytes instead of"),
        (lambda data: data[:30], "header cannot be read"),
        (lambda data: b"", "does not begin"),
    ],
    ids=["buffer", "index", "short", "header", "empty"],
)
def test_a_damaged_file_is_refused(
    nodes: Nodes, tmp_path: Path, spoil: Callable[[bytes], bytes], words: str
) -> None:
    take(nodes.writer(), 0)
    write(nodes, 0, tmp_path, FIRST, 0)
    (file,) = tmp_path.glob("everstep/*/*")
    file.write_bytes(spoil(file.read_bytes()))
    reader = nodes.reader(folder=str(file.parent))
    with pytest.raises(SnapshotLost, match=f"{words}.* Remove {file.parent}"):
        _ = reader.index(0), whole(reader)


@pytest.fixture
def on_disk(nodes, tmp_path):
    take(nodes.writer(), 0)
    write(nodes, 0, tmp_path, FIRST, 0)
    return FIRST.folder_in(str(tmp_path))


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.ENOENT])
@pytest.mark.parametrize("call", [(Path, "iterdir"), (Path, "open"), (os, "preadv")])
def test_a_read_error_is_retried_and_is_no_damage(nodes, on_disk, monkeypatch, call, number):
    plain, errors = getattr(*call), [OSError(number, "storage is away")] * 3

    def failing(*args):
        if errors:
            raise errors.pop()
        return plain(*args)

    with monkeypatch.context() as patch:
        patch.setattr(*call, failing)
        with pytest.raises(retries.StorageUnreadable, match="storage is away"):
            whole(nodes.reader(folder=on_disk))
        patch.setattr(client, "IN_RANK_SECONDS", TIMEOUT_SECONDS)
        patch.setattr(retries, "FIRST_PAUSE_SECONDS", 0)
        assert whole(nodes.reader(folder=on_disk)) == state(0)


def test_a_short_read_is_no_damage(nodes, on_disk, monkeypatch):
    plain = os.preadv
    monkeypatch.setattr(os, "preadv", lambda file, into, at: plain(file, [into[0][:9999]], at))
    assert whole(nodes.reader(folder=on_disk)) == state(0)
    monkeypatch.setattr(os, "preadv", lambda *_: 0)
    with pytest.raises(retries.StorageUnreadable, match="ended early"):
        whole(nodes.reader(folder=on_disk))


@pytest.mark.parametrize("name", [".", "absent"])
def test_an_empty_mount_is_no_damage(nodes, tmp_path, name):
    with pytest.raises(retries.StorageUnreadable):
        nodes.reader(folder=str(tmp_path / name))


def test_a_share_that_cannot_be_written_is_reported_and_leaves_no_file(
    nodes: Nodes, tmp_path: Path
) -> None:
    take(nodes.writer(), 0)
    (tmp_path / "file").touch()
    assert "Not a directory" in write(nodes, 0, tmp_path / "file", FIRST, 0).problem
    assert (
        "node 0 does not have this snapshot"
        in write(nodes, 0, tmp_path, SnapshotId(1, 7), 0).problem
    )
    nodes.damage(0)
    assert write(nodes, 0, tmp_path, FIRST, 0) == SnapshotDamaged(0, FIRST, 0)
    assert "does not match its checksum" in nodes.notice().problem
    assert not list(tmp_path.glob("everstep/*/*"))


def test_the_newest_on_disk_has_the_highest_step_and_goes_with_a_checkpoint(tmp_path: Path) -> None:
    save = str(tmp_path)
    assert files.newest_on_disk(save) is None
    # Two starts of the job have each written a half of step 30.
    starts = {SnapshotId(7, 10): "aa", SnapshotId(2, 20): "bb", SnapshotId(1, 30): "cd"}
    for snapshot, tokens in starts.items():
        folder = Path(snapshot.folder_in(save))
        folder.mkdir(parents=True)
        for rank, token in enumerate(tokens):
            (folder / files.shard_name(rank, 2, token)).touch()
    (tmp_path / "everstep/other").mkdir()
    files.remove_up_to(save, 9)
    assert files.newest_on_disk(save) == SnapshotId(2, 20)
    files.remove_up_to(save, 20)
    left = sorted(each.name for each in (tmp_path / "everstep").iterdir())
    assert left == ["other", SnapshotId(1, 30).folder]
