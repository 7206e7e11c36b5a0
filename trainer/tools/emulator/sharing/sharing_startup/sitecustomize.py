"""Shares the GPUs when Python starts, after the `sitecustomize` that this file hides has run."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path


def _start() -> None:
    # One that came earlier on the path has already run, and has called this one.
    later = sys.path[sys.path.index(str(Path(__file__).parent)) + 1 :]
    if (hidden := PathFinder.find_spec("sitecustomize", later)) and hidden.loader:
        hidden.loader.exec_module(module_from_spec(hidden))
    from everstep.trainer.tools.emulator import sharing

    if sharing.VARIABLE in os.environ:
        sharing.install()


if __name__ == "sitecustomize":
    _start()
