"""Does what Python does at its exit, in a process that must live on. This does not import torch.

everstep's own threads are spared, because the ranks still vote afterwards.
"""

from __future__ import annotations

import atexit
import gc
import io
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from concurrent.futures import thread as thread_pools
from contextlib import suppress
from typing import Any, Final

from everstep.trainer.megatron_loop.adapter.in_place import runs
from everstep.trainer.megatron_loop.adapter.in_place.cleanup import is_users
from everstep.trainer.megatron_loop.adapter.in_place.owners import package_of

_LOGGERS: Final = frozenset({"wandb", "tensorboard", "tensorboardX", "mlflow", "comet_ml"})
"""The packages whose exit handlers only deliver what has been logged."""

_own_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
_users_handlers: list[Callable[..., object]] = []
_users_finalizers: set[Any] = set()


def follow() -> None:
    """Note from now on whose each thread, exit handler and finalizer is."""
    plain_thread, plain_register = threading.Thread.__init__, atexit.register
    plain_finalizer = weakref.finalize.__init__

    def create_thread(thread: threading.Thread, /, *given: Any, **named: Any) -> None:
        plain_thread(thread, *given, **named)
        if _caller() == "everstep":
            thread.daemon = True
            _own_threads.add(thread)

    def register(function: Any, /, *given: Any, **named: Any) -> Any:
        if _is_called_by_user():
            _users_handlers.append(function)
        return plain_register(function, *given, **named)

    def create_finalizer(finalizer: Any, /, *given: Any, **named: Any) -> None:
        plain_finalizer(finalizer, *given, **named)
        if _is_called_by_user():
            _users_finalizers.add(finalizer)
            # A finalizer cannot be referred to weakly, so a second one forgets it.
            forgetting = object.__new__(weakref.finalize)
            plain_finalizer(forgetting, given[0], _users_finalizers.discard, finalizer)

    threading.Thread.__init__ = create_thread  # type: ignore[method-assign, assignment]
    weakref.finalize.__init__ = create_finalizer  # type: ignore[method-assign]
    atexit.register = register


def drop_users_finalizers() -> None:
    """Cancel the user's finalizers, such as a TemporaryDirectory's, as a kill would."""
    while _users_finalizers:
        _users_finalizers.pop().detach()


def drop_users_handlers() -> None:
    """Cancel the user's exit handlers, as a kill would."""
    while _users_handlers:
        atexit.unregister(_users_handlers.pop())


def join_threads() -> None:
    """Finish the work of the script's pools, and wait for its threads that are no daemons."""
    handlers = vars(threading)["_threading_atexits"]
    end_all_pools = thread_pools._python_exit
    handlers[:] = [_end_pools if _calls(it, end_all_pools) else it for it in handlers]
    vars(threading)["_shutdown"]()


def run_handlers() -> None:
    """Run the exit handlers, and write what is left in the buffers of open files."""
    atexit._run_exitfuncs()
    for each in gc.get_objects():
        if type(each) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with suppress(OSError, ValueError):
                if each.writable():
                    each.flush()


def _calls(handler: Any, function: object) -> bool:
    # Python wraps the function in a `partial` up to 3.12, and in a closure since.
    enclosed = [cell.cell_contents for cell in getattr(handler, "__closure__", None) or ()]
    return any(it is function for it in (getattr(handler, "func", None), *enclosed))


def _end_pools() -> None:
    for thread in {*thread_pools._threads_queues} - {*_own_threads}:
        # A worker's first argument is a weak reference to its pool. It has none once it has ended.
        for reference in getattr(thread, "_args", ())[:1]:
            if (pool := reference()) is not None:
                pool.shutdown(wait=False)
        thread.join()


def _is_called_by_user() -> bool:
    return is_users(package := _caller()) and package not in _LOGGERS


def _caller() -> str:
    """Return the package on whose behalf the standard library works."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__")
        is_patch = module in (__name__, runs.__name__)
        if not is_patch and package_of(module) not in sys.stdlib_module_names:
            return package_of(module)
        if not is_patch and frame.f_code.co_name == "<module>":
            # A module of the standard library sets itself up, whoever imports it.
            return package_of(module)
    return threading.__name__
