"""The additional invariants of a job on Megatron's loop.

- A snapshot is committed only when each shard is on its node and on the buddy node.
- The committed snapshot is never overwritten.
- A loaded snapshot stays on its nodes until the ranks have committed a later one.
- No committed step is lost, unless both nodes of some shard are lost.
- A job that ends before its last step has saved what it committed, and gives a true reason.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from oracle import Oracle
from sim_process import Process
from sim_save import Shard
from sim_snapshots import SimMemory
from sim_store import SimChange

from everstep.elastic.controller.events import Finish
from everstep.elastic.controller.saves import NO_SAVES
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import (
    AgentRecord,
    Anomaly,
    Fence,
    Leave,
    NodeProgress,
    Order,
    Quiesce,
    StepDone,
    StepTrained,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.elastic.snapshots.held_shards import SlotId
from everstep.health.events import FaultKind

if TYPE_CHECKING:
    from megatron_world import MegatronWorld


class MegatronOracle(Oracle):
    """Knows all. `is_stopped`: somebody has asked the job to stop."""

    def __init__(self, world: MegatronWorld) -> None:
        super().__init__(world.clock, world.disk, world.shape, world.location, NO_SAVES)
        # It knows everstep's own checkpoints only.
        self.saves.rolled_back = lambda plan, **_more: None
        self.avoidance.planned = lambda *_: None
        self.is_stopped = False
        self._world = world
        self._snapshot: SnapshotId | None = None
        """The newest committed one, unless a plan has loaded something else since."""
        self._loaded_from: dict[SnapshotId, list[list[SimMemory]]] = {}
        self._reported_step = self._oldest_kept = -1
        self._stopped_plan = 0
        self._sound_before: int | None = None
        self._given_up: set[str] = set()
        self._addresses: dict[tuple[int, int], str] = {}
        self._stopped_for_drains: set[int] = set()
        self._dismissed: set[str] = set()
        self._last_state: Shard | None = None

    def observe(self, process: Process, change: SimChange, before: Any) -> None:
        if isinstance(change.value, Quiesce) and " leaving: " in change.value.reason:
            self._stopped_for_drains.add(max(self.plans))
            self._clock.check(len(self._stopped_for_drains) <= 8, "a drain stops every new plan")
            # A job that cannot spare its draining nodes stops at once, to save.
            self.avoidance.is_calm = False
        super().observe(process, change, before)
        match change.value:
            case None if isinstance(before, AgentRecord):
                self._given_up.add(before.snapshots)
                for member in before.ready if before.snapshots in self._dismissed else ():
                    self._torn.pop(member, None)
            case AgentRecord() as record:
                self._addresses[record.node, record.life] = record.snapshots
            case Quiesce():
                self._stopped_plan = max(self.plans, default=0)
            case Leave(node, life):
                self._dismissed.add(self._addresses[node, life])
                self._check_leaving(node, self._addresses[node, life])
                # The agent may have run out of time while this order was on its way.
                for member in [
                    it for it in self._torn if (it.device.node, it.life) == (node, life)
                ]:
                    del self._torn[member]
            case NodeProgress(reports=reports):
                for note in reports:
                    if isinstance(note, StepDone) and not self._is_void(note.generation, note.step):
                        self._reported_step = max(self._reported_step, note.step)
                        self._furthest = max(self._furthest, note.step)
                        self._committed_in[note.generation] = note.step
                    if isinstance(note, StepTrained):
                        self._furthest = max(self._furthest, note.step)
                    if isinstance(note, Anomaly) and note.generation == max(self.plans):
                        self.rule_out(note.sound_before)

    def rule_out(self, step: int) -> None:
        """The next plan need not keep `step`, nor a later one."""
        self._sound_before = step if self._sound_before is None else min(step, self._sound_before)

    def _is_void(self, generation: int, step: int) -> bool:
        return any(n > generation and step >= plan.resume_step for n, plan in self.plans.items())

    # Snapshots.

    def _holders(self, snapshot: SnapshotId) -> list[list[SimMemory]]:
        """The memories that are to have each rank's shard."""
        if snapshot in self._loaded_from:
            return self._loaded_from[snapshot]
        plan = self.plans[snapshot.generation]
        servers, buddies = plan.megatron.servers, plan.megatron.buddies
        by_rank = sorted(plan.whole_placement, key=lambda each: plan.megatron_rank(each.coordinate))
        nodes = (member.device.node for _, member in by_rank)
        return [[self._world.memories[servers[n]] for n in (m, buddies.get(m, m))] for m in nodes]

    def commits(self, snapshot: SnapshotId) -> None:
        """A rank takes a snapshot for committed."""
        is_new = self._snapshot is None or snapshot > self._snapshot
        if not is_new or snapshot.generation < max(self.plans):
            return
        self._clock.log("%s is committed", snapshot)
        self._snapshot = snapshot
        servers = self.plans[snapshot.generation].megatron.servers
        self._given_up -= {servers[node] for node in servers if self.avoidance.has_agent(node)}
        for rank, memories in enumerate(self._holders(snapshot)):
            for memory in memories:
                self._clock.check(
                    memory.shards.find(snapshot, rank) is not None,
                    "%s is committed, but node %d lacks the shard of rank %d",
                    *(snapshot, memory.node, rank),
                )

    def commits_loaded(self, plan: Plan) -> None:
        """A rank takes the loaded snapshot for committed, with the copies that it has."""
        loaded, servers = plan.megatron.restore, plan.megatron.servers
        is_new = self._snapshot is None or loaded > self._snapshot
        if is_new and plan.megatron.holders and plan.generation == max(self.plans):
            self._snapshot, memories = loaded, self._world.memories
            self._loaded_from = {
                loaded: [[memories[servers[n]] for n in nodes] for nodes in plan.megatron.holders]
            }

    def _check_leaving(self, node: int, address: str) -> None:
        plan = self.plans.get(max(self.plans, default=0))
        if plan is None or plan.megatron.servers.get(node) != address:
            return
        if plan.generation == self._stopped_plan:
            # Its snapshot may be lost by now. `_check_plan` judges what the next plan loads.
            return
        is_holder = any(node in nodes for nodes in plan.megatron.holders)
        is_saved = self._world.save.newest_step() >= plan.resume_step - 1
        is_replaced = self._snapshot is not None and self._snapshot.generation == plan.generation
        may_leave = is_saved or is_replaced or self._reported_step >= plan.resume_step
        self._clock.check(
            may_leave or not is_holder, "node %d leaves with the loaded snapshot", node
        )

    def overwrites(self, memory: SimMemory, slot: SlotId) -> None:
        """A writer is about to use a slot again."""
        if memory.node not in self.plans[max(self.plans)].megatron.servers:
            # A dropped node may still count a vote of its old plan, which `commits` ignores.
            return
        held = memory.shards._held.get(slot)
        is_committed = held is not None and held.snapshot == self._snapshot
        self._clock.check(not is_committed, "the committed snapshot is overwritten in %s", slot)

    def _is_lost(self, snapshot: SnapshotId) -> bool:
        """Whether both copies of some shard were lost, and not by the controller's choice."""

        def has_lost(memory: SimMemory, rank: int) -> bool:
            is_gone = memory.is_gone or memory.address in self._given_up
            is_damaged = (snapshot, rank) in memory.damaged
            return is_damaged or (is_gone and memory.address not in self._dismissed)

        holders = enumerate(self._holders(snapshot))
        return any(all(has_lost(each, rank) for each in memories) for rank, memories in holders)

    def _owed(self) -> int:
        """The last step that the job must still have."""
        checkpoints = self._world.save.checkpoints
        refused = {fields[:2] for fields in self._entries("checkpoint_refused")}
        steps = [
            step
            for step, generation, _ in self._entries("checkpoint")
            if step in checkpoints
            and not self._is_void(generation, step)
            and (step, generation) not in refused
            and not self._disk.has_failed
        ]
        # A plan may have kept only later snapshots, and all of those may prove corrupt.
        snapshot = self._snapshot if self._is_sound(self._oldest_kept) else None
        if snapshot is not None and not self._is_lost(snapshot):
            steps.append(min(snapshot.step, self._reported_step))
        return max(filter(self._is_sound, steps), default=-1)

    def _is_sound(self, step: int) -> bool:
        return self._sound_before is None or step < self._sound_before

    def _entries(self, event: str) -> list[tuple[Any, ...]]:
        return [entry[1:] for entry in self.journaled if entry[0] == event]

    # Decisions.

    def _check_plan(self, plan: Plan) -> None:
        shape, check, rules = self._shape, self._clock.check, self._shape.megatron
        whole, missing = plan.full_tp_replicas, shape.global_batch_size - sum(plan.batch_split)
        is_short = len(whole) < (plan.full_replicas or shape.replicas)
        allowed = shape.batch_tolerance * shape.global_batch_size * is_short
        check(0 <= missing <= allowed, "the batch is %s", plan.batch_split)
        groups = {replica // rules.replicas_together for replica in whole}
        check(
            rules.fewest_replicas <= len(whole) == len(groups) * rules.replicas_together
            and len(plan.whole_placement) == len(whole) * shape.tensor * shape.stages,
            "the whole replicas %s cannot run",
            whole,
        )
        nodes = {(place[:2], member.device.node) for place, member in plan.placement}
        is_local = len(nodes) == len(dict(nodes))
        check(is_local or shape.rules.tensor_across_nodes, "a tensor-parallel group spans nodes")
        owed = self._owed()
        check(plan.resume_step > owed, "step %d was committed, and is lost: %s", owed, plan.reason)
        if not plan.megatron.holders or plan.rolls_back:
            self._snapshot = None
        self._reported_step = min(self._reported_step, plan.resume_step - 1)
        self._sound_before = None
        kept = plan.megatron.fallback or plan.megatron.restore
        self._oldest_kept = kept.step if kept else -1

    def counts(self, leader: Process, committed: Mapping[Member, int]) -> None:
        """A controller may count a step that came with a snapshot before it is reported."""

    def commands(self, leader: Process, message: Order, seen: int) -> None:
        if leader.name != self._leader or not isinstance(message, Fence):
            return
        is_of_script = message.kind is FaultKind.PROCESS_EXIT
        self._clock.check(
            not is_of_script, "%s is blamed for an error of the script", message.member
        )
        if not message.is_certain:
            super().commands(leader, message, seen)

    def fenced(self, worker: Any) -> None:
        self._clock.check(
            worker.hung
            or worker.dead
            or worker.has_hung_gpu
            or self._is_excused(worker)
            # It was held up, and its pause began late.
            or self._clock.now < worker.excused_until + worker.pause_seconds
            or worker.member in self._wrong,
            f"{worker.member} is fenced, but works",
        )

    def noted(self, process: Process, note: JournalEntry) -> None:
        super().noted(process, note)
        if isinstance(note, CheckpointEntry):
            self.saves.finalized_ones += 1

    # The end.

    def script_ended(self, state: Shard, is_early: bool) -> None:
        """The script has ended well on all ranks."""
        if not is_early:
            self._last_state = state

    def ended(self, finished: Finish, seen: int) -> None:
        world, check = self._world, self._clock.check
        finished = self._check_journal(finished, seen)
        outcome, reason = finished.outcome, finished.reason
        if outcome == "completed":
            is_done = self._last_state == Shard(self._shape.steps - 1)
            check(is_done, "completed, but the script ended with %s", self._last_state)
            return
        is_short = "the job needs" in reason
        is_asked = self.is_stopped or " leaving: " in reason
        if outcome == "halted" or "is launched again without hooks" in reason:
            check(is_short or self._may_halt(reason), reason)
        else:
            check(outcome in ("saved", "interrupted") and (is_asked or is_short), reason)
        check("has not written" not in reason or self.calm_at > 0.0, reason)
        saved, owed = world.save.newest_step(), self._owed()
        check(outcome != "saved" or saved >= 0 or world.has_lost_files, "saved, but nothing is")
        may_lose = not world.checkpoints.is_on or world.has_lost_files or "took too long" in reason
        check(saved >= owed or may_lose, "%s, but step %d is not saved: %s", outcome, owed, reason)

    def _may_halt(self, reason: str) -> bool:
        world = self._world
        is_lost = "there are no checkpoints" in reason and not world.checkpoints.is_on
        is_lost |= "initial weights" in reason
        is_script = "the script failed" in reason and world.script.is_hopeless
        is_late = "were not ready" in reason
        return is_script or is_late or (is_lost and self._owed() < 0)

    def reads(self, run_dir: Path, finished: Finish) -> None:
        # A new leader need not make up for the lost entry about a step that it rolls back.
        undone = (n for n, plan in self.plans.items() if self._is_void(n, plan.resume_step))
        self.journaled -= {("resumed", generation) for generation in undone}
        super().reads(run_dir, finished)
        if finished.outcome != "failed" and not self._disk.has_failed:
            entries = map(json.loads, (run_dir / "journal.jsonl").read_text().splitlines())
            errors = (each for each in entries if each["event"] == "script_error")
            shown = [(each["step"], each["error"].partition(":")[0]) for each in errors]
            self._clock.check(len(shown) == len(set(shown)), "an error is shown twice: %s", shown)
