"""Ends what a run of the script has left running: loaders, savers, writers and child processes."""

from __future__ import annotations

import multiprocessing
import sys
import threading
import time
import traceback
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from subprocess import Popen
from typing import Any, Final

import psutil

from everstep.trainer.base.errors import CannotStay
from everstep.trainer.hooks.owners import Owners

THREAD_SECONDS: Final = 1.0
"""The time that the script's threads get to end by themselves."""


def end_processes(objects: Sequence[Any], programs: Collection[Popen[Any]]) -> None:
    """Close those of a run's `objects` that work in the background, and kill its processes."""
    from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter

    by_name = {"AsyncCallsQueue": _abort_saves, "SummaryWriter": _close_writer}
    kinds = {*map(type, objects)}
    ends = {kind: by_name[kind.__name__] for kind in kinds if kind.__name__ in by_name}
    ends |= {it: _stop_loader for it in kinds if issubclass(it, _MultiProcessingDataLoaderIter)}
    for each in objects:
        if end := ends.get(type(each)):
            end(each)
    for child in multiprocessing.active_children():
        _kill_with_descendants(child.pid)
        child.join()
    _drop_killed_compilers()
    for program in programs:
        if program.poll() is None:
            _kill_with_descendants(program.pid)
            program.wait()


def check_threads(
    earlier: Collection[threading.Thread], started: Collection[threading.Thread], owners: Owners
) -> None:
    """Raise CannotStay if a thread that the run has `started`, or that runs its code, goes on."""
    deadline = time.monotonic() + THREAD_SECONDS

    def belongs_to_run(thread: threading.Thread) -> bool:
        if thread in started:
            return thread.is_alive()
        return any(map(owners.belongs_to_run, _code_of(thread)))

    for thread in {*threading.enumerate()} - {*earlier}:
        while belongs_to_run(thread):
            if time.monotonic() > deadline:
                raise CannotStay(f"the script's thread {thread.name!r} is still running")
            time.sleep(0.01)


def _code_of(thread: threading.Thread) -> Iterator[Any]:
    if frame := sys._current_frames().get(thread.ident or 0):
        yield from (each.f_globals for each, _ in traceback.walk_stack(frame))


def _drop_killed_compilers() -> None:
    """Have Inductor start a new pool, unless it has the default one, which has survived."""
    inductor = sys.modules.get("torch._inductor.async_compile")
    pools = getattr(inductor, "_pool_set", ())
    shut_down = getattr(inductor, "shutdown_compile_workers", None)
    if shut_down and any(isinstance(pool, ProcessPoolExecutor) for pool in pools):
        shut_down()


def _stop_loader(loader: Any) -> None:
    loader._shutdown_workers()


def _close_writer(writer: Any) -> None:
    with suppress(OSError):
        writer.close()


def _abort_saves(queue: Any) -> None:
    """Drop the pending saves, which only all ranks of the old plan could have finalized."""
    try:
        queue.close(abort=True)
    except TypeError:
        if queue.get_num_unfinalized_calls() or getattr(queue, "persistent", False):
            raise CannotStay("this Megatron cannot abort an asynchronous save") from None


def _kill_with_descendants(pid: int | None) -> None:
    assert pid is not None
    with suppress(psutil.NoSuchProcess):
        for process in (parent := psutil.Process(pid)), *parent.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.kill()
