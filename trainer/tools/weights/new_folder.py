"""Writes the directory of an export, which appears only when it is complete."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from stat import S_IMODE
from tempfile import TemporaryDirectory
from typing import TypeVar

from rich.console import Console
from rich.progress import Progress

from everstep.trainer.config.errors import InputRefused

T = TypeVar("T")


def check_new(out: Path) -> None:
    """Raise InputRefused if `out` exists."""
    if out.exists():
        raise InputRefused(f"{out} already exists. Remove it, or choose another directory.")


def progress(tensors: Collection[T]) -> Iterator[T]:
    """Yield each of the `tensors`, and show on a terminal how many have been written."""
    with Progress(console=Console(stderr=True), transient=True) as bar:
        yield from bar.track(tensors, description="writing")


@contextmanager
def whole_or_absent(out: Path, size: int) -> Iterator[Path]:
    """Yield a temporary directory with space for `size` bytes, and rename it to `out` on
    success."""
    check_new(out)
    out.parent.mkdir(parents=True, exist_ok=True)
    if (free := shutil.disk_usage(out.parent).free) < size:
        raise InputRefused(
            f"The export needs {size:,} bytes, but {out.parent} has only {free:,} free. Free some "
            "space, or choose a directory on another disk."
        )
    with TemporaryDirectory(prefix=f".{out.name}.unfinished-", dir=out.parent) as hidden:
        (folder := Path(hidden, "files")).mkdir()
        # A new directory has the mode that the umask or a default ACL gives.
        mode = S_IMODE(folder.stat().st_mode)
        yield folder
        # safetensors creates files that only their owner can read.
        for path in folder.rglob("*"):
            # Some mounted buckets have no modes.
            with suppress(OSError):
                path.chmod(mode if path.is_dir() else mode & 0o666)
        folder.rename(out)
