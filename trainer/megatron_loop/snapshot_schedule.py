"""Decides which steps get a snapshot, and when the job does without snapshots.

The ranks must decide alike, so a rank puts what only it knows on its `ballot`, and acts on the
result in `count`. `elastic.snapshots.commits` describes how they agree on a commit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Any

from everstep.elastic.protocol.messages import SnapshotInterval
from everstep.elastic.protocol.updates import TRIAL_STEPS
from everstep.elastic.snapshots.client import SnapshotWriter
from everstep.elastic.snapshots.commits import Commits
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.megatron_loop import pinned_buffers
from everstep.trainer.megatron_loop.adapter.snapshots.optimizer_state import OptimizerState
from everstep.trainer.megatron_loop.adapter.wrapping import around
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.interruption import Interruption
from everstep.trainer.megatron_loop.loggers import Loggers
from everstep.trainer.megatron_loop.snapshot_memory import SnapshotMemory
from everstep.trainer.megatron_loop.snapshots import SmallState, Snapshots

NO_SNAPSHOTS, NO_OLDER = "no snapshots", "no older snapshots"
INTERVAL_STEPS = 20
"""The number of steps over which the interval between snapshots is averaged."""


class SnapshotSchedule:
    """A rank's snapshots under one plan, from the choice of a step to the commit.

    `done` returns the newest step that is done. `small_state` and `proof` return the arguments of
    `Snapshots.take` for that step.
    """

    def __init__(
        self,
        assignment: Assignment,
        link: AgentLink,
        interruption: Interruption,
        done: Callable[[], int],
        small_state: Callable[[], SmallState],
        proof: Callable[[], Future[Any] | None],
    ) -> None:
        self._assignment, self._link, self._interruption = assignment, link, interruption
        self._done, self._small_state, self._proof = done, small_state, proof
        self._memory = SnapshotMemory(assignment)
        self._commits = Commits(self._memory.older_every, assignment.plan.resume_step)
        self._state: OptimizerState
        self._snapshots: Snapshots | None = None
        self.newest = assignment.plan.resume_step - 1
        """The newest step that was loaded, or of which a snapshot was taken."""
        self._first_to_commit = self.newest + TRIAL_STEPS * bool(assignment.snapshots.trial)
        """The first step with a snapshot. An update on trial keeps the old snapshot until then."""
        self._has_snapshot: list[bool] = []
        self._interval = 1.0
        self._why_none = ""
        self._objection = ""
        """The reason for which this rank votes against snapshots."""
        self._doubts: set[str] = set()

    # Doing without snapshots.

    def rule_out(self, why: str, *, reports: bool = True) -> None:
        """Take no snapshots at all, unless `why` is empty. All ranks call this before `start`."""
        if why and not self._why_none:
            self._why_none = why
            if reports:
                self._report(1.0, why)

    def give_up(self, why: str) -> None:
        """Recover from checkpoints from now on. Any rank may call this alone, and at any time.

        This rank takes no more snapshots, and the others stop after the next vote. `why` is a
        clause that fits after "because". A trusted job only gets a warning.
        """
        if self._objection or self._why_none or why in self._doubts:
            return
        if self._assignment.config.megatron.is_trusted:
            self._doubts.add(why)
            print(f"WARNING: The snapshots are trusted, although {why.partition('; ')[0]}.")
            return
        self._objection = why
        self._report(1.0, why)
        if self._snapshots is not None:
            self._snapshots.problem = why

    # The start.

    def check_memory(self, state: OptimizerState) -> None:
        """Raise HostMemoryShort unless the snapshots fit into this node's memory."""
        if not self._why_none:
            self._memory.check(state.expected_bytes())

    def start(self, state: OptimizerState, loggers: Loggers, resources: ExitStack) -> Snapshots:
        """Return the rank's snapshots of `state`, which end with `resources`."""
        assignment, self._state = self._assignment, state
        memory = SnapshotWriter(
            assignment.snapshots,
            assignment.node,
            assignment.spec.token,
            assignment.plan.generation,
            assignment.rank,
            assignment.world_size,
            pinned_buffers.OF_PROCESS,
        )
        # A step's logs reach the disk before its snapshot is committed.
        around(memory, "finalize", loggers.once_written)
        self._snapshots = Snapshots(state, memory, self._interruption, are_on=not self._why_none)
        self._snapshots.problem = self._objection
        resources.callback(memory.close)
        resources.callback(self._snapshots.close)
        return self._snapshots

    # Steps.

    def take_if_due(self) -> None:
        """Start the snapshot of a step after which training continues, if it gets one."""
        if self._done() >= self._first_to_commit:
            self._note_interval(self.take())

    def take(self) -> bool:
        """Start a snapshot of the newest step, and return False if no buffer is free for it."""
        assert self._snapshots is not None
        step = self._done()
        slot = self._commits.take_slot(step)
        if slot is not None and self._snapshots.are_on:
            self._snapshots.take(step, slot, self._small_state(), self._proof())
            self.newest = step
        return slot is not None

    def ballot(self) -> list[str]:
        """Begin a vote, and return what this rank has to say about snapshots in it."""
        assert self._snapshots is not None
        under_way = self._commits.begin_vote()
        words = [str(step) for step in under_way if not self._snapshots.is_complete(step)]
        if self._snapshots.are_on and self._snapshots.problem:
            self._report(1.0, self._snapshots.problem)
            words.append(NO_SNAPSHOTS)
        if self._snapshots.are_on and self._commits.needs_memory:
            fits = self._memory.fits_older(self._state.expected_bytes())
            words += [NO_OLDER] * (not fits)
        return words

    def count(self, words: Collection[str]) -> int | None:
        """Act on the result of a vote, and return the step that it commits, if any."""
        assert self._snapshots is not None
        if NO_SNAPSHOTS in words:
            self._snapshots.are_on = False
        incomplete = [int(word) for word in words if word.isdigit()]
        return self._commits.count(incomplete, lacks_memory=NO_OLDER in words)

    def release(self) -> None:
        """Let the agents free the snapshots that the committed one replaces."""
        assert self._snapshots is not None
        if self._commits.committed is not None:
            self._snapshots.release(self._commits.committed, self._commits.older)

    def _note_interval(self, has_snapshot: bool) -> None:
        assert self._snapshots is not None
        self._has_snapshot.append(has_snapshot or not self._snapshots.are_on)
        if len(self._has_snapshot) < INTERVAL_STEPS:
            return
        interval = round(INTERVAL_STEPS / max(1, sum(self._has_snapshot)), 1)
        if interval != self._interval and self._assignment.rank == 0:
            self._report(interval)
        self._has_snapshot, self._interval = [], interval

    def _report(self, interval: float, why_none: str = "") -> None:
        self._interruption.check()
        spec, generation = self._assignment.spec, self._assignment.plan.generation
        self._link.send(SnapshotInterval(generation, spec.member, self._done(), interval, why_none))
