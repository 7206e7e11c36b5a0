"""A process group with the rules of NCCL's, on CPUs: what NCCL forbids fails here, too.

`install` puts it in the place of `torch.distributed.ProcessGroupNCCL`, and has the product take its
own way for NCCL (`ntp.comm.nccl`). The data travel over gloo. Its rules are those of torch 2.13,
torch/csrc/distributed/c10d/ProcessGroupNCCL.cpp:

- It connects through the store, with all members, in its first operation (initNCCLComm). A message
  outside of a batch connects its two ranks by themselves (pointToPoint).
- A connection that blocks cannot be ended; one that does not has a timeout
  (TORCH_NCCL_NONBLOCKING_TIMEOUT).
- Operations run one after the other. Messages have no tags: they match in order.
- An operation that is not asynchronous returns None (AllreduceOptions.asyncOp).
- Where a peer is lost, an operation never ends. `abort` ends it, without an error and without a
  result; later calls raise. It waits while another group has an operation under way, as it waits
  for the device, and raises after the group's timeout.
- A batch that was begun and never ended (ncclGroupStart, for each thread) swallows what follows.
- `Backend._start_coalescing` takes no device. `shrink` clones the store.
- The watchdog ends the process after an abort (TORCH_NCCL_ASYNC_ERROR_HANDLING), and a thread asks
  the store for dumps, on the connection of the others (TORCH_NCCL_DUMP_ON_TIMEOUT).

Where it differs: a CPU has no queue of work, so `wait`, and an operation that is not asynchronous,
hold the thread up in the place of the device.
"""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from everstep.ntp.comm import gloo, nccl, process_groups
from everstep.ntp.comm.communicator import GroupSettings

WATCHDOG_EXIT = 134
POLL_SECONDS = 0.02
"""Between two questions for dumps; NCCL's thread asks every second."""


class Batches(threading.local):
    """The batches that are open in each thread, of whatever group."""

    depth = 0


OPEN = Batches()


@dataclass
class Device:
    """What runs on the one device of a process."""

    changed: threading.Condition = field(default_factory=threading.Condition)
    busy: set[Any] = field(default_factory=set)
    ending: set[Any] = field(default_factory=set)


DEVICE = Device()


class Work:
    """An operation in the queue."""

    def __init__(self) -> None:
        self.over = threading.Event()

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Hold the thread up as long as the device would be."""
        self.over.wait()
        return True

    def is_completed(self) -> bool:
        """Whether it is over, with a result or without."""
        return self.over.is_set()


class StrictGroup:
    """See the module. It has the methods and the signatures of the original."""

    class Options:
        """Those that the product sets."""

        def __init__(self, is_high_priority_stream: bool = False) -> None:
            self.config = SimpleNamespace(blocking=1)
            self._timeout = timedelta(minutes=10)

    def __init__(self, store: dist.Store, rank: int, size: int, options: Options) -> None:
        self._store, self._rank, self._size, self._options = store, rank, size, options
        self._served: gloo.GlooCommunicator | None = None
        self._queue: queue.SimpleQueue[tuple[Callable[[], None], Work]] = queue.SimpleQueue()
        self._batch: list[Callable[[], Any]] | None = None
        self._ended = threading.Event()
        self._ends_process = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3") != "0"
        if os.environ.get("TORCH_NCCL_DUMP_ON_TIMEOUT", "1") != "0":
            threading.Thread(target=self._ask_for_dumps, daemon=True).start()

    def rank(self) -> int:
        return self._rank

    def size(self) -> int:
        return self._size

    def name(self) -> str:
        return "nccl"

    def allreduce(self, tensors: list[Any], opts: Any = None) -> Work | None:
        opts = opts if opts is not None else dist.AllreduceOptions()
        return self._collective(lambda group: group.allreduce(tensors, opts), opts)

    def broadcast(self, tensors: list[Any], opts: Any) -> Work | None:
        return self._collective(lambda group: group.broadcast(tensors, opts), opts)

    def allgather(self, outputs: Any, inputs: Any, opts: Any) -> Work | None:
        return self._collective(lambda group: group.allgather(outputs, inputs, opts), opts)

    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any) -> Work | None:
        return self._collective(lambda group: group.reduce_scatter(outputs, inputs, opts), opts)

    def _allgather_base(self, output: Any, given: Any, opts: Any) -> Work | None:
        return self._collective(lambda group: group._allgather_base(output, given, opts), opts)

    def _reduce_scatter_base(self, output: Any, given: Any, opts: Any) -> Work | None:
        return self._collective(lambda group: group._reduce_scatter_base(output, given, opts), opts)

    def alltoall_base(self, output: Any, given: Any, out: Any, into: Any, opts: Any) -> Work | None:
        call = lambda group: group.alltoall_base(output, given, out, into, opts)  # noqa: E731
        return self._collective(call, opts)

    def barrier(self, opts: Any) -> Work | None:
        return self._collective(lambda group: group.barrier(opts), opts)

    def send(self, tensors: list[Any], dstRank: int, tag: int) -> Work | None:  # noqa: N803
        return self._message(tensors, lambda group: group.send(tensors, dstRank, 0))

    def recv(self, tensors: list[Any], srcRank: int, tag: int) -> Work | None:  # noqa: N803
        return self._message(tensors, lambda group: group.recv(tensors, srcRank, 0))

    def _start_coalescing(self) -> None:
        OPEN.depth += 1
        self._batch = []

    def _end_coalescing(self) -> Work:
        OPEN.depth -= 1
        batch, self._batch = self._batch, None
        assert batch is not None, "no batch was begun"

        def run() -> None:
            for work in [begin() for begin in batch]:
                work.wait()

        return self._enqueue(run)

    def shrink(self, ranks_to_exclude: list[int]) -> StrictGroup:
        ranks = [rank for rank in range(self._size) if rank not in ranks_to_exclude]
        store = dist.PrefixStore("shrunk", self._store.clone())
        return StrictGroup(store, ranks.index(self._rank), len(ranks), self._options)

    def abort(self) -> None:
        if self._ends_process:
            os._exit(WATCHDOG_EXIT)
        with DEVICE.changed:
            DEVICE.ending.add(self)
            DEVICE.changed.notify_all()
            is_free = DEVICE.changed.wait_for(
                lambda: DEVICE.busy <= DEVICE.ending, self._options._timeout.total_seconds()
            )
        if not is_free:
            raise dist.DistBackendError("NCCL: the abort timed out")
        self._ended.set()
        if self._served is not None:
            self._served.severed = True
            self._served.end()

    def shutdown(self) -> None:
        if self._served is not None and not self._ended.is_set():
            self._enqueue(lambda: None).wait()
            self._ended.set()
            self._served.close()

    def _connect(self) -> gloo.GlooCommunicator:
        if self._served is None:
            limit = float(os.environ["TORCH_NCCL_NONBLOCKING_TIMEOUT"])
            seconds = self._options._timeout.total_seconds()
            settings = GroupSettings("gloo", "127.0.0.1", limit, seconds)
            names = tuple(map(str, range(self._size)))
            try:
                self._served = gloo.connect(settings, self._store, self._rank, names)
            except RuntimeError:
                if self._options.config.blocking:
                    threading.Event().wait()  # for ever
                raise
            threading.Thread(target=self._run, daemon=True).start()
        return self._served

    def _collective(self, call: Callable[[Any], Any], opts: Any) -> Work | None:
        if OPEN.depth:
            # It joins a batch that nobody ends: it is over, and was never run.
            work = Work()
            work.over.set()
            return work
        served = self._connect()
        work = self._enqueue(lambda: call(served.group).wait())
        if getattr(opts, "asyncOp", True):
            return work
        work.wait()
        return None

    def _message(self, tensors: list[Any], call: Callable[[Any], Any]) -> Work | None:
        (tensor,) = tensors
        if not tensor.is_contiguous():
            raise ValueError("Tensors must be contiguous")
        served = self._connect()
        if self._batch is None:
            self._store.set("two ranks", b"connect by themselves")
            return self._enqueue(lambda: call(served.group).wait())
        self._batch.append(lambda: call(served.group))
        return None

    def _enqueue(self, run: Callable[[], None]) -> Work:
        if self._ended.is_set():
            raise dist.DistBackendError("NCCL communicator was aborted")
        work = Work()
        self._queue.put((run, work))
        return work

    def _run(self) -> None:
        while True:
            run, work = self._queue.get()
            if not self._ended.is_set():
                self._run_one(run)
            work.over.set()

    def _run_one(self, run: Callable[[], None]) -> None:
        over = threading.Event()

        def begin() -> None:
            try:
                run()
            except Exception:
                # A kernel waits for a lost peer until it is aborted.
                self._ended.wait()
            over.set()

        with DEVICE.changed:
            DEVICE.busy.add(self)
            DEVICE.changed.notify_all()
        # Gloo may forget an operation that is ended in the middle of a message.
        threading.Thread(target=begin, daemon=True).start()
        while not over.wait(POLL_SECONDS) and not self._ended.is_set():
            pass
        with DEVICE.changed:
            DEVICE.busy.discard(self)
            DEVICE.changed.notify_all()

    def _ask_for_dumps(self) -> None:
        while not self._ended.wait(POLL_SECONDS):
            try:
                self._store.check(["exception_dump"])
            except Exception:
                return


def wait_until_busy(groups: int) -> None:
    """Return once so many groups have an operation under way."""
    with DEVICE.changed:
        DEVICE.changed.wait_for(lambda: len(DEVICE.busy) >= groups)


def install() -> None:
    """Have this process, and all that it forks, take the product's way for NCCL."""
    dist.ProcessGroupNCCL = StrictGroup  # type: ignore[misc, assignment]
    process_groups.BACKENDS["gloo"] = nccl.connect
