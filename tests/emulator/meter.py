"""Counts what one training step asks of a GPU and of its network, by the code that asks for it.

- A *launch* is one of torch's operators that computes, or one call of a `torch._foreach_*`
  function. Views, allocations, collectives and copies between host and GPU are none.
- Its *memory traffic* is the bytes that it reads plus those that it writes.
- The *bytes sent* by a collective are those of a ring. They are *overlapped* if a matmul is
  launched later on a stream that does not wait for the collective, in this step or the next.
- A *host sync* is a wait of the host for a stream, an event, a value or a blocking copy.

Launches, traffic and bytes sent leave out the forward and backward passes, but not the gradient
reduction and the parameter gather that their hooks start. Host syncs count everywhere.
"""

import ctypes
import gc
import sys
import threading
from collections import Counter, defaultdict
from ctypes import c_bool, c_char_p, c_int64
from dataclasses import dataclass, field

import torch

from everstep.trainer.emulator.library import library
from everstep.trainer.emulator.nccl.communicator import Communicator

MATMULS = ("mm", "addmm", "bmm", "addbmm", "baddbmm", "_grouped_mm")
OVERWRITING = ("copy_", "zero_", "fill_")
PASSES = ("pipeline_parallel/schedules.py", "ntp/uneven/model/pipeline.py", "nn/modules/module.py")
NOT_PASSES = (
    "param_and_grad_buffer.py",
    "finalize_model_grads.py",
    "ntp/uneven/sync/",
    "partial_sums.py",
)
"""Of the files in these two lists, the innermost one on the stack decides."""
PROJECTS = ("everstep/", "megatron/")
WRAPPERS = ("ntp/uneven/comm/stable_group.py", "ntp/uneven/comm/nccl.py", "tests/megatron/")

Observer = ctypes.CFUNCTYPE(None, c_char_p, c_int64, c_int64, c_bool, c_int64)


@dataclass
class Operation:
    """A kernel, a copy or a collective. `call` is the same for the parts of one launch."""

    name: str
    site: str
    is_in_passes: bool
    call: object
    reads: list = field(default_factory=list)
    writes: list = field(default_factory=list)

    @property
    def is_launch(self):
        is_host_copy = self.name == "copy_" and not (self.reads and self.writes)
        return bool(self.writes) and not is_host_copy and not self.name.startswith("NCCL")

    @property
    def traffic(self):
        read, written = sum(self.reads), sum(self.writes)
        if self.name == "index_select":
            return 2 * written
        if self.name == "index_add_":
            return 3 * self.reads[-1]
        if self.name.startswith("_fused_adam"):
            # Its schema lets it write the gradients too, which it does only to unscale them.
            return read + written * 7 // 4
        is_in_place = self.name.endswith("_") and self.name not in OVERWRITING
        return read + written * (2 if is_in_place else 1)


@dataclass
class Message:
    stream: int
    tick: int
    site: str
    size: float
    is_overlapped: bool = False


class Meter:
    """Make it at the start of the step to count. Call `end_step` at that step's end, and `result`
    at the end of the next one."""

    def __init__(self):
        gc.collect()
        self._state = torch.cuda.memory_allocated()
        self._operations, self._messages, self._undecided = {}, [], []
        self._syncs, self._conversions = Counter(), Counter()
        self._local, self._is_counting = threading.local(), True
        self._replaced = []
        self._wrap(Communicator, "launch", self._send)
        self._wrap(torch.linalg, "vector_norm", self._norm)
        # A CPU build of torch loops over the tensors, where a CUDA build launches one kernel.
        for name in [name for name in dir(torch) if name.startswith("_foreach_")]:
            self._wrap(torch, name, self._as_one_launch)
        self._observer = Observer(self._observe)
        library.observe(self._observer)

    def end_step(self):
        self._is_counting = False

    def result(self):
        """For each figure, the amount of each call site."""
        library.observe(None)
        for owner, name, plain in self._replaced:
            setattr(owner, name, plain)
        counts = defaultdict(Counter, syncs=self._syncs, traffic=self._conversions)
        counts["state"]["allocated between two steps"] = self._state
        calls = {}
        for each in self._operations.values():
            if each.is_launch and not each.is_in_passes:
                calls[each.call] = f"{each.site} {each.name}"
                counts["traffic"][calls[each.call]] += each.traffic
        counts["launches"].update(calls.values())
        for each in self._messages:
            counts["sent"][each.site] += each.size
            counts["exposed"][each.site] += 0 if each.is_overlapped else each.size
        return dict(counts)

    def _wrap(self, owner, name, wrapper):
        plain = getattr(owner, name)
        self._replaced.append((owner, name, plain))
        setattr(owner, name, lambda *args, **kwargs: wrapper(plain, *args, **kwargs))

    def _observe(self, name, stream, tick, writes, size):
        name = name.decode()
        if name in MATMULS or "attention" in name:
            self._note_matmul(stream)
        if not self._is_counting:
            return
        if name == "synchronize":
            self._syncs[self._site()[0]] += 1
            return
        self._local.newest = launch = stream, tick
        if launch not in self._operations:
            call = getattr(self._local, "call", None) or launch
            self._operations[launch] = Operation(name, *self._site(), call)
        operation = self._operations[launch]
        (operation.writes if writes else operation.reads).append(size)

    def _note_matmul(self, stream):
        while self._undecided:
            message = self._undecided.pop()
            message.is_overlapped = not library.waits_for(stream, message.stream, message.tick)

    def _send(self, launch, communicator, operations, **kwargs):
        stream = launch(communicator, operations, **kwargs)
        site, is_in_passes = self._site()
        if self._is_counting and not is_in_passes:
            size = sum(_bytes_sent(each, communicator.rank) for each in operations)
            message = Message(*self._local.newest, f"{site} {operations[0].name}", size)
            self._messages.append(message)
            self._undecided.append(message)
        return stream

    def _norm(self, norm, tensor, *args, **kwargs):
        """A norm in a wider type first converts its input, which the emulator does not see."""
        result = norm(tensor, *args, **kwargs)
        site, is_in_passes = self._site()
        is_converted = tensor.is_cuda and result.itemsize > tensor.itemsize
        if self._is_counting and is_converted and not is_in_passes:
            self._conversions[f"{site} conversion"] += 2 * tensor.numel() * result.itemsize
        return result

    def _as_one_launch(self, function, *args, **kwargs):
        self._local.call = object()
        try:
            return function(*args, **kwargs)
        finally:
            self._local.call = None

    def _site(self):
        """The innermost line of everstep or Megatron, and whether it is part of the passes."""
        site, is_in_passes, frame = None, None, sys._getframe()
        while frame and (site is None or is_in_passes is None):
            file = frame.f_code.co_filename
            if site is None and _is_among(file, PROJECTS) and not _is_among(file, WRAPPERS):
                site = f"{file.rpartition('/')[2]}:{frame.f_lineno} {frame.f_code.co_name}"
            if is_in_passes is None and _is_among(file, PASSES + NOT_PASSES):
                is_in_passes = _is_among(file, PASSES)
            frame = frame.f_back
        if is_in_passes is None:
            # Python did not start autograd's thread.
            is_in_passes = isinstance(threading.current_thread(), threading._DummyThread)
        return site or "elsewhere", is_in_passes


def _is_among(file, parts):
    return any(part in file for part in parts)


def _bytes_sent(operation, rank):
    """The emulator's all-reduce sends the whole tensor to each rank, and a ring two parts of it."""
    direct = sum(len(each.data) for each in operation.sends if each.peer != rank)
    return direct * 2 / len(operation.sends) if operation.name == "all_reduce" else direct
