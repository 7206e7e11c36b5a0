"""Records why a worker process fails, for its agent. Importing this module loads no torch."""

from __future__ import annotations

import contextlib
import faulthandler
import gc
import os
import re
import threading
from collections.abc import Iterator

from everstep.elastic.agent.processes import PRINT_STACKS, WorkerSpec

NO_MEMORY = re.compile(r"MemoryError|can't allocate memory")
UNKNOWN_GROUP = "is not initialized in the world group map"
"""Part of a torch error that would hide the real one. When a collective raises, torch tries to log
its group, which fails for groups that `new_group` did not create."""


@contextlib.contextmanager
def recording_errors(spec: WorkerSpec) -> Iterator[None]:
    """Write any exception of the block to `spec.error_file`, in torch elastic's format.

    If another thread raises, the process exits with code 1, because it might otherwise wait for
    that thread forever. A crash in native code leaves the Python stacks in the log.
    """
    os.environ["TORCHELASTIC_ERROR_FILE"] = str(spec.error_file)
    from torch.distributed.elastic.multiprocessing.errors import get_error_handler

    handler = get_error_handler()
    handler.initialize()
    faulthandler.register(PRINT_STACKS)

    def record(error: BaseException) -> None:
        if UNKNOWN_GROUP in str(error):
            error = error.__context__ or error
        if NO_MEMORY.search(repr(error)):
            error = MemoryError(f"out of memory; the largest tensors: {_largest()}. {error}")
        with contextlib.suppress(OSError):
            handler.record_exception(error)

    def end(raised: threading.ExceptHookArgs) -> None:
        if isinstance(raised.exc_value, Exception):
            try:
                threading.__excepthook__(raised)
                record(raised.exc_value)
            finally:
                os._exit(1)

    threading.excepthook = end
    try:
        yield
    except Exception as error:
        record(error)
        raise


def _largest() -> str:
    """Describe the three largest tensors that Python holds, not counting views."""
    import torch

    tensors = (
        candidate for candidate in gc.get_objects() if issubclass(type(candidate), torch.Tensor)
    )
    own = [tensor for tensor in tensors if tensor._base is None and not tensor.is_meta]
    sized = sorted((t.numel() * t.element_size(), [*t.shape], str(t.device)) for t in own)
    return ", ".join(f"{size / 1e6:,.1f} MB {shape} on {at}" for size, shape, at in sized[:-4:-1])
