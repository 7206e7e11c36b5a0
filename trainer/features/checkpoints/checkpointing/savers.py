"""Turns the death or the hang of a *saver*, which writes asynchronous saves, into failed saves.

Megatron and nvidia-resiliency-ext would wait for it forever. Here, each save that it owed gets an
error as its result, which `save_errors` handles, and the next save starts a new saver. A rank has
one for good with --use-persistent-ckpt-worker, and otherwise forks one for each save.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.managers import BaseProxy
from multiprocessing.queues import JoinableQueue
from typing import Any, Final
from unittest.mock import patch
from weakref import WeakKeyDictionary

from everstep.elastic.linux.processes import family_of, has_ended
from everstep.elastic.run_files.output import say
from everstep.health.classify import describe_exit
from everstep.trainer.features.checkpoints.checkpointing.saver_watch import (
    Patience,
    SaverWatch,
    signs_of,
)
from everstep.trainer.hooks.wrapping import Call

POLL_SECONDS: Final = 0.005
KILL_SECONDS: Final = 10.0
"""The time that a killed saver gets to end, before it is left behind."""
QUEUES: Final = ("queue", "preload_q", "comp_q")
"""A caller's queues for requests, for copies from the GPU, and for the ends of requests."""
SHARED: Final = "_persistent_"
"""The prefix under which later versions of Megatron keep these, and the saver, in the class."""


@dataclass
class _Request:
    results: Any
    """The queue from which the save's finalization takes one result, or None."""
    is_lost: bool = False


@dataclass
class _Saver:
    pending: deque[_Request] = field(default_factory=deque)
    watch: SaverWatch = field(default_factory=lambda: SaverWatch(time.monotonic()))
    why_killed: str = ""


class Savers:
    """The hooks into each `AsyncCaller`, which is a rank's end of a saver."""

    def __init__(self, patience: Callable[[], Patience]) -> None:
        self._patience = patience
        self._savers: WeakKeyDictionary[Any, _Saver] = WeakKeyDictionary()

    def save(self, call: Call) -> Any:
        """Notice a death before the save is planned, which relies on what the saver has cached."""
        for caller in [*filter(_is_persistent, self._savers)]:
            self._drop_if_dead(caller)
        return call()

    def schedule(self, call: Call) -> None:
        caller = call.arguments["self"]
        self._drop_if_dead(caller)
        given = call.arguments["async_req"].async_fn_args
        results = next((each for each in given if isinstance(each, BaseProxy)), None)
        is_idle = not any(saver.pending for saver in self._savers.values())
        if results is not None and caller.process is None and is_idle:
            # A dead saver's last result may have arrived late.
            _empty(results)
        with self._joining(caller, lambda queue: bool(queue._unfinished_tasks.get_value())):
            call()
        self._saver(caller).pending.append(_Request(results))

    def is_done(self, call: Call) -> Any:
        caller = call.arguments["self"]
        pending = self._saver(caller).pending
        if not pending:
            return call()
        blocks = bool(call.arguments.get("blocking"))
        while not pending[0].is_lost and _owes(caller) and self._works(caller, is_awaited=blocks):
            if not blocks:
                break
            caller.process.join(POLL_SECONDS)
        self._drop_if_dead(caller)
        if pending[0].is_lost and _is_persistent(caller):
            # With any number here, the caller takes the request as ended, and asks no new saver.
            caller.cur_item = -1
        if is_done := call():
            pending.popleft()
        return is_done

    def close(self, call: Call) -> None:
        # The saver may also hang in its exit, after it has emptied the queue.
        with self._joining(call.arguments["self"], lambda _: True):
            call()

    def _saver(self, caller: Any) -> _Saver:
        if caller not in self._savers:
            self._savers[caller] = _Saver()
        return self._savers[caller]

    def _works(self, caller: Any, *, is_awaited: bool) -> bool:
        """Return whether a saver that has work to do still lives. One that hangs is killed."""
        saver = self._saver(caller)
        process = caller.process
        if process is None or saver.why_killed or not process.is_alive():
            return False
        look = partial(signs_of, process.pid)
        why = saver.watch.why_hung(look, self._patience(), time.monotonic(), is_awaited=is_awaited)
        if why:
            saver.why_killed = f"the asynchronous saver hung: process {process.pid} {why}"
            say(f"WARNING: A saver is killed, because {saver.why_killed}.", err=True)
            _kill(process)
        return not why

    def _drop_if_dead(self, caller: Any) -> None:
        process = caller.process
        reason = self._saver(caller).why_killed
        if process is None or (process.is_alive() and not reason):
            return
        if not (reason or process.exitcode or _is_persistent(caller)):
            return
        if not reason:
            reason = f"the asynchronous saver died: {describe_exit(process.exitcode)}"
            say(f"WARNING: The next save may be slow, because {reason}.", err=True)
        if _is_persistent(caller):
            lost = [caller]
            _forget_saver(caller)
        else:
            # The savers of later saves send their results through the same queue.
            lost = [it for it in self._savers if not _is_persistent(it)]
            for each in filter(lambda it: it.process is not None, lost):
                _kill(each.process)
                each.process = None
        pending = [request for each in lost for request in self._savers[each].pending]
        self._savers[caller].why_killed = ""
        # Results are matched by their order, and nobody knows which of them the saver has sent.
        for request in pending:
            request.is_lost = True
            if request.results is None:
                raise ChildProcessError(f"A write in the background is lost, because {reason}.")
            _empty(request.results)
        for request in pending:
            request.results.put(ChildProcessError(reason))

    @contextmanager
    def _joining(self, caller: Any, waits_for: Callable[[Any], bool]) -> Iterator[None]:
        """Make `join` of the caller's queues, which may not exist yet, end with its saver."""
        plain = JoinableQueue.join

        def join(queue: Any) -> None:
            if not (_is_persistent(caller) and queue in _queues(caller)):
                plain(queue)
                return
            # Python's own wait has no timeout, and needs a lock that the saver may die with.
            while waits_for(queue) and self._works(caller, is_awaited=True):
                caller.process.join(POLL_SECONDS)

        with patch.object(JoinableQueue, "join", join):
            yield


def _empty(results: Any) -> None:
    while not results.empty():
        results.get()


def _is_persistent(caller: Any) -> bool:
    return hasattr(caller, "cur_item")


def _owes(caller: Any) -> bool:
    """Return whether a saver that lives has yet to finish its oldest request."""
    if caller.process is None or not _is_persistent(caller):
        return True
    return caller.cur_item is None and bool(_queues(caller)[-1].empty())


def _kill(process: Any) -> None:
    """End a saver with its writers, which must not touch a later save's files."""
    family = dict(family_of(process.pid)) if process.is_alive() else {}
    for pid in family:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    deadline = time.monotonic() + KILL_SECONDS
    process.join(KILL_SECONDS)
    # The writers are not this process's children, so it cannot join them.
    threads = [thread for threads in family.values() for thread in threads]
    while not all(map(has_ended, threads)) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)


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
