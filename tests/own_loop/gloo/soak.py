"""Measures a worker's file descriptors, threads and memory over 100 generations."""

from __future__ import annotations

import ctypes
import gc
import os
import pickle
import threading
import time
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from harness import Cluster, Rank
from story import Chapter, Line, Turn, story_of, story_rank

from everstep.ntp.layout.groups import Coordinate, GroupAxis
from everstep.trainer.config.run import RunConfig
from everstep.trainer.own_loop.worker.runtime import Worker

FAILURES = 50
"""Each causes two generations: one without the lost worker, and one after its return."""
WARM_UP_FAILURES = 5

MAX_NEW_OBJECTS = 40
"""Fewer than one for each failure."""
MAX_NEW_HEAP_BYTES = 256 << 10
MAX_NEW_GPU_BYTES = 16 << 10

DENSE = {"num_layers": 1, "hidden_size": 8, "num_attention_heads": 2, "ffn_hidden_size": 8}
EXPERTS = DENSE | {"num_moe_experts": 4, "moe_ffn_hidden_size": 4}


class Job(NamedTuple):
    """Settings of a job, and the kinds of process group that it must be seen to build."""

    parallel: dict[str, Any]
    model: dict[str, Any]
    train: dict[str, Any]
    groups: set[GroupAxis]


JOBS = {
    # One expert-parallel group is the whole job, so its experts have mirrors.
    "tensor, context and expert parallelism with mirrors": Job(
        {"tensor": 2, "replicas": 2, "expert": 4, "expert_atoms": 1, "context": 2},
        EXPERTS,
        {},
        {GroupAxis.WORLD, GroupAxis.TENSOR, GroupAxis.EP_GROUP, GroupAxis.HOME},
    ),
    # The other stage of the dropped replica is a donor, and so there is a reshard group.
    "pipeline parallelism with tied embeddings": Job(
        {"pipeline": 2, "replicas": 2},
        DENSE | {"num_layers": 2, "untie_embeddings_and_output_weights": False},
        {},
        {GroupAxis.PIPELINE, GroupAxis.STAGE, GroupAxis.RESHARD},
    ),
    "expert data parallelism and the distributed optimizer": Job(
        {"replicas": 4, "expert": 2, "expert_atoms": 1},
        EXPERTS,
        {"shard_optimizer": True},
        {GroupAxis.EP_GROUP, GroupAxis.EXPERT_HOME, GroupAxis.INSTANCE},
    ),
}


class Usage(NamedTuple):
    """`objects` counts by type what Python's collector tracks. `heap_bytes` are in use by malloc,
    tensors included; they show smaller leaks than the resident set size does. `gpu_bytes` are
    those of tensors on the GPU, if there is one."""

    descriptors: int
    threads: int
    objects: dict[str, int]
    heap_bytes: int
    resident_bytes: int
    gpu_bytes: int


class _Mallinfo(ctypes.Structure):
    """glibc's `struct mallinfo2`, with names for the fields that are used."""

    _fields_ = (
        ("_first", ctypes.c_size_t * 4),
        ("mapped", ctypes.c_size_t),
        ("_middle", ctypes.c_size_t * 2),
        ("allocated", ctypes.c_size_t),
        ("_last", ctypes.c_size_t * 2),
    )


_mallinfo = ctypes.CFUNCTYPE(_Mallinfo)(("mallinfo2", ctypes.CDLL(None)))


def descriptors_and_threads(pid: int) -> list[int]:
    return [len(list(Path(f"/proc/{pid}/{each}").iterdir())) for each in ("fd", "task")]


def usage() -> Usage:
    """Descriptors and threads are counted first: they must not depend on a garbage collection."""
    descriptors, threads = descriptors_and_threads(os.getpid())
    gc.collect()
    heap = _mallinfo()
    # A Counter would ask whether its argument is a Mapping, which fills a cache in each subclass.
    objects: dict[str, int] = {}
    for name in (type(each).__name__ for each in gc.get_objects()):
        objects[name] = objects.get(name, 0) + 1
    resident = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    on_gpu = torch.cuda.memory_allocated() if torch.cuda.is_initialized() else 0
    return Usage(descriptors, threads, objects, heap.allocated + heap.mapped, resident, on_gpu)


def end_timers() -> None:
    """Each failure leaves one for some seconds, so their number only says how fast the job is."""
    for each in threading.enumerate():
        if isinstance(each, threading.Timer):
            each.cancel()
            each.join()


def check_flat(early: Usage, late: Usage, slack: int = 0) -> None:
    """Assert that nothing grew. `slack` allows for descriptors and threads that come and go.

    `pytest -s` shows the figures.
    """
    for name, each in (("early", early), ("late", late)):
        print(name, each._replace(objects=sum(each.objects.values())))
    assert late.descriptors <= early.descriptors + slack
    assert late.threads <= early.threads + slack
    grown = Counter(late.objects) - Counter(early.objects)
    assert max(grown.values(), default=0) <= MAX_NEW_OBJECTS, grown.most_common(10)
    if early.gpu_bytes:
        # The heap grows here, as the emulator keeps a vector clock for every stream it ever had.
        assert late.gpu_bytes <= early.gpu_bytes + MAX_NEW_GPU_BYTES
    else:
        assert late.heap_bytes <= early.heap_bytes + MAX_NEW_HEAP_BYTES


def soak(cluster: Cluster, job: Job, slack: int = 0) -> None:
    """Run a job that loses a worker in the middle of every second step, and check all its ranks."""
    train = {"steps": 2 * FAILURES + 1, "global_batch_size": 4, "micro_batch_size": 4}
    train |= {"seq_length": 8, "weights_digest_every": 0} | job.train
    data = {"kind": "text", "path": __file__}
    config = RunConfig.model_validate(
        {"model": job.model, "parallel": job.parallel, "data": data, "train": train}
    )
    results = cluster.run(_soak_rank, config.parallel.devices, config)
    assert job.groups <= {axis for _, axes in results for axis in axes}
    for (early, late), _ in results:
        check_flat(early, late, slack)


def _soak_rank(rank: Rank, config: RunConfig) -> tuple[list[Usage], set[GroupAxis]]:
    """Returns the usage after 10 and after 100 changes of generation, and the groups it was in."""
    turns = [Turn(0, ())]
    for step in range(1, config.train.steps, 2):
        turns += [Turn(step, (Coordinate(1, 0, 0),), inside=True), Turn(step + 1, ())]
    chapters = _Decoded(story_of(config, turns, new_processes=False))
    measured: list[Usage] = []
    axes: set[GroupAxis] = set()
    hold_gradients, start = Worker.hold_gradients, Line.start

    def hold_and_measure(worker: Worker) -> None:
        # All peers wait for this rank's vote, so none has closed a connection yet.
        hold_gradients(worker)
        axes.update(axis for axis, _ in worker.groups._live)
        if worker.machine.session.step in (2 * WARM_UP_FAILURES, 2 * FAILURES):
            # A story sends no heartbeats, which would have emptied this log.
            worker._heartbeats.log.heartbeat(time.monotonic())
            end_timers()
            measured.append(usage())

    def start_without_records(line: Line, on_message: Any) -> None:
        line.done = deque(maxlen=0)
        start(line, on_message)

    Worker.hold_gradients, Line.start = hold_and_measure, start_without_records
    if rank.device.type == "cuda":
        # The story's plans keep the gradients of healthy replicas. Over NCCL, a rank that hears of
        # the failure only after backward has already reduced them.
        Line.hears_late = lambda *_: False
    # A worker may not collect cycles for hours, so nothing scarce may wait for that.
    gc.disable()
    story_rank(rank, config, chapters, None)
    return measured, axes


class _Decoded:
    """Decodes each chapter when it is needed, as a worker does with plans. Plans cache what is
    computed from them, so a list of them would grow."""

    def __init__(self, chapters: Sequence[Chapter]) -> None:
        self._encoded = [pickle.dumps(each) for each in chapters]

    def __iter__(self) -> Iterator[Chapter]:
        return map(pickle.loads, self._encoded)
