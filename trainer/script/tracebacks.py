"""An error of a user's code, without the frames that are ours, torch's or Python's."""

from __future__ import annotations

import traceback
from pathlib import Path

import torch

FRAMES = 5


def users_frames(error: BaseException) -> list[traceback.FrameSummary]:
    """The frames that an error went through."""
    others = (f"{Path(__file__).parents[2]}/", f"{Path(torch.__file__).parent}/", "<")
    python = Path(traceback.__file__).parent
    return [
        each
        for each in traceback.extract_tb(error.__traceback__)
        if not each.filename.startswith(others) and python not in Path(each.filename).parents[:2]
    ]


def users_traceback(error: BaseException) -> str:
    """The last of them, and the error."""
    frames = traceback.format_list(users_frames(error)[-FRAMES:])
    return "".join([*frames, *traceback.format_exception_only(error)]).rstrip()
