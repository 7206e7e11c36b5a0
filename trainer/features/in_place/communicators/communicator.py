"""One of torch's NCCL backends, which may serve process groups in several runs of the script."""

from __future__ import annotations

import threading
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.elastic.protocol.topology import Member
from everstep.trainer.base.variables import FOREVER
from everstep.trainer.features.in_place.communicators import backends, c10d, status
from everstep.trainer.features.in_place.communicators.streams import Streams
from everstep.trainer.features.in_place.communicators.tally import Tally, digest

Channel = tuple[int, ...]
"""What torch connects separately: `WHOLE`, or the source and destination of unbatched messages."""
WHOLE: Final[Channel] = ()


class Key(NamedTuple):
    """What must be the same for a backend to serve another process group."""

    description: str
    members: tuple[Member, ...]
    number: int
    """How many groups with this description and these members the script has created before."""


class _Relay(dist.Store):
    """A backend's store for life, which forwards to the store of its present process group.

    A backend connects through its store at any time, such as for its first message to some rank.
    """

    target: Any = None

    def set(self, key: str, value: str | bytes) -> None:
        self._present().set(key, value)

    def get(self, key: str) -> Any:
        return self._present().get(key)

    def multi_get(self, keys: list[str]) -> Any:
        return self._present().multi_get(keys)

    def add(self, key: str, amount: int) -> Any:
        return self._present().add(key, amount)

    def check(self, keys: list[str]) -> bool:
        return (target := self.target) is not None and bool(target.check(keys))

    def wait(self, keys: list[str], *timeout: timedelta) -> None:
        self._present().wait(keys, *timeout)

    def clone(self) -> _Relay:
        return self

    def _present(self) -> Any:
        if (target := self.target) is None:
            raise dist.DistStoreError("The process group was destroyed for a recovery.")
        return target


class Communicator:
    """A new backend for `request`, and what this process has launched in it."""

    def __init__(
        self, key: Key, generation: int, request: backends.Request, streams: Streams
    ) -> None:
        self.key = key
        self.generation = generation
        self.rank = request.rank
        self.size = len(key.members)
        self.identity = digest(generation, key)
        """The same for all members. A new process of the same worker has none of the old ones."""
        self.settings = request.settings
        self.is_nccl2 = request.is_nccl2
        self.purposes: dict[str, str] = {}
        """The purposes of the process groups that it serves, each with its description."""
        self.channels: set[Channel] = set()
        self.is_in_doubt = False
        """Whether a launch has failed or is stuck, so that the tally may be wrong."""
        self._is_eager = request.is_eager
        self._threads: set[threading.Thread] = set()
        self._streams = streams
        self._has_high_priority = request.has_high_priority
        self._tally = Tally(self.rank, self.size)
        self._store = _Relay()
        self._store.target = request.store
        self.backend: Any = None
        try:
            if request.is_eager:
                self._meet(WHOLE)
            self.backend = request.create(self._store)
        except BaseException:
            streams.release(self)
            raise

    def __str__(self) -> str:
        members = self.key.members
        shown = members if len(members) <= 8 else (*members[:2], "...", members[-1])
        return f"communicator {self.key.description} of {self.size} ({', '.join(map(str, shown))})"

    def serve(self, request: backends.Request) -> None:
        """Become the backend of a process group, its first in this run."""
        self.purposes = {}
        self._store.target = request.store
        backends.set_timeout(self.backend, request.options._timeout)

    @property
    def connected(self) -> set[Channel]:
        """The channels in use. Compiled code and DTensor launch collectives from C++."""
        return self.channels | ({WHOLE} if self._collectives else set())

    @property
    def needed(self) -> set[Channel]:
        """The channels that were connected for an operation, and not just at the creation."""
        return set() if self._is_eager and not self._threads else self.connected

    @property
    def has_one_order(self) -> bool:
        """Whether it has had only collectives, from the training thread or from autograd's."""
        threads = self._threads - {threading.main_thread()}
        is_native = all(isinstance(it, threading._DummyThread) for it in threads)
        return is_native and not self._tally.messages

    @property
    def share(self) -> int:
        """This member's share (see `tally`)."""
        if self.is_in_doubt or status.has_failed(self.backend):
            return digest("in doubt")
        return self._tally.share(self._collectives)

    @property
    def can_abort_kernels(self) -> bool:
        """Whether an abort returns even if the kernels of all channels wait for their peers."""
        return not backends.ABORTS_IN_TURN or len({*map(frozenset, self.connected)}) <= 1

    def count(self, name: str, given: tuple[Any, ...], *, is_batched: bool) -> None:
        """Count a call of the process group's method `name`, which is about to run."""
        channel = WHOLE
        tally = self._tally
        self._threads.add(threading.current_thread())
        if name in c10d.SAME_SIZE and given:
            tally.common_bytes += _bytes(given[0])
        elif name in c10d.ALL_TO_ALL and len(given) > 1:
            tally.surplus_bytes += _bytes(given[1]) - _bytes(given[0])
        elif name in c10d.MESSAGES:
            if len(given) < 2:
                self.is_in_doubt = True
                return
            pair = (self.rank, int(given[1])) if name == "send" else (int(given[1]), self.rank)
            tally.add_message(*pair, _bytes(given[0]))
            channel = WHOLE if is_batched or self.is_nccl2 else pair
        if channel not in self.channels:
            self._meet(channel)

    def launched(self) -> Tally:
        """Return a copy of the tally that includes torch's count."""
        total = Tally(self.rank, self.size, collectives=self._collectives)
        total.add(self._tally)
        return total

    def count_replay(self, captured: Tally) -> None:
        """Count the operations of a CUDA graph, which is about to run."""
        self._tally.add(captured)

    def connect(self, group: Any, channels: set[Channel]) -> None:
        """Connect `channels` now. In a step, each pipeline stage would wait for the one before.

        NCCL discards an empty collective, and allocates no buffers for it.
        `eager_connect_single_device` would make torch serialize the group's messages.
        """
        channels = channels - self.channels
        # All members follow one order, in which neighbors in a pipeline pair up at the same time.
        for channel in sorted(channels, key=lambda it: (len(it), min(it, default=0) % 2, it)):
            if channel == WHOLE:
                work = group.allreduce([torch.empty(0, device="cuda")], dist.AllreduceOptions())
            elif channel.count(self.rank) == 1:
                method = group.send if channel[0] == self.rank else group.recv
                work = method([torch.zeros(1, device="cuda")], sum(channel) - self.rank, 0)
            else:
                continue
            work.wait()

    def free_tensors(self, group: Any) -> None:
        """Make the backend of `group` let go of the script's tensors, once the GPU is idle.

        It keeps those of a collective that nobody has waited for, such as all gradients, until its
        next operation. An empty one needs no peer, and also shows an error that was still unknown.
        """
        if WHOLE not in self.connected:
            return
        try:
            if not self.is_nccl2:
                group._wait_for_pending_works()
            nothing = torch.empty(0, device="cuda")
            backends.backend_of(group).allreduce([nothing], dist.AllreduceOptions()).wait()
        except RuntimeError:
            self.is_in_doubt = True

    def release_store(self) -> None:
        """Let go of the process group's store."""
        self._store.target = None

    def abort(self) -> None:
        """End the backend's kernels and free it, without the other members."""
        backends.end_kernels(self.backend)
        self.backend.abort()
        self.release_streams()

    def close(self) -> None:
        """Finish an abort in the training thread. nccl2 would otherwise warn of a leak."""
        if self.is_nccl2:
            with suppress(RuntimeError):
                self.backend.shutdown()

    def release_streams(self) -> None:
        """Let other communicators have this one's CUDA streams."""
        self._streams.release(self)

    @property
    def _collectives(self) -> int:
        return int(self.backend._get_sequence_number_for_group()) if self.backend else 0

    def _meet(self, channel: Channel) -> None:
        """Wait until all who connect `channel` are here, since no abort ends a wait in NCCL's init.

        Nonblocking communicators would allow that, but change how NCCL launches each operation.
        """
        ranks = sorted(set(channel))
        expected = len(ranks) or self.size
        name = f"everstep/{ranks}"
        is_new = channel[::-1] not in self.connected
        if is_new and expected > 1:
            if self._store.add(name, 1) == expected:
                self._store.set(f"{name}/met", b"1")
            else:
                self._store.wait([f"{name}/met"], FOREVER)
        if is_new:
            self._streams.claim_next(self, has_high_priority=self._has_high_priority)
        self.channels.add(channel)


def _bytes(tensors: Any) -> int:
    while type(tensors) is not Tensor and isinstance(tensors, (list, tuple)):
        if not tensors:
            return 0
        tensors = tensors[0]
    size: int = tensors.numel() * tensors.itemsize
    return size
