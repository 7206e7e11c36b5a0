"""Runs user code in forked child processes, so that this process stays unchanged.

The standard output of the children is discarded.
"""

from __future__ import annotations

import os
import pickle
import signal
from collections.abc import Callable
from multiprocessing.connection import Pipe
from select import select
from typing import Any, TypeVar

from everstep.elastic.linux.system_calls import end_with
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.model.in_subprocess import refusal_for
from everstep.trainer.script.tracebacks import users_traceback

Result = TypeVar("Result")


def in_forked_children(count: int, function: Callable[[int], Result]) -> list[Result]:
    """Call ``function(rank)`` in `count` forked child processes, and return their results.

    Raises InputRefused for the first child that fails, and kills the others.
    """
    parent = os.getpid()
    copies = {}
    try:
        for rank in range(count):
            ours, theirs = Pipe()
            if (pid := os.fork()) == 0:
                try:
                    end_with(parent)
                    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
                    # `send` would pass tensors as shared memory, which ends with this process.
                    theirs.send_bytes(pickle.dumps(_outcome(function, rank)))
                    # Stay alive, because the other children may still read from its sockets.
                    theirs.poll(None)
                finally:
                    os._exit(1)
            theirs.close()
            copies[ours] = pid
        results: dict[Any, Result] = {}
        while waiting := [pipe for pipe in copies if pipe not in results]:
            ready: Any = select(waiting, [], [])[0][0]
            results[ready] = ready.recv()
            if isinstance(error := results[ready], InputRefused):
                raise error
        return [results[pipe] for pipe in copies]
    except EOFError:
        code = os.waitstatus_to_exitcode(os.waitpid(copies.pop(ready), 0)[1])
        how = f"code {code}" if code >= 0 else signal.Signals(-code).name
        raise InputRefused(f"The subprocess that read the script ended with {how}.") from None
    finally:
        for connection, pid in copies.items():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            connection.close()


def _outcome(function: Callable[[int], Result], rank: int) -> Result | InputRefused:
    try:
        return function(rank)
    except Exception as error:
        if isinstance(error, InputRefused):
            return error
        return refusal_for(error, f"Reading the script raised:\n{users_traceback(error)}")
