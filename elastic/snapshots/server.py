"""An agent's snapshot server, which holds its ranks' snapshots and copies from another node.

Each snapshot buffer (slot) is an anonymous file (memfd) that the agent owns, so it outlives the
rank that fills it and does not count against /dev/shm. Ranks get its file descriptor over a Unix
socket. Backup copies between nodes and readers use TCP.

Each connection has a thread, which hashes, sends and receives without the GIL. `HeldShards` decides
which shards are kept, under a lock that no thread holds while it waits. The methods that the agent
calls from its event loop therefore return immediately.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import assert_never

import msgspec

from everstep.elastic.linux.numa_nodes import allocating_on, avoiding_gpu_memory
from everstep.elastic.linux.threads import start_thread
from everstep.elastic.protocol.messages import (
    SnapshotDamaged,
    SnapshotWritten,
    WriteSnapshot,
)
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.buffers import fits
from everstep.elastic.snapshots.channel import (
    MAX_SAMPLE_BYTES,
    Addresses,
    Channel,
    CopySlot,
    Describe,
    Done,
    DropOlder,
    Failure,
    FinalizeSlot,
    FindRoute,
    GetCopyRate,
    Keep,
    KeepSlots,
    OpenSlot,
    Probe,
    ReadBlocks,
    Release,
    Request,
    Route,
    ShardInfo,
    Verify,
    local_name,
)
from everstep.elastic.snapshots.checksums import (
    BLOCK_BYTES,
    Checksums,
    checksums_of,
    digest,
)
from everstep.elastic.snapshots.commits import ALL_SLOTS
from everstep.elastic.snapshots.copy_rate import FirstCopies
from everstep.elastic.snapshots.held_shards import HeldShards, Refused, SlotId
from everstep.elastic.snapshots.routes import Routes
from everstep.elastic.snapshots.shard_memory import Memory, Shard, allocate, steps_in
from everstep.elastic.snapshots.shard_writer import ShardWriter
from everstep.elastic.wire.frames import log_first_rejection

PROOF_SECONDS = 30
"""The time within which a client must send its proof, or lose its connection and thread."""
SILENCE_SECONDS = 120
"""The timeout for a silent peer during a request. A backup node may first have to allocate the
snapshot buffer."""
ACCEPT_PAUSE_SECONDS = 0.1
_SAMPLE = memoryview(bytes(MAX_SAMPLE_BYTES))

_log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class _Client:
    """The snapshot server's record of one connected client.

    `generation` is the number of the job restart that the client belongs to. `buddy` is the
    connection to the node that backs up the client's snapshots.
    """

    channel: Channel
    buddy: Channel | None = None
    generation: int | None = None


class SnapshotServer:
    """The snapshot server of `node`, for clients that have the job's `token`.

    Other threads call `notify` with messages for the agent to report. `refused` counts the clients
    that sent a wrong token or an invalid request.
    """

    def __init__(self, node: int, token: str, notify: Callable[[SnapshotDamaged], None]) -> None:
        self.refused = 0
        self._node = node
        self._token = token
        self._notify = notify
        self._lock = threading.Lock()
        self._freeing = threading.Lock()
        self._writer = ShardWriter(node, token, self._find, self._drop)
        self._shards: HeldShards[Shard] = HeldShards(steps_in)
        self._memory: dict[SlotId, Memory] = {}
        self._in_use: weakref.WeakValueDictionary[int, Memory] = weakref.WeakValueDictionary()
        """By inode, the buffers that have a slot or a shard, or that a thread is still reading."""
        self._unused: list[memoryview] = []
        """The mappings that are yet to be freed. A rank may already reuse their buffers."""
        self._slot_locks: dict[SlotId, threading.Lock] = defaultdict(threading.Lock)
        self._clients: set[_Client] = set()
        self._listeners: list[socket.socket] = []
        self._closed = threading.Event()
        self._addresses = Addresses("")
        self._routes = Routes(token)
        self._first_copies = FirstCopies()
        self._has_warned = False

    # Methods for the agent.

    def start(self, host: str) -> str:
        """Listen on a free port of `host` and on the matching Unix socket. Returns host:port."""
        address = self._listen_on(host)
        self._addresses = Addresses(address)
        self._listen(socket.create_server(local_name(address), family=socket.AF_UNIX))
        return address

    def add_networks(self, hosts: Sequence[str], *, is_named: bool) -> None:
        """Let snapshots also use the networks in which this node has `hosts` (see `Routes`)."""
        further = {}
        for host in hosts:
            try:
                further[host] = self._listen_on(host)
            except OSError as error:
                _log.warning("Snapshots cannot use the address %s: %s", host, error)
        self._addresses = Addresses(self._addresses.main, tuple(further.values()))
        self._routes = Routes(self._token, tuple(further), is_named)

    def fence(self, generation: int) -> tuple[HeldSnapshot, ...]:
        """Reject further snapshots from ranks that were started before restart `generation`.

        Returns the snapshots of those ranks that this node holds. See `HeldShards.fence`.
        """
        with self._lock:
            held = self._shards.fence(generation)
            self._clean_up()
        return held

    def freeze(self) -> tuple[HeldSnapshot, ...]:
        """Lock out all writers, and return the snapshots that a resume may need, oldest first."""
        with self._lock:
            held = self._shards.freeze()
            self._clean_up()
        return held

    def is_fenced(self, generation: int) -> bool:
        """Return whether the ranks of `generation` are locked out."""
        return generation < self._shards.generation

    def needed(self, *, with_backups: bool) -> tuple[HeldSnapshot, ...]:
        """Return the snapshots that a resume may need, oldest first, and let the ranks continue."""
        with self._lock:
            return self._shards.needed(lambda _, shard: with_backups or not shard.is_copy)

    def keep(self, generation: int, *kept: SnapshotId | None) -> None:
        """Drop the snapshots taken before restart number `generation`, except those in `kept`.

        See `HeldShards.keep`.
        """
        with self._lock:
            self._shards.keep(generation, *kept)
            self._clean_up()

    def write(self, order: WriteSnapshot, done: Callable[[SnapshotWritten], None]) -> None:
        """Start writing this node's shards of an in-memory snapshot to disk.

        `order` says which node writes each rank's shard. Another thread calls `done` when
        the writes have finished.
        """
        start_thread("snapshots", lambda: done(self._writer.write(order)))

    def close(self) -> None:
        """Stop listening, end every connection, and free all memory."""
        with self._lock:
            self._closed.set()
            for listener in self._listeners:
                # This wakes the thread that accepts, which closes the socket.
                with suppress(OSError):
                    listener.shutdown(socket.SHUT_RDWR)
            for client in self._clients:
                client.channel.abort()
            self._shards.keep(2**63, None)
            self._clean_up()

    def _clean_up(self) -> None:
        """Abort the snapshot transfers of ranks from before a restart, and free unused buffers.

        The caller must hold the lock.
        """
        current = self._shards.generation
        for client in self._clients:
            if client.generation is not None and client.generation < current:
                # A copy from or to a node that hangs would keep its memory until it times out.
                if client.buddy is not None:
                    client.buddy.abort()
                if not client.channel.is_local:
                    client.channel.abort()
        for slot in [slot for slot in self._slot_locks if slot.generation < current]:
            del self._slot_locks[slot]
        if unused := self._take_unused():
            self._unused += unused
            unused.clear()
            # The kernel takes seconds to free many gigabytes.
            start_thread("snapshots", self._free_unused)

    def _free_unused(self) -> None:
        with self._freeing:
            while self._unused:
                self._unused.pop()

    def _take_unused(self) -> list[memoryview]:
        return [
            self._memory.pop(slot).view
            for slot in list(self._memory)
            if slot.generation < self._shards.generation and slot not in self._shards
        ]

    # Connections.

    def _listen_on(self, host: str) -> str:
        family, *_, where = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server(where, family=family, backlog=socket.SOMAXCONN)
        self._listen(listener)
        return f"{host}:{listener.getsockname()[1]}"

    def _listen(self, listener: socket.socket) -> None:
        self._listeners.append(listener)
        start_thread("snapshot listener", self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        with listener:
            while not self._closed.is_set():
                try:
                    connection, peer = listener.accept()
                    start_thread(
                        "snapshots", self._serve, connection, str(peer or "a local process")
                    )
                except (OSError, RuntimeError):
                    # The server is closed, or the process is out of file descriptors or threads.
                    self._closed.wait(ACCEPT_PAUSE_SECONDS)

    def _serve(self, connection: socket.socket, peer: str) -> None:
        client = _Client(Channel(connection, peer, self._token))
        try:
            with self._lock:
                self._clients.add(client)
            if not self._closed.is_set():
                self._converse(client)
        except (msgspec.DecodeError, ValueError) as error:
            with self._lock:
                self.refused += 1
                is_first = self.refused == 1
            if is_first:
                log_first_rejection(_log, peer, error)
        except OSError as error:
            # Raw bytes may be in flight, so any failure closes the connection.
            if not isinstance(error, ConnectionError | FileNotFoundError):
                _log.warning("%s", error.strerror or error)
            number = error.errno or errno.ECONNREFUSED
            with suppress(ConnectionError):
                client.channel.send(Failure(number, error.strerror or str(error)))
        finally:
            with self._lock:
                self._clients.remove(client)
            if client.buddy is not None:
                client.buddy.close()
            client.channel.close()

    def _converse(self, client: _Client) -> None:
        channel = client.channel
        channel.limit_silence(PROOF_SECONDS)
        try:
            channel.admit()
        except ConnectionError:
            return
        while True:
            # Any time may pass between two snapshots.
            channel.limit_silence(0)
            request: Request = channel.receive(Request)
            channel.limit_silence(SILENCE_SECONDS)
            match request:
                case OpenSlot():
                    self._open(client, request)
                case FinalizeSlot():
                    self._finalize(client, request)
                case CopySlot():
                    self._take_copy(client, request)
                case Release():
                    self._release(client, request)
                case KeepSlots():
                    self._keep_slots(client, request)
                case Keep():
                    self.keep(request.generation, request.loaded)
                    channel.send(Done())
                case DropOlder():
                    self._drop_older(request.generation)
                    channel.send(Done())
                case Describe():
                    self._describe(channel, request)
                case ReadBlocks():
                    self._send_blocks(channel, request)
                case Verify():
                    self._verify(channel, request)
                case Probe():
                    channel.send(self._addresses)
                    channel.send_bytes(_SAMPLE[: request.size])
                case FindRoute():
                    if not channel.is_local:
                        raise ValueError("only a process on this node can ask for a route")
                    channel.send(Route(self._routes.to(request.server)))
                case GetCopyRate():
                    channel.send(self._first_copies.rate())
                case _:
                    assert_never(request)

    # Writers.

    def _open(self, client: _Client, request: OpenSlot) -> None:
        if not client.channel.is_local:
            raise ValueError("only a process on this node can map a slot")
        with ExitStack() as received:
            offered = []
            for _ in range(request.offered):
                offered.append(client.channel.receive_descriptor())
                received.callback(os.close, offered[-1])
            with self._using(client, request.slot), allocating_on(request.numa_node):
                memory = self._cleared(request.slot, request.size, offered)
        client.channel.send(Done())
        client.channel.send_descriptor(memory.descriptor)

    def _finalize(self, client: _Client, request: FinalizeSlot) -> None:
        slot = request.slot
        index = client.channel.receive_index(request.index_size, *request.shard)
        with self._using(client, slot):
            with self._lock:
                memory = self._memory.get(slot)
                if memory is None or slot in self._shards:
                    raise Refused(f"slot {slot.number} of rank {slot.rank} was not opened")
            if request.buddy:
                self._hold_and_copy(client, request, memory, index)
            else:
                self._hold(request, Shard(memory, index, checksums_of(memory.view, index)))
        client.channel.send(Done())

    def _hold_and_copy(
        self, client: _Client, finalize: FinalizeSlot, memory: Memory, index: bytes
    ) -> None:
        hashed: list[Checksums] = []

        def hash_and_hold() -> None:
            hashed.append(checksums_of(memory.view, index))
            # This node keeps the shard however slow the buddy is. If the generation is fenced,
            # `admit` raises below.
            with suppress(Refused):
                self._hold(finalize, Shard(memory, index, hashed[0]))

        hashing = start_thread("snapshots", hash_and_hold)
        try:
            buddy = self._buddy(client, finalize.buddy)
            buddy.send(
                CopySlot(finalize.slot, finalize.step, finalize.world_size, memory.size, len(index))
            )
            buddy.answer(Done)
            began = time.monotonic()
            buddy.send_index(index, *finalize.shard)
            buddy.send_file(memory.descriptor, 0, memory.size)
        finally:
            hashing.join()
        with self._lock:
            self._shards.admit(finalize.slot.generation)
        buddy.send(ShardInfo(hashed[0]))
        buddy.answer(Done)
        self._first_copies.add(finalize.slot, memory.size, buddy.own_host, began, time.monotonic())

    def _hold(self, request: FinalizeSlot | CopySlot, shard: Shard) -> None:
        with self._lock:
            self._shards.add(request.slot, request.step, request.world_size, shard)

    def _take_copy(self, client: _Client, request: CopySlot) -> None:
        channel = client.channel
        slot = request.slot
        with self._using(client, slot):
            memory = self._cleared(slot, request.size)
            channel.send(Done())
            index = channel.receive_index(request.index_size, *request.shard)
            digests = channel.receive_and_hash(memory.view)
            checksums = Checksums(memory.size, digests, len(index), digest(index))
            if channel.receive(ShardInfo).checksums != checksums:
                self._notify_of_damage(SnapshotId(slot.generation, request.step), slot.rank)
                raise Refused(
                    f"the snapshot of rank {slot.rank} for iteration {request.step + 1} arrived "
                    f"corrupted on node {self._node}"
                )
            self._hold(request, Shard(memory, index, checksums, is_copy=True))
        channel.send(Done())

    def _release(self, client: _Client, request: Release) -> None:
        with self._lock:
            client.generation = request.committed.generation
            self._shards.release(request.committed, request.older)
            self._clean_up()
        if request.buddy:
            buddy = self._buddy(client, request.buddy)
            buddy.send(Release(request.committed, "", request.older))
            buddy.answer(Done)
        client.channel.send(Done())

    def _keep_slots(self, client: _Client, request: KeepSlots) -> None:
        for number in set(ALL_SLOTS).difference(request.kept):
            slot = SlotId(request.generation, request.rank, number)
            with self._using(client, slot), self._lock:
                # This refuses what an overwrite could not do either, such as losing the only copy.
                self._shards.clear(slot)
                if slot in self._memory:
                    self._unused.append(self._memory.pop(slot).view)
        # After a refused buffer, another rank may need this memory for its next snapshot.
        self._free_unused()
        if request.buddy:
            buddy = self._buddy(client, request.buddy)
            buddy.send(msgspec.structs.replace(request, buddy=""))
            buddy.answer(Done)
        client.channel.send(Done())

    @contextmanager
    def _using(self, client: _Client, slot: SlotId) -> Iterator[None]:
        """Lock one snapshot buffer for exclusive use, without blocking other buffers."""
        if slot.number not in ALL_SLOTS or slot.rank < 0:
            raise ValueError(f"there is no slot {slot.number} of rank {slot.rank}")
        with self._lock:
            self._shards.admit(slot.generation)
            client.generation = slot.generation
            lock = self._slot_locks[slot]
        with lock:
            yield

    def _cleared(self, slot: SlotId, size: int, offered: Sequence[int] = ()) -> Memory:
        """Clear a slot and return its memory: its own, an `offered` buffer, or else a new one."""
        with self._lock:
            self._shards.clear(slot)
            memory = self._memory.get(slot)
        if memory is not None and memory.size == size:
            with memory.being_saved:
                return memory
        with self._lock:
            self._memory.pop(slot, None)
        # The old memory is freed before the new is allocated, and outside the lock.
        del memory
        idle = next((it for it in offered if self._may_reuse(it, size)), None)
        memory = self._new_memory(slot, size) if idle is None else Memory(idle, size)
        with self._lock:
            self._in_use[os.fstat(memory.descriptor).st_ino] = memory
            self._shards.admit(slot.generation)
            self._memory[slot] = memory
        return memory

    def _new_memory(self, slot: SlotId, size: int) -> Memory:
        """Allocate a buffer, if need be in place of the snapshots that are kept for a rollback."""
        with avoiding_gpu_memory(self._warn_of_gpu_memory):
            with suppress(OSError):
                return allocate(slot, size, self._node)
            # Shards grow when a job shrinks.
            self._drop_older(slot.generation)
            return allocate(slot, size, self._node)

    def _warn_of_gpu_memory(self, reason: str) -> None:
        with self._lock:
            is_news = not self._has_warned
            self._has_warned = True
        if is_news:
            _log.warning(
                "WARNING: Linux may put the snapshots of node%d into GPU memory, which CUDA then "
                "lacks, because %s.",
                self._node,
                reason,
            )

    def _drop_older(self, generation: int) -> None:
        """Drop the snapshots for a rollback. No thread returns before their memory is free."""
        with self._lock:
            self._shards.admit(generation)
            self._shards.drop_older()
            self._unused += self._take_unused()
        self._free_unused()

    def _may_reuse(self, descriptor: int, size: int) -> bool:
        file = os.fstat(descriptor)
        return fits(file.st_size, size) and file.st_ino not in self._in_use

    def _buddy(self, client: _Client, address: str) -> Channel:
        """Return the connection to the node that backs up a rank's snapshots, opened on first use.

        A rank's backup (buddy) node stays the same until the job is reconfigured.
        """
        if client.buddy is None:
            client.buddy = Channel.connect(self._routes.to(address), self._token, SILENCE_SECONDS)
            with self._lock:
                # The generation may have been fenced before there was a connection to abort.
                self._clean_up()
        return client.buddy

    # Readers.

    def _describe(self, channel: Channel, request: Describe) -> None:
        shard = self._find(request.snapshot, request.rank)
        channel.send(ShardInfo(shard.checksums))
        if request.with_index:
            channel.send_index(shard.index, request.snapshot, request.rank)

    def _send_blocks(self, channel: Channel, request: ReadBlocks) -> None:
        memory = self._find(request.snapshot, request.rank).memory
        ranges = [(first * BLOCK_BYTES, (first + n) * BLOCK_BYTES) for first, n in request.runs]
        if any(stop - BLOCK_BYTES >= memory.size for _, stop in ranges):
            raise ValueError(f"it requests blocks beyond the shard's {memory.size:,} bytes")
        channel.send(Done())
        for start, stop in ranges:
            channel.send_file(memory.descriptor, start, min(stop, memory.size))

    def _verify(self, channel: Channel, request: Verify) -> None:
        shard = self._find(request.snapshot, request.rank)
        if checksums_of(shard.memory.view, shard.index) != shard.checksums:
            self._drop(request.snapshot, request.rank, shard)
            raise FileNotFoundError(errno.ENOENT, f"node {self._node} dropped its corrupted copy")
        channel.send(Done())

    def _find(self, snapshot: SnapshotId, rank: int) -> Shard:
        with self._lock:
            shard = self._shards.find(snapshot, rank)
        if shard is None:
            raise FileNotFoundError(errno.ENOENT, f"node {self._node} does not have this snapshot")
        return shard

    def _drop(self, snapshot: SnapshotId, rank: int, damaged: Shard) -> None:
        with self._lock:
            # Several readers may have found the same corruption.
            if self._shards.find(snapshot, rank) is not damaged:
                return
            self._shards.drop(snapshot, rank)
            self._clean_up()
        self._notify_of_damage(snapshot, rank)

    def _notify_of_damage(self, snapshot: SnapshotId, rank: int) -> None:
        _log.warning(
            "Node %d dropped the snapshot of rank %d for iteration %d, because its checksums did "
            "not match.",
            self._node,
            rank,
            snapshot.step + 1,
        )
        self._notify(SnapshotDamaged(self._node, snapshot, rank))
