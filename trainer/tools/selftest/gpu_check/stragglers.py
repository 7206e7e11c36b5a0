"""Checks that the time by which stragglers are found is the GPU's, and not its host's."""

from __future__ import annotations

import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from statistics import median

import torch

from everstep.trainer.features.hangs.own_time import OwnTime
from everstep.trainer.tools.selftest.gpu_check import remedies
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, needs, promise
from everstep.trainer.tools.selftest.ranks import give

DELAYS = (0.0, 0.002)
"""The seconds that an idle and a busy host take between two launches."""
STEPS = 20


def busy_host(session: Session) -> Iterator[Row]:
    """Time two short products, with and without a delay between their launches."""
    if not session.is_measurable:
        yield needs("a real GPU", remedies.REAL_GPUS)
        return
    idle, busy = session.ranks("timing", _time_both, 1)[0]
    yield promise("a busy host's GPU seems no slower", 0 < busy < 1.1 * idle, busy / idle)


def _time_both(parent: Connection, *_: object) -> None:
    give(parent, [_time_products(delay) for delay in DELAYS])


def _time_products(delay: float) -> float:
    matrix = torch.ones(2048, 2048, dtype=torch.float16, device="cuda")

    def work() -> None:
        torch.mm(matrix, matrix)
        time.sleep(delay)
        torch.mm(matrix, matrix)

    timer = OwnTime()
    found = []
    for _ in range(STEPS):
        timer.step_begins()
        for _ in range(2):
            timer.timed(work, 1)
        found.append(timer.step_ends()())
    return median(found)
