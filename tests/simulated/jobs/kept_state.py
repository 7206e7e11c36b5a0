"""The invariant that a job keeps the state that it has trained.

The job never resumes from, or exits with, an older state than the newest one that was complete on
living nodes or intact on disk, except in a rollback that it decided and journaled, or when no
storage could be written.

This is judged by what the world did, whatever the job believes. A copy of a shard counts from the
moment that it reaches a node until a newer state is safe or the world takes it away. So it still
counts after its agent has freed it, has exited, or has let a notice pass without saving.

The rollbacks are those away from corrupt weights, and those without a node that was truly out of
reach. For a committed step, the job must have journaled its wait for that node. There is one more:
a recovery from memory does not look at storage, so its plan may redo the uncommitted steps of a
checkpoint that the failure kept from being reported. It may also repeat an uncommitted step to
check itself.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from clock import Clock
from sim_process import Process
from sim_save import Files, Outage, SaveDirectory, Shard
from sim_snapshots import SimMemory

from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.held_shards import SlotId

AWAITED_SECONDS = 100.0
"""A job waits at least this long for a node with the only copy of a committed step."""
SAVING_SECONDS = 20.0
"""The end of a notice, in which a node and its storage must work for the node to owe a save."""
WRITING_SECONDS = 12.0
"""Ranks train on during a notice. A shard that arrives in these last seconds may stay unsaved."""
UNWRITABLE = Outage.FULL, Outage.BROKEN, Outage.STALLS


@dataclass(slots=True)
class _Copies:
    by_rank: dict[int, set[Process]] = field(default_factory=lambda: defaultdict(set))
    is_committed: bool = False
    arrived_at: dict[Process, float] = field(default_factory=dict)


class KeptState:
    """Knows every copy of every sound state, over all starts of a run."""

    def __init__(self, clock: Clock, save: SaveDirectory) -> None:
        self._clock, self._save = clock, save
        self._snapshots: dict[Files, _Copies] = {}
        self._saved_in: dict[int, tuple[int, int]] = {}
        """The start and the generation that wrote the checkpoint of each step."""
        self._unreported: set[int] = set()
        self._resumed: dict[tuple[int, int], int] = {}
        self._away: dict[Process, tuple[float, float]] = {}
        self._killed_at: dict[Process, float] = {}
        self._ended: set[Process] = set()

    # What the job does.

    def copied(self, memory: SimMemory, slot: SlotId, world_size: int, shard: Shard) -> None:
        if shard.corrupt_since is None:
            files = Files(self._save.start, SnapshotId(slot.generation, shard.step), world_size)
            copies = self._snapshots.setdefault(files, _Copies())
            copies.by_rank[slot.rank].add(memory.process)
            copies.arrived_at[memory.process] = self._clock.now

    def committed(self, snapshot: SnapshotId) -> None:
        """Each shard of a snapshot is on two nodes, so the older ones may be freed."""
        # During a notice they are still owed, in case this one comes too late to be saved.
        if self._killed_at.keys() <= self._ended:
            self._snapshots = {f: c for f, c in self._snapshots.items() if f.snapshot >= snapshot}
        for files, copies in self._snapshots.items():
            copies.is_committed |= files.snapshot == snapshot

    def saved(self, generation: int, step: int) -> None:
        self._saved_in[step] = self._save.start, generation
        self._unreported.add(step)

    def reported(self, step: int) -> None:
        self._unreported.discard(step)

    def exited(self, agent: Process, patience: float) -> None:
        """An agent exits of its own accord. It may once it has tried to save for `patience`."""
        self._ended.add(agent)
        # The last attempt may be a pause of 30 seconds ago.
        if self._unwritable_seconds(patience) >= patience - 35.0:
            self._lose(agent)

    # What the world does.

    def destroyed(self, agent: Process) -> None:
        """An agent dies without notice, unless it has ended before."""
        if agent not in self._ended:
            self._ended.add(agent)
            self._lose(agent)

    def given_notice(self, agent: Process, seconds: float) -> None:
        self._killed_at.setdefault(agent, self._clock.now + seconds)

    def _leaves_soon(self, agent: Process) -> bool:
        return self._killed_at.get(agent, math.inf) < self._clock.now + SAVING_SECONDS / 2

    def terminated(self, agent: Process) -> None:
        """An agent is killed after a notice. It may leave a shard to a node that stays."""
        self._ended.add(agent)
        if self._unwritable_seconds(SAVING_SECONDS) or agent.was_stopped_within(SAVING_SECONDS):
            self._lose(agent)
        for copies in self._snapshots.values():
            if copies.arrived_at.get(agent, -math.inf) > self._clock.now - WRITING_SECONDS:
                self._lose(agent, copies)
            for holders in copies.by_rank.values():
                if any(not self._leaves_soon(other) for other in holders - self._ended):
                    holders.discard(agent)

    def out_of_reach(self, agent: Process, seconds: float) -> None:
        """An agent is too slow to answer, or cut off, from now on."""
        now = self._clock.now
        since, until = self._away.get(agent, (now, now))
        self._away[agent] = since if now <= until else now, max(until, now + seconds)

    def seconds_away(self, agent: Process) -> float:
        """For how long an agent has been out of reach, if it still is or has only just returned."""
        since, until = self._away.get(agent, (0.0, 0.0))
        return min(until, self._clock.now) - since if self._clock.now < until + 5.0 else 0.0

    def _lose(self, agent: Process, *only: _Copies) -> None:
        for copies in only or self._snapshots.values():
            for holders in copies.by_rank.values():
                holders.discard(agent)

    def _unwritable_seconds(self, within: float) -> float:
        now = self._clock.now
        return sum(
            max(0.0, min(until, now) - max(since, now - within))
            for kind, since, until in self._save.outages
            if kind in UNWRITABLE
        )

    # The checks.

    def goes_on_without_absent_nodes(self, *, has_waited: bool) -> None:
        """The job makes a plan or ends. `has_waited`: its journal says that it awaited nodes."""
        for agent in self._away:
            seconds = self.seconds_away(agent)
            for copies in self._snapshots.values() if seconds else ():
                if not copies.is_committed or (has_waited and seconds >= AWAITED_SECONDS):
                    self._lose(agent, copies)

    def resumes(self, plan: Plan) -> None:
        step, where = self.newest(self._unreported if plan.megatron.holders else ())
        known = plan.megatron.check and plan.megatron.check.known
        is_repeated = known and not any(
            copies.is_committed and files.snapshot.step >= known.step
            for files, copies in self._snapshots.items()
        )
        self._clock.check(
            plan.resume_step > step or is_repeated,
            "the job resumes at step %d, but step %d was %s: %s",
            *(plan.resume_step, step, where, plan.reason),
        )
        self._resumed[self._save.start, plan.generation] = plan.resume_step
        restored = self._snapshots.items() if plan.megatron.holders else ()
        self._snapshots = {
            files: copies
            for files, copies in restored
            if copies.is_committed or files.snapshot == plan.megatron.restore
        }

    def exits(self, how: str) -> None:
        """The last agent of a start is gone."""
        (step, where), saved = self.newest(), self._save.newest_step()
        what = "the job exits with step %d, but step %d was %s: %s"
        self._clock.check(saved >= step, what, saved, step, where, how)
        self._snapshots.clear()

    def newest(self, redone: Collection[int] = ()) -> tuple[int, str]:
        """The last step that the job must still have, and where it is or was."""
        states = (
            (step, where)
            for origin, step, where in self._states(redone)
            if not any(later > origin and step >= first for later, first in self._resumed.items())
        )
        return max(states, default=(-1, "the start"))

    def _states(self, redone: Collection[int]) -> Iterator[tuple[tuple[int, int], int, str]]:
        save = self._save
        for step, state in save.checkpoints.items():
            if state.corrupt_since is None and step not in {*save.damaged, *redone}:
                yield self._saved_in[step], step, "intact in a checkpoint"
        for (start, (generation, step), _), shards in save.complete().items():
            if shards[0].corrupt_since is None:
                yield (start, generation), step, "intact in a snapshot on disk"
        for files, copies in self._snapshots.items():
            if all(copies.by_rank[rank] for rank in range(files.world_size)):
                how = "committed" if copies.is_committed else "complete"
                generation, step = files.snapshot
                yield (files.start, generation), step, f"{how} on living nodes"
