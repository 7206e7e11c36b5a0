"""A check that `make demo` passes on real GPUs."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import redirect_stdout

from packaging.version import Version

from benchmarks.demo.comparison import compare
from benchmarks.demo.jobs import run_both
from benchmarks.demo.machine import GPUS
from benchmarks.gpu_check.session import Row, Session, measured, needs, promise


def on_real_gpus(session: Session) -> Iterator[Row]:
    """Run the demo's two jobs. On emulated GPUs, that would only repeat `make demo`."""
    machine = session.machine
    is_too_old = Version(machine.megatron).release < (0, 21)
    if machine.is_emulated or len(machine.cards) < GPUS or is_too_old:
        yield needs(
            "four real GPUs, and megatron-core 0.21", "Run `make gpu-check` on four real GPUs."
        )
        return
    folder, limit = session.folder / "demo", session.limit_seconds
    with redirect_stdout(sys.stderr):
        comparison = compare(*run_both(folder, is_emulated=False, limit_seconds=limit))
    what = "torchrun's losses through a kill, a lost GPU and its return"
    yield promise(what, not comparison.problems, " ".join(comparison.problems))
    yield measured("largest loss difference", max(each.difference for each in comparison.stretches))
