"""Records why a worker process fails, for its agent. Importing this module loads no torch."""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator

from everstep.elastic.agent.processes import WorkerSpec
from everstep.elastic.linux.stacks import allow_stack_dumps
from everstep.elastic.run_files.redaction import redacted
from everstep.health.error_causes import OF_ALLOCATION, OF_RUINED_CONTEXT, device_error

UNKNOWN_GROUP = "is not initialized in the world group map"
"""Part of a torch error that would hide the real one. When a collective raises, torch tries to log
its group, which fails for groups that `new_group` did not create."""


@contextlib.contextmanager
def recording_errors(spec: WorkerSpec) -> Iterator[None]:
    """Write any exception of the block to `spec.error_file`, in torch elastic's format.

    If one of everstep's threads raises, the process exits with code 1, because it might otherwise
    wait for that thread forever. Any other thread only prints its exception, as under torchrun. A
    crash in native code leaves the Python stacks in the log.
    """
    os.environ["TORCHELASTIC_ERROR_FILE"] = str(spec.error_file)
    faulthandler.enable()
    allow_stack_dumps()

    def record(error: BaseException) -> None:
        if UNKNOWN_GROUP in str(error):
            error = error.__context__ or error
        error = device_error(error) or error
        if device_error(error) and (of_context := _error_of_context()):
            error = of_context
            # The worker looks for it in the log.
            print(f"\n{type(error).__name__}: {error}", file=sys.stderr, flush=True)
        elif OF_ALLOCATION.search(repr(error)):
            error = MemoryError(f"out of memory; the largest tensors: {_largest()}. {error}")
        # torch's own writer would load torch before a script has set its variables.
        extra = {"py_callstack": traceback.format_exc(), "timestamp": str(int(time.time()))}  # noqa: TID251
        message = {"message": f"{type(error).__name__}: {error}", "extraInfo": extra}
        with contextlib.suppress(OSError):
            spec.error_file.write_text(json.dumps({"message": redacted(message)}))

    def end(raised: threading.ExceptHookArgs) -> None:
        if not _is_own_thread(raised):
            usual(raised)
        elif isinstance(raised.exc_value, Exception):
            try:
                threading.__excepthook__(raised)
                record(raised.exc_value)
            finally:
                os._exit(1)

    usual = threading.excepthook
    threading.excepthook = end
    try:
        yield
    except Exception as error:
        record(error)
        raise


def _error_of_context() -> RuntimeError | None:
    """Return the error that has ruined the CUDA context, if one has.

    cuBLAS, cuDNN and NCCL do not name it, and may call it a failed allocation.
    """
    cuda = sys.modules.get("torch.cuda")
    try:
        if cuda is not None and cuda.is_initialized():
            cuda.current_stream().query()
    except RuntimeError as error:
        if OF_RUINED_CONTEXT.search(str(error)):
            return error
    return None


def _is_own_thread(raised: threading.ExceptHookArgs) -> bool:
    """Return whether the thread that raised was started to run a function of everstep."""
    frames = [frame for frame, _ in traceback.walk_tb(raised.exc_traceback)]
    names = [(frame.f_globals.get("__name__", ""), frame.f_code.co_name) for frame in frames]
    # Error trackers wrap `Thread.run` in frames of their own, and a subclass replaces it.
    start = names.index(("threading", "run")) if ("threading", "run") in names else 0
    modules = (module for module, _ in names[start:] if module != "threading")
    return next(modules, "").startswith("everstep.")


def _largest() -> str:
    """Describe the three largest tensors that Python holds, not counting views."""
    import torch

    tensors = (
        candidate for candidate in gc.get_objects() if issubclass(type(candidate), torch.Tensor)
    )
    own = [tensor for tensor in tensors if tensor._base is None and not tensor.is_meta]
    sized = sorted((t.numel() * t.element_size(), [*t.shape], str(t.device)) for t in own)
    return ", ".join(f"{size / 1e6:,.1f} MB {shape} on {at}" for size, shape, at in sized[:-4:-1])
