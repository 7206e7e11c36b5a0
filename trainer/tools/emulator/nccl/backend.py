"""`torch.distributed.ProcessGroupNCCL` for emulated GPUs. What NCCL forbids fails here too.

Its rules are those of torch 2.13 (torch/csrc/distributed/c10d/ProcessGroupNCCL.cpp):

- A group connects through the store, with all members, in its first operation. The first use of
  each algorithm, and the first message between two ranks, connect again. The host waits meanwhile.
- A message outside of a batch has a communicator of its own, which connects through the store.
- A blocking group cannot be aborted while it first connects. A nonblocking one can, and has the
  timeout TORCH_NCCL_NONBLOCKING_TIMEOUT.
- Operations are kernels, which run one after the other. Messages match in order, and not by tag.
- `wait` returns at once, and makes the current stream wait. An operation that is not asynchronous
  runs on the current stream, and returns None.
- An operation whose peer is lost never ends. `abort` ends it without an error and without a result,
  and later calls raise. `abort` then waits for the kernels of all other groups, and raises after
  the group's timeout.
- With NCCL_P2P_DISABLE=1, as over a network, `get_error` reports the loss of a peer.
- Once an operation has outlasted the group's timeout, `get_error` reports that for good.
- A batch that a thread began and never ended swallows that thread's later operations.
- `_start_coalescing` takes no device, and `shrink` clones the store.
- The watchdog ends the process after an abort (TORCH_NCCL_ASYNC_ERROR_HANDLING), and a monitor
  thread uses the group's connection to the store (TORCH_NCCL_DUMP_ON_TIMEOUT).
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.cuda import Stream

from everstep.trainer.tools.emulator.nccl.communicator import Communicator, Work, wait_until_idle
from everstep.trainer.tools.emulator.nccl.operations import Operation, Operations

WATCHDOG_EXIT = 134
DEFAULT_TIMEOUT = timedelta(minutes=10)
_T = TypeVar("_T")


class _OpenBatches(threading.local):
    """How many batches this thread has begun and not ended, in whatever group."""

    depth = 0


_OPEN = _OpenBatches()
_UIDS = count()
_STATUSES: dict[int, dict[str, str]] = {}


def dump_trace_json(includeCollectives: bool = True, onlyActive: bool = False) -> str:  # noqa: N803
    """The flight recorder, which has only each group's counts of collectives."""
    return json.dumps({"pg_status": _STATUSES})


class ProcessGroupNCCL:
    """It has the methods and the signatures of the original."""

    supports_coalescing = False  # c10d.py makes the batches in torch's place.
    supports_splitting = False

    class Options:
        def __init__(self, is_high_priority_stream: bool = False) -> None:
            self.is_high_priority_stream = is_high_priority_stream
            self.config = SimpleNamespace(blocking=1)
            self._timeout = DEFAULT_TIMEOUT

    def __init__(self, store: dist.Store, rank: int, size: int, options: Options) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self.options = options
        self._make = Operations(rank, size)
        self._communicators: dict[tuple[int, ...] | None, Communicator] = {}
        self._batch: list[Operation] | None = None
        self._collectives = 0
        self.uid = next(_UIDS)
        self._is_aborted = self._has_timed_out = False
        self._deadlines: list[float] = []
        self._has_watchdog = os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") != "0"
        if os.environ.get("TORCH_NCCL_DUMP_ON_TIMEOUT") != "0":
            threading.Thread(target=self._ask_for_dumps).start()

    def rank(self) -> int:
        return self._rank

    def size(self) -> int:
        return self._size

    def name(self) -> str:
        return "nccl"

    def _get_sequence_number_for_group(self) -> int:
        """How many collectives were enqueued. A batch of them is one, and messages are none."""
        return self._collectives

    def get_error(self) -> SimpleNamespace:
        if self._has_timed_out or any(each < time.monotonic() for each in self._deadlines.copy()):
            return SimpleNamespace(name="TIMEOUT")
        has_failed = any(each.has_failed for each in list(self._communicators.values()))
        return SimpleNamespace(name="COMM_ERROR" if has_failed else "SUCCESS")

    def _set_default_timeout(self, timeout: timedelta) -> None:
        self.options._timeout = timeout

    def allreduce(self, tensors: list[Tensor], opts: Any = None) -> Work | None:
        return self.allreduce_coalesced(tensors, opts or dist.AllreduceOptions())

    def allreduce_coalesced(self, tensors: list[Tensor], opts: Any) -> Work | None:
        return self._launch([self._make.all_reduce(each, opts.reduceOp) for each in tensors], opts)

    def reduce(self, tensors: list[Tensor], opts: Any) -> Work | None:
        return self._launch([self._make.reduce(_only(tensors), opts.reduceOp, opts.rootRank)], opts)

    def broadcast(self, tensors: list[Tensor], opts: Any) -> Work | None:
        return self._launch([self._make.broadcast(_only(tensors), opts.rootRank)], opts)

    def allgather(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None
    ) -> Work | None:
        return self._launch([self._make.all_gather(_only(outputs), _only(inputs))], opts)

    def _allgather_base(self, output: Tensor, given: Tensor, opts: Any = None) -> Work | None:
        return self.allgather_into_tensor_coalesced([output], [given], opts)

    def allgather_into_tensor_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> Work | None:
        pairs = zip(outputs, inputs, strict=True)
        return self._launch([self._make.all_gather([to], given) for to, given in pairs], opts)

    def reduce_scatter(
        self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any
    ) -> Work | None:
        return self._launch(
            [self._make.reduce_scatter(_only(outputs), _only(inputs), opts.reduceOp)], opts
        )

    def _reduce_scatter_base(self, output: Tensor, given: Tensor, opts: Any) -> Work | None:
        return self.reduce_scatter_tensor_coalesced([output], [given], opts)

    def reduce_scatter_tensor_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any
    ) -> Work | None:
        pairs = zip(outputs, inputs, strict=True)
        op = opts.reduceOp
        return self._launch([self._make.reduce_scatter(to, [each], op) for to, each in pairs], opts)

    def alltoall(
        self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None
    ) -> Work | None:
        return self._launch([self._make.all_to_all(outputs, inputs)], opts)

    def alltoall_base(
        self,
        output: Tensor,
        given: Tensor,
        output_rows: Sequence[int],
        given_rows: Sequence[int],
        opts: Any = None,
    ) -> Work | None:
        rows = [list(map(int, each)) for each in (output_rows, given_rows)]
        return self._launch([self._make.all_to_all([output], [given], *rows)], opts)

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> Work | None:
        gathered = outputs[0] if outputs else []
        return self._launch([self._make.gather(gathered, _only(inputs), opts.rootRank)], opts)

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> Work | None:
        scattered = inputs[0] if inputs else []
        return self._launch([self._make.scatter(_only(outputs), scattered, opts.rootRank)], opts)

    def barrier(self, opts: Any = None) -> Work:
        operation = self._make.all_reduce(torch.zeros(1, device="cuda"), dist.ReduceOp.SUM)
        self._collectives += 1
        return Work(self._launch_recorded([operation]), blocks_host=True)

    def send(self, tensors: list[Tensor], dstRank: int, tag: int) -> Work | None:  # noqa: N803
        return self._message(self._make.send, tensors, dstRank)

    def recv(self, tensors: list[Tensor], srcRank: int, tag: int) -> Work | None:  # noqa: N803
        return self._message(self._make.recv, tensors, srcRank)

    def _start_coalescing(self) -> None:
        _OPEN.depth += 1
        self._batch = []

    def _end_coalescing(self) -> Work | None:
        _OPEN.depth -= 1
        batch = self._batch
        self._batch = None
        return self._launch(batch or [], None)

    def shrink(self, ranks_to_exclude: Sequence[int]) -> ProcessGroupNCCL:
        ranks = [rank for rank in range(self._size) if rank not in ranks_to_exclude]
        store = dist.PrefixStore("shrunk", self._store.clone())  # type: ignore[attr-defined]
        return ProcessGroupNCCL(store, ranks.index(self._rank), len(ranks), self.options)

    def abort(self) -> None:
        if self._has_watchdog:
            os._exit(WATCHDOG_EXIT)
        self._is_aborted = True
        communicators = list(self._communicators.values())
        for each in communicators:
            each.interrupt()
        for each in communicators:
            each.close()
        if not wait_until_idle(self.options._timeout.total_seconds()):
            raise dist.DistBackendError("NCCL: the abort timed out")

    def shutdown(self) -> None:
        self._is_aborted = True
        for each in self._communicators.values():
            each.close()
        for each in self._communicators.values():
            each.join()

    def _launch(self, operations: list[Operation], opts: Any) -> Work | None:
        if self._batch is not None:
            self._batch += operations
            return None
        if _OPEN.depth or not operations:
            return Work(torch.cuda.current_stream())
        self._collectives += any(each.name not in ("send", "recv") for each in operations)
        # Before torch 2.8, every collective ran on the stream of its communicator.
        asynchronous = getattr(opts, "asyncOp", True) or torch.__version__.startswith("2.7.")
        stream = self._launch_recorded(operations, asynchronous=asynchronous)
        outputs = [tensor for each in operations for tensor in each.writes]
        return Work(stream, outputs=outputs) if asynchronous else None

    def _launch_recorded(self, operations: list[Operation], **kwargs: bool) -> Stream:
        status = _STATUSES.setdefault(self.uid, {"last_completed_collective": "-1"})
        number = status["last_enqueued_collective"] = str(self._collectives)
        on_end = partial(status.update, last_completed_collective=number)
        return self._launch_timed(self._communicator(), operations, on_end, **kwargs)

    def _launch_timed(
        self,
        communicator: Communicator,
        operations: list[Operation],
        on_end: Callable[[], None] = lambda: None,
        **kwargs: bool,
    ) -> Stream:
        deadline = time.monotonic() + self.options._timeout.total_seconds()

        def end() -> None:
            self._has_timed_out |= deadline < time.monotonic()
            self._deadlines.remove(deadline)
            on_end()

        begin = partial(self._deadlines.append, deadline)
        return communicator.launch(operations, on_launch=begin, on_end=end, **kwargs)

    def _message(
        self, make: Callable[[Tensor, int], Operation], tensors: list[Tensor], peer: int
    ) -> Work | None:
        if _OPEN.depth:
            return self._launch([make(_only(tensors), peer)], None)
        pair = tuple(sorted({self._rank, peer}))
        return Work(
            self._launch_timed(self._communicator(pair), [make(_only(tensors), pair.index(peer))])
        )

    def _communicator(self, ranks: tuple[int, ...] | None = None) -> Communicator:
        """That of the whole group, or that of these ranks for messages outside of a batch."""
        if ranks not in self._communicators:
            members = ranks or range(self._size)
            store = dist.PrefixStore(str(ranks), self._store)
            rank = members.index(self._rank)
            blocking = self.options.config.blocking
            self._communicators[ranks] = Communicator(store, rank, len(members), blocking=blocking)
        # It is asked afterwards, as another thread may abort the group at any moment.
        if self._is_aborted:
            raise dist.DistBackendError("NCCL communicator was aborted")
        return self._communicators[ranks]

    def _ask_for_dumps(self) -> None:
        """The original asks every second. Once shows that a second thread uses the store."""
        with suppress(RuntimeError):
            self._store.check(["exception_dump"])


def _only(per_gpu: Sequence[_T]) -> _T:
    """torch passes a list with an item for each GPU of the process, which must have one."""
    (item,) = per_gpu
    return item
