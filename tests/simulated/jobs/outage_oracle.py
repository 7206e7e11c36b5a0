"""Checks one start of an `OutageRun`, and passes what it sees to `kept_state` and the script.

Besides their invariants and those of the store, a leader drops no node that would have answered in
time, and a job ends only for a true reason.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from oracle import Oracle
from sim_process import Process
from sim_save import Shard
from sim_store import SimChange

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import QuarantinedEntry
from everstep.elastic.protocol.journal.job import SnapshotAwaitedEntry
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    Failed,
    Finalized,
    NodeProgress,
    Stop,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import SnapshotId

if TYPE_CHECKING:
    from outage_world import OutageWorld

SLOW_SECONDS = 20.0
"""An agent whose lease lives may be silent for this long, and keep its place."""


class OutageOracle(Oracle):
    def __init__(self, world: OutageWorld) -> None:
        super().__init__(world)
        self.avoidance.is_calm = False
        self._kept = world.kept
        self._has_waited = False
        self._stop: Stop | None = None

    def observe(self, process: Process, change: SimChange, before: Any) -> None:
        match change.value:
            case Adopt(plan) if not self.plans:
                self._announced = plan.generation
            case Failed() as failed:
                self._world.script.reported(failed.member)
            case Stop() as stop:
                self._stop = stop
                self._kept.goes_on_without_absent_nodes(has_waited=self._has_waited)
            case None if isinstance(before, AgentRecord):
                self._world.script.harmed(before.devices)
                if process.name == self._leader:
                    self._check_dropped(before)
            case NodeProgress(reports=reports):
                for report in reports:
                    if isinstance(report, Finalized):
                        self._kept.reported(report.checkpoint.step)
        super().observe(process, change, before)

    def _check_dropped(self, record: AgentRecord) -> None:
        node, life = self._world.agent_at(record.rendezvous)
        agent = self._world.agents[node]
        is_silent = self._kept.seconds_away(agent.process) >= SLOW_SECONDS
        is_gone = agent.life != life or not agent._listens
        self._clock.check(is_silent or is_gone, "node %d is dropped, but is only slow", node)

    def noted(self, process: Process, note: JournalEntry) -> None:
        super().noted(process, note)
        self._has_waited |= isinstance(note, SnapshotAwaitedEntry)
        if isinstance(note, QuarantinedEntry):
            self._world.script.quarantined(note.device)

    def commits(self, snapshot: SnapshotId) -> None:
        super().commits(snapshot)
        self._kept.committed(snapshot)

    def _owed(self) -> int:
        """`KeptState` asks for more."""
        return -1

    def _check_plan(self, plan: Plan) -> None:
        super()._check_plan(plan)
        self._kept.goes_on_without_absent_nodes(has_waited=self._has_waited)
        self._kept.resumes(plan)
        self._has_waited = False
        has_saved = bool(self._world.save.checkpoints)
        self._clock.check(plan.resume_step or not has_saved, "a run that has saved starts anew")

    def outcome(self) -> str:
        """Check how the start has ended, now that all agents are gone."""
        world, check = self._world, self._clock.check
        end = self._stop or world.finished or Stop("no leader ended it", "killed")
        how = f"{end.outcome}: {end.reason}"
        check(end.outcome != "failed", how)
        self._kept.exits(how)
        if end.outcome == "completed":
            last = self._shape.steps - 1
            is_saved = world.save.checkpoints.get(last) == Shard(last)
            check(is_saved, "completed, but the last step has no checkpoint")
        elif "initial weights" in end.reason:
            step, where = self._kept.newest()
            check(step < 0, "the job gives up, but step %d was %s: %s", step, where, how)
            return "lost"
        elif end.outcome == "halted":
            is_short = "the job needs" in end.reason or "were not ready" in end.reason
            is_storage = "be read" in end.reason and bool(world.save.outages)
            is_layout = world.script.trouble == "layout" and "OutOfMemory" in end.reason
            check(is_short or not is_layout, "the job halts although it fits on all GPUs: %s", how)
            check(is_short or is_storage or world.script.explains(end.reason), how)
        return end.outcome
