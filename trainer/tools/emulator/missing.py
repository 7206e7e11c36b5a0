"""Finds out which packages a command has looked for in vain, and says how to install them.

Not every command needs Megatron, and a script may bring its own checkout, so nothing is checked in
advance. Each process leaves a mark for an import that fails, and the marks are read if the command
fails too.
"""

from __future__ import annotations

import os
import shlex
import sys
from pathlib import Path

FOLDER = "EMULATED_MISSING_PACKAGES"
"""The variable that names the directory of the marks."""
LOCAL_LAYERS = "--transformer-impl local"
"""With this flag, Megatron still looks for Transformer Engine, but does not need it."""
PIP_INSTALL = f"{shlex.quote(sys.executable)} -m pip install"
REMEDIES = {
    "megatron": f"Megatron. Run: {PIP_INSTALL} megatron-core",
    "megatron.training": (
        "megatron.training, which pip's megatron-core has from 0.17 on, for Python 3.12 or later. "
        "Upgrade these, or run a script in a checkout of Megatron-LM."
    ),
    "triton": f"triton, which Megatron imports. Run: {PIP_INSTALL} triton",
    "pybind11": (
        f"pybind11, with which Megatron-LM builds its dataset helpers. Run: {PIP_INSTALL} pybind11"
    ),
    "transformer_engine": (
        "Transformer Engine, which Megatron uses by default. Add --transformer-engine after "
        "`everstep emulate`."
    ),
}


def install() -> None:
    """Have this process leave its marks, if its environment names a directory for them."""
    if FOLDER not in os.environ:
        return
    finder = _LastFinder(os.environ[FOLDER])
    sys.meta_path.append(finder)
    if LOCAL_LAYERS in " ".join(sys.orig_argv).replace("=", " "):
        finder.mark(LOCAL_LAYERS)


def remedies(folder: Path) -> list[str]:
    """Return the name and the remedy of each package that has a mark."""
    marks = {mark.name for mark in folder.glob("*")}
    if LOCAL_LAYERS in marks:
        marks.discard("transformer_engine")
    return [remedy for module, remedy in REMEDIES.items() if module in marks]


class _LastFinder:
    """Python asks it only for the modules that no other finder has."""

    def __init__(self, folder: str) -> None:
        self._folder = folder

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name in REMEDIES:
            self.mark(name)

    def mark(self, name: str) -> None:
        import ctypes

        # everstep would take a file that Python creates for one of the script's.
        ctypes.CDLL(None).mkdir(os.fsencode(f"{self._folder}/{name}"), 0o700)
