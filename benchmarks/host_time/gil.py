"""Builds and reads gil.c, which measures for how long background threads hold the GIL."""

from __future__ import annotations

import ctypes
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any


def build(folder: Path) -> Path:
    """Compile the library, which the measured process needs in LD_PRELOAD."""
    source, library = Path(__file__).with_suffix(".c"), folder / "gil.so"
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", source, "-o", library, "-ldl"], check=True)
    return library


class Holds:
    """Records each time that another thread than the caller's holds the GIL."""

    def __init__(self) -> None:
        self._library = library = ctypes.PyDLL(None)
        library.start(library.PyEval_SaveThread, library.PyEval_RestoreThread)
        if driver := sys.modules.get("everstep.trainer.tools.emulator.driver"):
            # The emulator carries out a copy when somebody asks whether it has ended.
            for kind in driver.EventBase, driver.StreamBase:
                kind.query = self._set_apart(kind.query)

    def take(self) -> list[tuple[str, float, float]]:
        """Return the holds since the last call: the thread, its seconds, and the emulator's."""
        count = ctypes.c_int.in_dll(self._library, "hold_count")
        recorded = (ctypes.c_long * 3 * count.value).in_dll(self._library, "holds")
        holds, count.value = type(recorded).from_buffer_copy(recorded), 0
        # Autograd's dummy thread is no background thread, and the NCCL threads are the emulator's.
        names = {
            it.native_id: it.name.removesuffix("_0")
            for it in threading.enumerate()
            if not it.name.startswith(("Dummy", "NCCL"))
        }
        return [(names[it], own / 1e9, other / 1e9) for it, own, other in holds if it in names]

    def _set_apart(self, method: Callable[[Any], Any]) -> Callable[[Any], Any]:
        enter, leave = self._library.enter_emulator, self._library.leave_emulator

        def emulated(owner: Any) -> Any:
            enter()
            try:
                return method(owner)
            finally:
                leave()

        return emulated
