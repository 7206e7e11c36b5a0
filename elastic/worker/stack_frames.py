"""Reads the training thread's stack from another thread, for hang diagnosis."""

from __future__ import annotations

import sys
import threading
import traceback

FRAMES = 8


def training_frames() -> list[str]:
    """Return the Python stacks of the main thread and of torch's backward threads.

    The frames are listed innermost first, each as ``file:line function``.
    """
    # On a GPU, the backward pass runs in a torch thread that Python did not start.
    started = {known.ident for known in threading.enumerate() if "Dummy" not in known.name}
    tops = sys._current_frames()
    main = threading.main_thread().ident
    threads = [*(tops.keys() - started), main or 0]
    try:
        return [
            f"{frame.f_code.co_filename}:{line} {frame.f_code.co_name}"
            for thread in threads
            for frame, line in traceback.walk_stack(tops[thread])
        ]
    finally:
        # `tops` holds this function's frame, which holds `tops`. That cycle would keep the frames
        # of the training thread, and their tensors, alive until the next garbage collection.
        tops.clear()
