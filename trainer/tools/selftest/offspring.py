"""Kills every process that a launcher starts, even if it detaches or is orphaned.

torchrun gives each rank its own session, and nvidia-resiliency-ext starts monitors that detach
themselves. This process therefore adopts orphans as a Linux *subreaper*, and kills its children
until no new child appears.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator

from everstep.elastic.linux.system_calls import adopt_orphans
from everstep.trainer.tools.selftest.commands import children_of


@contextlib.contextmanager
def no_offspring() -> Iterator[None]:
    """Kill every process that was started within the block, directly or not, at its end."""
    adopt_orphans()
    before = set(children_of(os.getpid()))
    try:
        yield
    finally:
        # The children of a killed process become ours: each round reaches one level deeper.
        while new := set(children_of(os.getpid())) - before:
            for pid in new:
                os.kill(pid, signal.SIGKILL)
            for pid in new:
                os.waitpid(pid, 0)
