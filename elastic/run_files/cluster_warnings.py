"""The controllers' present warnings about the cluster, which `everstep status` shows."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from everstep.elastic.run_files.lines import replace_file

FILE = "logs/cluster_warnings.txt"
FRESH_SECONDS = 300.0
"""Controllers rewrite the file every minute, so an older one is from an install that is gone."""


def write_warnings(run_dir: Path, warnings: Sequence[str]) -> None:
    """Replace the warnings, if the directory allows."""
    path = run_dir / FILE
    with suppress(OSError):
        if warnings or path.stat().st_size:
            replace_file(path, "\n".join(warnings).encode())


def read_warnings(run_dir: Path, now: float) -> tuple[str, ...]:
    """Return the warnings that hold at the Unix time `now`."""
    path = run_dir / FILE
    with suppress(OSError):
        if now - path.stat().st_mtime < FRESH_SECONDS:
            return tuple(path.read_text(errors="replace").splitlines())
    return ()
