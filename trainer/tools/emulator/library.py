"""The functions of native/library.cpp. Importing this registers the device type with torch."""

from __future__ import annotations

import atexit
import ctypes
from collections.abc import Sequence
from ctypes import c_bool, c_char_p, c_int64, c_void_p
from typing import TYPE_CHECKING

from everstep.trainer.tools.emulator import hardware
from everstep.trainer.tools.emulator.build import built_library
from everstep.trainer.tools.emulator.reports import report

if TYPE_CHECKING:  # This module is imported in the middle of torch's own import.
    from torch import Tensor
    from torch.cuda import Stream

_ARGUMENTS: dict[str, list[type]] = {
    "has_context set_device get_stream add_sleep": [c_int64],
    "set_stream await_stream release_stream": [c_int64, c_int64],
    "pin_memory": [c_void_p, c_int64],
    "ruin_context": [c_char_p],
    "unpin_memory": [c_void_p],
    "waits_for": [c_int64, c_int64, c_int64],
    "hold_stream": [c_int64, c_char_p, c_void_p, c_int64, c_int64],
    "get_device_count in_bad_fork get_device allocated_bytes peak_bytes reserved_bytes": [],
}


def _report(kind: bytes, text: bytes) -> None:
    report(kind.decode(), text.decode())


_on_report = ctypes.CFUNCTYPE(None, c_char_p, c_char_p)(_report)
_is_dead = ctypes.CFUNCTYPE(c_bool, c_int64)(hardware.is_dead)
library = ctypes.CDLL(str(built_library()))
for names, arguments in _ARGUMENTS.items():
    for name in names.split():
        function = getattr(library, name)
        function.argtypes = arguments
        function.restype = c_int64
library.stop_trace.restype = c_char_p
library.install(_on_report, _is_dead)
# Tensors are still freed when Python can no longer be called.
atexit.register(library.stop_callbacks)


class Hold:
    """An operation on `stream` that Python carries out. Nothing after it runs until `release`."""

    def __init__(
        self, stream: Stream, name: str, reads: Sequence[Tensor] = (), writes: Sequence[Tensor] = ()
    ) -> None:
        self._stream = stream.stream_id or stream.device_index
        used = [each._cdata for each in (*reads, *writes)]
        pointers = (c_void_p * len(used))(*used)
        self._tick = library.hold_stream(
            self._stream, name.encode(), pointers, len(used), len(reads)
        )

    def await_turn(self) -> None:
        """Return when everything before it has run."""
        library.await_stream(self._stream, self._tick)

    def release(self) -> None:
        """End it, and run what was queued after it."""
        library.release_stream(self._stream, self._tick)
