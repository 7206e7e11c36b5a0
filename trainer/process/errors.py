"""Records why a worker process fails, for its agent. Importing this file loads no torch."""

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
"""When a collective raises, torch tries to log its group. For groups that `new_group` did not
create, that fails with this message, which would hide the real error."""


@contextlib.contextmanager
def recording_errors(spec: WorkerSpec) -> Iterator[None]:
    """Leave what the block raises in `spec.error_file`, as torch elastic records it.

    If another thread raises, the process exits with code 1, as it might wait for that thread's work
    for ever. A crash inside native code leaves the Python stacks in the log.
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
    """The three largest tensors that Python holds, without their views."""
    import torch

    tensors = (each for each in gc.get_objects() if issubclass(type(each), torch.Tensor))
    own = [each for each in tensors if each._base is None and not each.is_meta]
    sized = sorted((t.numel() * t.element_size(), [*t.shape], str(t.device)) for t in own)
    return ", ".join(f"{size / 1e6:,.1f} MB {shape} on {at}" for size, shape, at in sized[:-4:-1])
