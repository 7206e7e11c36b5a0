"""Counts this machine's GPUs by their device files, because importing torch takes seconds."""

from __future__ import annotations

import importlib.util
import os
import re
import runpy
from pathlib import Path
from typing import Final

DEVICES: Final = Path("/dev")


def count_accelerators() -> int | None:
    """Return the number of GPUs that torch will find, or None if only torch can tell."""
    torch = importlib.util.find_spec("torch")
    if torch is None or torch.origin is None:
        return None
    build = runpy.run_path(str(Path(torch.origin).with_name("version.py")))
    if build.get("cuda") is None:
        return 0 if build.get("hip") is None else None
    if (DEVICES / "dxg").exists():
        return None  # WSL has a single device file for all GPUs.
    present = sum(re.fullmatch(r"nvidia\d+", path.name) is not None for path in DEVICES.iterdir())
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return present
    count = 0
    for name in visible.split(","):
        # CUDA hides all GPUs after the first invalid entry.
        if not re.match(r"\s*(GPU-|MIG-|\d+\s*$)", name) or count == present:
            break
        count += 1
    return count
