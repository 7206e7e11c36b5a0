"""Says at a job's start which network the snapshots take, and what losing a node would cost."""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from typing import Final

from everstep.elastic.linux.addresses import interface_of
from everstep.elastic.run_files.output import say
from everstep.elastic.snapshots.channel import CopyRate
from everstep.elastic.snapshots.client import copy_rate_of
from everstep.elastic.snapshots.copy_rate import steps_lost
from everstep.trainer.base.assignment import RankContext

TIMED_STEPS: Final = 2
"""The least number of steps to time. The shortest counts, since the first ones compile kernels."""


class NetworkNote:
    """The note that rank 0 prints once, unless the plan continues from a snapshot in memory."""

    def __init__(self, assignment: RankContext) -> None:
        self._assignment = assignment
        plan = assignment.megatron
        self._is_due = assignment.rank == 0 and bool(plan.buddies) and not plan.holders
        self._ends: list[float] = []

    def step_ends(self, every: int, *, has_committed: bool) -> None:
        """Time a step, and print the note if it is due. `steps_lost` describes `every`."""
        if not self._is_due:
            return
        node = self._assignment.node
        spec = self._assignment.spec
        self._ends.append(spec.clock.now())
        if has_committed and len(self._ends) > TIMED_STEPS:
            self._is_due = False
            # If the agent is gone, the next snapshot detects that.
            with suppress(OSError):
                rate = copy_rate_of(self._assignment.megatron.servers[node], spec.token)
                if rate.seconds:
                    shortest = min(end - start for start, end in pairwise(self._ends))
                    say(note(node, rate, shortest, every))


def note(node: int, rate: CopyRate, step_seconds: float, every: int) -> str:
    """Return the note's text, which is a warning if the network cannot keep up with the steps."""
    lost = steps_lost(rate.seconds, step_seconds, every)
    text = (
        f"Node {node} sent its first snapshot ({rate.size / 1e9:.3g} GB) over "
        f"{interface_of(rate.host) or rate.host} at {rate.size * 8e-9 / rate.seconds:.3g} Gbit/s. "
        f"At that rate and {step_seconds:.3g} s per step, losing a node costs the interrupted step "
        f"and up to {lost:,} more. Rarer snapshots add the steps since the last one."
    )
    if rate.seconds <= every * step_seconds:
        return text
    return (
        f"WARNING: {text} A snapshot of every step needs "
        f"{rate.size * 8e-9 / step_seconds:.3g} Gbit/s. If the nodes have a faster network, name "
        "it in cluster.snapshot_network at the next launch."
    )
