"""A GPU's memory, which the CUDA contexts and torch's caches of all its processes take.

Processes see each other through the directory of hardware.py, if they have one. Each reports there
when it creates its context, asks for free memory, connects, or empties its cache.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

from everstep.trainer.tools.emulator import hardware
from everstep.trainer.tools.emulator.library import library

SIZE = "EMULATED_GPU_BYTES"
"""The variable that makes GPUs smaller. Tensors can then run out of memory, which a process finds
out when it next calls a module."""
CONTEXT_SIZE = "EMULATED_CONTEXT_BYTES"
DEFAULT_BYTES = 80 << 30
DEFAULT_CONTEXT_BYTES = 512 << 20

_reported: dict[int, int] = {}
"""What this process last said that it uses, under its id, since a fork has no context."""
_devices: dict[int, int] = {}
"""Where its context is. A thread that has chosen no GPU would take the first."""


def total() -> int:
    return int(os.environ.get(SIZE, DEFAULT_BYTES))


def free() -> int:
    """Return what no process has taken. As in CUDA, asking takes a context."""
    create_context()
    return max(0, total() - used())


def used() -> int:
    """Return what all processes have taken. As in NVML, asking takes no context."""
    report()
    return _reported.get(os.getpid(), 0) + _used_by_others()


def create_context() -> None:
    """Take the memory of this process's context, unless it has one."""
    if os.getpid() in _reported:
        return
    if _own_bytes() + _used_by_others() > total():
        raise RuntimeError("CUDA error: out of memory")
    _devices[os.getpid()] = library.get_device()
    _reported[os.getpid()] = 0
    report()
    if SIZE in os.environ:
        _watch_modules()


emptyings = 0
"""How often the cache was emptied. Each time counts as giving a segment back to the driver."""


def empty_cache() -> None:
    global emptyings
    emptyings += 1
    library.empty_cache()
    report()


def report() -> None:
    """Let other processes see what this one uses now."""
    own = _own_bytes()
    if _reported.get(os.getpid(), own) == own:
        return
    _reported[os.getpid()] = own
    if folder := os.environ.get(hardware.FOLDER):
        hardware.write_natively(Path(folder, f"{_prefix()}{os.getpid()}"), f"{own:20}")


@cache
def _watch_modules() -> None:
    sys.modules["torch.nn.modules.module"].register_module_forward_pre_hook(_check_fit)


def _check_fit(*_: object) -> None:
    # Only a cache that grows can run short.
    if _reported.get(os.getpid()) == _own_bytes() or used() <= total():
        return
    empty_cache()
    if used() > total():
        raise sys.modules["torch"].OutOfMemoryError(
            f"CUDA out of memory. The GPU has {total()} bytes. This process needs {_own_bytes()}, "
            f"and others use {_used_by_others()}."
        )


def _own_bytes() -> int:
    return int(os.environ.get(CONTEXT_SIZE, DEFAULT_CONTEXT_BYTES)) + int(library.reserved_bytes())


def _used_by_others() -> int:
    folder = os.environ.get(hardware.FOLDER)
    found = 0
    for path in Path(folder).glob(f"{_prefix()}*") if folder else ():
        pid = int(path.name.removeprefix(_prefix()))
        with suppress(FileNotFoundError, ProcessLookupError):
            # A process that has ended has no memory, even before its parent has noticed.
            if pid != os.getpid() and not Path(f"/proc/{pid}/statm").read_text().startswith("0 "):
                found += int(path.read_text() or 0)
    return found


def _prefix() -> str:
    device = _devices.get(os.getpid(), library.get_device())
    return f"memory of {hardware.gpu_name(device)} in "
