"""Does what Python does at its exit, in a process that must live on. This does not import torch.

everstep's own threads are spared, because the ranks still vote afterwards.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import inspect
import io
import os
import re
import sys
import threading
import traceback
import weakref
from collections.abc import Callable
from concurrent.futures import thread as thread_pools
from contextlib import redirect_stderr, suppress
from functools import partial
from typing import Any, Final, NoReturn

from everstep.elastic.run_files.output import STDERR
from everstep.elastic.run_files.script_output import write_lines
from everstep.elastic.worker.restarts import HANDLER_SECONDS
from everstep.health.probes.process import STACKS_BEGIN, STACKS_END
from everstep.trainer.base import sigterm, unwinding
from everstep.trainer.features.in_place import runs
from everstep.trainer.hooks.cleanup import is_users
from everstep.trainer.hooks.owners import package_of

_LOGGERS: Final = frozenset({"wandb", "tensorboard", "tensorboardX", "mlflow", "comet_ml"})
"""The packages whose exit handlers only deliver what has been logged."""
_ARCHIVES: Final = frozenset({"gzip", "bz2", "lzma", "zipfile", "shelve"})
"""Python's modules whose files are complete only once they are closed."""
_RANK_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
"""What the exception hook of torch.distributed adds to each line."""

_own_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
_users_handlers: list[tuple[Callable[..., object], Callable[[], object]]] = []
"""Each function as it was registered, and with its arguments."""
_users_finalizers: set[Any] = set()


def follow() -> None:
    """Note from now on whose each thread, exit handler and finalizer is."""
    plain_thread = threading.Thread.__init__
    plain_register = atexit.register
    plain_finalizer = weakref.finalize.__init__
    plain_unregister = atexit.unregister
    plain_exit = os._exit
    rank = (os.getpid(), threading.get_ident())

    def create_thread(thread: threading.Thread, /, *args: Any, **kwargs: Any) -> None:
        plain_thread(thread, *args, **kwargs)
        if _caller() == "everstep":
            thread.daemon = True
            _own_threads.add(thread)

    def register(function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _is_called_by_user():
            _users_handlers.append((function, partial(function, *args, **kwargs)))
        return plain_register(function, *args, **kwargs)

    def unregister(function: Any, /) -> None:
        _users_handlers[:] = [it for it in _users_handlers if it[0] != function]
        plain_unregister(function)

    def exit_at_once(status: int) -> NoReturn:
        is_in_script = (os.getpid(), threading.get_ident()) == rank and _is_called_by_user()
        if status == 0 and is_in_script and not sigterm.handled.is_set():
            from everstep.trainer.base.errors import ExitedAtOnce

            unwinding.leave(ExitedAtOnce())
        plain_exit(status)

    def create_finalizer(finalizer: Any, /, *args: Any, **kwargs: Any) -> None:
        plain_finalizer(finalizer, *args, **kwargs)
        if _is_called_by_user():
            _users_finalizers.add(finalizer)
            # A finalizer cannot be referred to weakly, so a second one forgets it.
            forgetting = object.__new__(weakref.finalize)
            plain_finalizer(forgetting, args[0], _users_finalizers.discard, finalizer)

    threading.Thread.__init__ = create_thread  # type: ignore[method-assign, assignment]
    weakref.finalize.__init__ = create_finalizer  # type: ignore[method-assign]
    atexit.register = register
    atexit.unregister = unregister
    os._exit = exit_at_once


def drop_users_finalizers() -> None:
    """Cancel the user's finalizers, such as a TemporaryDirectory's, as a kill would."""
    while _users_finalizers:
        _users_finalizers.pop().detach()


def drop_users_handlers() -> None:
    """Cancel the user's exit handlers, as a kill would."""
    while _users_handlers:
        atexit.unregister(_users_handlers.pop()[0])


def after_error(error: BaseException, report: Callable[[], None]) -> None:
    """Run the user's handlers for an error of the script, and `report` it, which ends the rank."""
    handlers = [*(call for _, call in reversed(_users_handlers)), *_users_finalizers]
    if not isinstance(error, SystemExit):
        handlers.insert(0, partial(_call_exception_hook, error))
    is_done = threading.Event()

    def report_in_time() -> None:
        # A handler may wait for the other ranks, which are waiting for this one.
        is_done.wait(HANDLER_SECONDS)
        report()

    (reporter := threading.Thread(target=report_in_time, name="error-report")).start()
    drop_users_handlers()
    for handler in handlers:
        try:
            handler()
        except BaseException:
            traceback.print_exc()
    is_done.set()
    reporter.join()


def log_traceback(error: BaseException) -> None:
    """Print a traceback to the rank's log. The job's output gets one for all ranks instead."""
    _print_to_log("".join(traceback.format_exception(error)))


def _call_exception_hook(error: BaseException) -> None:
    with redirect_stderr(io.StringIO()) as printed:
        sys.excepthook(type(error), error, error.__traceback__)
    # The log has the traceback already, in case that the hook hangs or exits.
    logged = set("".join(traceback.format_exception(error)).splitlines())
    lines = _RANK_PREFIX.sub("", printed.getvalue()).splitlines()
    if news := [line for line in lines if line and line not in logged]:
        _print_to_log("".join(f"{line}\n" for line in news))


def _print_to_log(text: str) -> None:
    # The script may have closed its streams, or have put anything in their place.
    with suppress(Exception):
        sys.stdout.flush()
    write_lines(STDERR, f"\n{STACKS_BEGIN}the error that has ended the script:\n")
    try:
        print(text, end="", file=sys.stderr, flush=True)
    except Exception:
        write_lines(STDERR, text)
    write_lines(STDERR, f"{STACKS_END}\n")


def join_threads() -> None:
    """Finish the work of the script's pools, and wait for its threads that are no daemons."""
    handlers = vars(threading)["_threading_atexits"]
    end_all_pools = thread_pools._python_exit
    handlers[:] = [_end_pools if _calls(it, end_all_pools) else it for it in handlers]
    vars(threading)["_shutdown"]()


def run_handlers() -> None:
    """Run the exit handlers, and write what is left in the buffers of open files."""
    atexit._run_exitfuncs()
    _users_handlers.clear()
    _flush_files()


def finalize_objects() -> None:
    """Close archives and run the user's `__del__`, as Python does when it frees its modules."""
    objects = gc.get_objects()
    kinds = {*filter(_must_be_finalized, {*map(type, objects)})}
    for each in objects:
        if type(each) in kinds:
            # Unlike a call of `__del__`, this keeps it from running a second time.
            ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(each))
    _flush_files()


def _must_be_finalized(kind: type) -> bool:
    if package_of(vars(kind).get("__module__")) in _ARCHIVES:
        return True
    finalizer = inspect.getattr_static(kind, "__del__", None)
    return inspect.isfunction(finalizer) and _is_users(package_of(finalizer.__module__))


def _flush_files() -> None:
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
    return _is_users(_caller())


def _is_users(package: str) -> bool:
    return is_users(package) and package not in _LOGGERS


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
