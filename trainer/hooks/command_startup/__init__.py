"""The directory that a command without hooks gets on PYTHONPATH, if Python has version 3.13."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path


def with_startup(variables: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment of a command, in which Megatron can load its own checkpoints."""
    if sys.version_info[:2] != (3, 13):
        return variables
    path = filter(None, (str(Path(__file__).parent), variables.get("PYTHONPATH")))
    return {**variables, "PYTHONPATH": os.pathsep.join(path)}
