"""The sockets between the ranks of one communicator.

A link carries messages in one direction, for one algorithm. Like NCCL's connections, it is made
when it is first used, and both of its ends wait for that.
"""

from __future__ import annotations

import select
import socket
import time
import uuid
from collections import defaultdict, deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass

from torch.distributed import Store

from everstep.trainer.tools.emulator import hardware

LABEL_BYTES = 96
GREETING_BYTES = 320
READY = b"\1"
Key = tuple[str, int]
"""The algorithm and the peer of a link."""


class Interrupted(Exception):
    """The communicator was aborted."""


class Mismatch(Exception):
    """A peer runs another operation than this rank."""


@dataclass(frozen=True)
class Message:
    """Bytes to or from a `peer`. Both ends must give the same `algorithm` and `label`."""

    peer: int
    algorithm: str
    label: str
    data: memoryview

    @property
    def link(self) -> Key:
        return self.algorithm, self.peer


_Writes = dict[socket.socket, deque[memoryview]]
_Reads = dict[socket.socket, deque[tuple[memoryview, Message | None]]]


class Links:
    """Its methods raise ConnectionError if a peer is gone, and Interrupted after `interrupt`."""

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size
        self._outgoing: dict[Key, socket.socket] = {}
        self._incoming: dict[Key, socket.socket] = {}
        self._unclaimed: dict[Key, socket.socket] = {}
        self.name = ""
        self._gpus: dict[int, str] = {}
        """The GPU of this rank, and those of the ranks that have connected to it."""
        self._listener: socket.socket | None = None
        self._interrupted, self._interrupter = socket.socketpair()

    def meet(self, store: Store, device: int, deadline: float | None) -> None:
        """Wait for all ranks. As with NCCL's unique id, only rank 0 writes to the store."""
        self._gpus[self._rank] = hardware.gpu_name(device)
        self.name = uuid.uuid4().hex if self._rank == 0 else store.get("id").decode()
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(self._address(self._rank))
        self._listener.listen(socket.SOMAXCONN)
        if self._rank == 0:
            store.set("id", self.name)
            others = {("bootstrap", peer) for peer in range(1, self._size)}
            self.connect((), others, deadline)
            self.connect(others, (), deadline)
        else:
            self.connect({("bootstrap", 0)}, (), deadline)
            self.connect((), {("bootstrap", 0)}, deadline)

    def missing(
        self, sends: Sequence[Message], receives: Sequence[Message]
    ) -> tuple[set[Key], ...]:
        """The outgoing and the incoming links that these messages need, and that are not made."""
        return tuple(
            {each.link for each in messages if each.peer != self._rank} - made.keys()
            for messages, made in ((sends, self._outgoing), (receives, self._incoming))
        )

    def connect(
        self, outgoing: Collection[Key], incoming: Collection[Key], deadline: float | None
    ) -> None:
        """Make links. Raises TimeoutError at the `deadline`, unless that is None."""
        for algorithm, peer in outgoing:
            link = self._outgoing[algorithm, peer] = socket.socket(socket.AF_UNIX)
            link.connect(self._address(peer))
            greeting = f"{algorithm} {self._rank} {self._gpus[self._rank]}"
            link.sendall(greeting.encode().ljust(GREETING_BYTES))
        wanted = set(incoming)
        while wanted:
            for key in wanted & self._unclaimed.keys():
                self._incoming[key] = self._unclaimed.pop(key)
                self._incoming[key].sendall(READY)
                wanted.remove(key)
            if wanted:
                self._accept(deadline)
        for key in outgoing:
            self._poll({self._outgoing[key]}, (), deadline)
            _read_into(self._outgoing[key], memoryview(bytearray(1)))

    def symptom(self, receives: Sequence[Message]) -> str | None:
        """How a broken link keeps these messages from arriving, if one does."""
        peers = {self._gpus[each.peer] for each in receives}
        return hardware.link_symptom(self._gpus[self._rank], peers)

    def fault_in_nvls(self) -> bool:
        """Have the driver log a lost peer, and return whether these ranks use NVLS."""
        return hardware.fault_in_nvls(self._gpus[self._rank], [*self._gpus.values()])

    def exchange(self, sends: Sequence[Message], receives: Sequence[Message]) -> list[bytearray]:
        """Send and receive all at once. Returns the bytes of each of `receives`.

        A send is complete only when its receiver has begun to receive it.
        """
        writes: _Writes = defaultdict(deque)
        reads: _Reads = defaultdict(deque)
        own: deque[bytearray] = deque()
        results = []
        for each in sends:
            if each.peer == self._rank:
                own.append(bytearray(each.data))
                continue
            link = self._outgoing[each.link]
            writes[link].append(memoryview(_padded(each.label) + each.data))
            reads[link].append((memoryview(bytearray(1)), None))
        for each in receives:
            if each.peer == self._rank:
                results.append(own.popleft())
                continue
            results.append(bytearray(len(each.data)))
            link = self._incoming[each.link]
            writes[link].append(memoryview(READY))
            reads[link].append((memoryview(bytearray(LABEL_BYTES)), each))
            if each.data:
                reads[link].append((memoryview(results[-1]), None))
        while writes or reads:
            readable, writable = self._poll(reads, writes, None)
            for link in writable:
                _write_some(link, writes)
            for link in readable:
                _read_some(link, reads)
        return results

    def interrupt(self) -> None:
        """End the waits of all threads, now and later."""
        self._interrupter.send(READY)

    def close(self) -> None:
        links = [*self._outgoing.values(), *self._incoming.values(), *self._unclaimed.values()]
        for each in filter(None, [*links, self._listener, self._interrupted, self._interrupter]):
            each.close()

    def _address(self, rank: int) -> str:
        return f"\0emulated-nccl-{self.name}-{rank}"

    def _accept(self, deadline: float | None) -> None:
        assert self._listener is not None
        self._poll({self._listener}, (), deadline)
        link, _ = self._listener.accept()
        if greeting := link.recv(GREETING_BYTES, socket.MSG_WAITALL):
            algorithm, peer, gpu = greeting.decode().split()
            self._gpus[int(peer)] = gpu
            self._unclaimed[algorithm, int(peer)] = link

    def _poll(
        self,
        readers: Collection[socket.socket],
        writers: Collection[socket.socket],
        deadline: float | None,
    ) -> tuple[list[socket.socket], list[socket.socket]]:
        """Wait until some can be read or written, and return these."""
        poll = select.poll()
        poll.register(self._interrupted, select.POLLIN)
        for link in {*readers, *writers}:
            mask = select.POLLIN if link in readers else 0
            if link in writers:
                mask |= select.POLLOUT
            poll.register(link, mask)
        limit = None if deadline is None else max(0, deadline - time.monotonic()) * 1000
        events = dict(poll.poll(limit))
        if not events:
            raise TimeoutError("timed out")
        if self._interrupted.fileno() in events:
            raise Interrupted
        return (
            [each for each in readers if events.get(each.fileno(), 0) & ~select.POLLOUT],
            [each for each in writers if events.get(each.fileno(), 0) & ~select.POLLIN],
        )


def _padded(text: str) -> bytes:
    return text.encode().ljust(LABEL_BYTES)


def _write_some(link: socket.socket, writes: _Writes) -> None:
    data = writes[link].popleft()
    with suppress(BlockingIOError):
        data = data[link.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL) :]
    if data:
        writes[link].appendleft(data)
    elif not writes[link]:
        del writes[link]


def _read_some(link: socket.socket, reads: _Reads) -> None:
    """A buffer that comes with a message is for the label of that message."""
    buffer, message = reads[link].popleft()
    if rest := buffer[_read_into(link, buffer) :]:
        reads[link].appendleft((rest, message))
        return
    if message and (label := bytes(buffer.obj).decode().rstrip()) != message.label:
        raise Mismatch(f"this rank runs {message.label}, and rank {message.peer} runs {label}")
    if not reads[link]:
        del reads[link]


def _read_into(link: socket.socket, buffer: memoryview) -> int:
    if count := link.recv_into(buffer):
        return count
    raise ConnectionResetError("Connection closed by remote peer")
