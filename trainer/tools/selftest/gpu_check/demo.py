"""A check that `everstep demo` passes on real GPUs."""

from __future__ import annotations

from collections.abc import Iterator

from everstep.trainer.tools.selftest.demo.jobs import OLDEST_MEGATRON, run_and_compare
from everstep.trainer.tools.selftest.gpu_check import remedies
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, measured, needs, promise
from everstep.trainer.tools.selftest.requirements import missing_packages


def on_real_gpus(session: Session) -> Iterator[Row]:
    """Run the demo's jobs. On emulated GPUs, that would only repeat `everstep demo`."""
    if session.machine.is_emulated:
        yield needs("a real GPU", remedies.REAL_GPUS)
        return
    if missing := missing_packages(OLDEST_MEGATRON):
        yield needs(*missing[0])
        return
    comparison = run_and_compare(session.folder, session.limit_seconds)
    what = "torchrun's losses through a kill, a lost GPU and its return"
    yield promise(what, not comparison.problems, " ".join(comparison.problems))
    yield measured("largest loss difference", max(each.difference for each in comparison.stretches))
