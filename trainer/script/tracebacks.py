"""Errors of a user's code, and their tracebacks without the frames of everstep, torch or Python."""

from __future__ import annotations

import re
import traceback
from pathlib import Path
from typing import Final, NamedTuple

import torch

FRAMES = 5
USER_ERRORS: Final = (Exception, SystemExit)
_OF_A_DEVICE: Final = re.compile(
    r"(CUDA|cuDNN|cuBLAS) [eE]rror|CUBLAS_STATUS|Triton Error \[CUDA\]"
    "|CUDA out of memory|can't allocate memory"
)


class UserError(NamedTuple):
    """`what` raised the `error`; without an error, `what` is the whole description. `data_steps`
    are the steps of the data order that have its samples. `is_reading`: these could not be read."""

    what: str
    error: BaseException | None
    data_steps: tuple[int, ...] = ()
    is_reading: bool = False


def is_device_error(error: BaseException) -> bool:
    """Whether the GPU failed or memory ran out. That may surface in any line of the user's code,
    and the process cannot continue after it."""
    is_torch = isinstance(error, RuntimeError) and bool(_OF_A_DEVICE.search(str(error)))
    return is_torch or isinstance(error, MemoryError)


def users_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """The frames that an error went through, including those of installed packages."""
    others = (f"{Path(__file__).parents[2]}/", f"{Path(torch.__file__).parent}/", "<")
    python = f"{Path(traceback.__file__).parent}/"
    return [
        each
        for each in traceback.extract_tb(error.__traceback__)
        if not each.filename.startswith(others)
        and (not each.filename.startswith(python) or "-packages/" in each.filename)
    ]


def users_traceback(error: BaseException) -> str:
    """The last of them, and the error."""
    frames = traceback.format_list(users_frames(error)[-FRAMES:])
    return "".join([*frames, *traceback.format_exception_only(error)]).rstrip()
