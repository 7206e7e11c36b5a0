"""Turns the death of the process of --use-persistent-ckpt-worker into failed saves.

Megatron and nvidia-resiliency-ext would wait for that *saver* forever. Here, each save that it owed
gets an error as its result, which `save_errors` handles, and the next save starts a new saver.
"""

from __future__ import annotations

import multiprocessing
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.managers import BaseProxy
from multiprocessing.queues import JoinableQueue
from typing import Any, Final
from unittest.mock import patch
from weakref import WeakKeyDictionary

from everstep.elastic.run_files.output import say
from everstep.health.classify import describe_exit
from everstep.trainer.megatron_loop.adapter.wrapping import Call

POLL_SECONDS: Final = 0.005
QUEUES: Final = ("queue", "preload_q", "comp_q")
"""A caller's queues for requests, for copies from the GPU, and for the ends of requests."""
SHARED: Final = "_persistent_"
"""The prefix under which later versions of Megatron keep these, and the saver, in the class."""


@dataclass
class _Request:
    results: Any
    """The queue from which the save's finalization takes one result, or None."""
    is_lost: bool = False


class Savers:
    """The hooks into each `PersistentAsyncCaller`, which is a rank's end of its saver."""

    def __init__(self) -> None:
        self._pending: WeakKeyDictionary[Any, deque[_Request]] = WeakKeyDictionary()

    def save(self, call: Call) -> Any:
        """Notice a death before the save is planned, which relies on what the saver has cached."""
        for caller in [*self._pending]:
            self._drop_if_dead(caller)
        return call()

    def schedule(self, call: Call) -> None:
        caller = call.arguments["self"]
        self._drop_if_dead(caller)
        given = call.arguments["async_req"].async_fn_args
        results = next((each for each in given if isinstance(each, BaseProxy)), None)
        pending = self._pending.setdefault(caller, deque())
        if results is not None and caller.process is None and not any(self._pending.values()):
            # A dead saver's last result may have arrived late.
            _empty(results)
        with _joining_while_alive(caller):
            call()
        pending.append(_Request(results))

    def is_done(self, call: Call) -> Any:
        caller = call.arguments["self"]
        pending = self._pending.get(caller)
        if not pending:
            return call()
        if call.arguments.get("blocking") and not pending[0].is_lost:
            while caller.cur_item is None and _is_alive(caller) and _queues(caller)[-1].empty():
                caller.process.join(POLL_SECONDS)
        self._drop_if_dead(caller)
        if pending[0].is_lost:
            # With any number here, the caller takes the request as ended, and asks no new saver.
            caller.cur_item = -1
        if is_done := call():
            pending.popleft()
        return is_done

    def close(self, call: Call) -> None:
        with _joining_while_alive(call.arguments["self"]):
            call()

    def _drop_if_dead(self, caller: Any) -> None:
        if caller.process is None or _is_alive(caller):
            return
        reason = f"the asynchronous saver died: {describe_exit(caller.process.exitcode)}"
        say(f"WARNING: The next save may be slow, because {reason}.", err=True)
        _forget_saver(caller)
        pending = self._pending.get(caller, ())
        # Results are matched by their order, and nobody knows which of them the saver has sent.
        for request in pending:
            request.is_lost = True
            if request.results is None:
                raise ChildProcessError(f"A write in the background is lost, because {reason}.")
            _empty(request.results)
        for request in pending:
            request.results.put(ChildProcessError(reason))


def _empty(results: Any) -> None:
    while not results.empty():
        results.get()


def _is_alive(caller: Any) -> bool:
    return caller.process is not None and bool(caller.process.is_alive())


def _queues(caller: Any) -> list[Any]:
    return [getattr(caller, name, None) or getattr(caller, SHARED + name) for name in QUEUES]


def _forget_saver(caller: Any) -> None:
    """Have the next request start a saver, with new queues: the dead one may hold their locks."""
    for queue in _queues(caller):
        # Python's exit would wait until somebody has read what is left in it.
        queue.cancel_join_thread()
    caller.process = None
    for clear_cache in getattr(caller, "_worker_restart_callbacks", ()):
        clear_cache()
    if hasattr(caller, f"{SHARED}process"):
        setattr(type(caller), f"{SHARED}process", None)
        return
    context = multiprocessing.get_context("spawn")
    caller.queue = context.JoinableQueue()
    caller.preload_q = context.JoinableQueue()
    caller.comp_q = context.Queue()


@contextmanager
def _joining_while_alive(caller: Any) -> Iterator[None]:
    """Make `join` of the caller's queues, which may not exist yet, return if its saver dies."""
    plain = JoinableQueue.join

    def join(queue: Any) -> None:
        if queue not in _queues(caller):
            plain(queue)
            return
        # Python's own wait has no timeout, and needs a lock that the saver may die with.
        while queue._unfinished_tasks.get_value() and _is_alive(caller):
            caller.process.join(POLL_SECONDS)

    with patch.object(JoinableQueue, "join", join):
        yield
