"""A real controller of a job, driven event by event.

`MegatronStage` plays the agents, with what their memory holds, and the ranks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Any

import journals
from builders import devices_of, failed, limits, step_done
from journals import fields_of
from msgspec.structs import replace

from everstep.elastic.agent.progress import fresh_status, updated_status
from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.base.events import (
    Effect,
    Event,
    FindSnapshots,
    Finish,
    ForgetNode,
    ForgetPlan,
    NodeLost,
    Send,
    SnapshotsFound,
    Tick,
)
from everstep.elastic.controller.controller import DEFAULT_RERUNS, Controller
from everstep.elastic.controller.takeover import read_snapshot
from everstep.elastic.planning.shape.job_shape import (
    JobShape,
    PlacementRules,
    ScriptRules,
)
from everstep.elastic.planning.verdicts import (
    CheckEvidence,
    ask_for_second_step,
    find_dispute,
    judge,
)
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.journal.encoding import ENTRY_DECODER, encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import ResumedEntry
from everstep.elastic.protocol.keys import agent_key, key_of, plan_key
from everstep.elastic.protocol.messages import (
    AgentRecord,
    Anomaly,
    Failed,
    Finalized,
    NodeProgress,
    NodeReport,
    PhaseDone,
    Quiesced,
    RecoveryChecked,
    RecoveryPhase,
    ScriptEnded,
    ScriptRaised,
    SnapshotWritten,
    StoreMessage,
    WriteSnapshot,
)
from everstep.elastic.protocol.pair_tests import PairTested, RunPairTest
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.protocol.topology import INCARNATIONS_PER_LIFE, Member
from everstep.elastic.run_files.journal import Recorder
from everstep.health.events import DeviceId

LIMITS = limits(max_recoveries=30)
SAVES = CheckpointConfig(location="/save", every_steps=100, timeout_seconds=30.0)


def shape_of(
    tensor: int = 2,
    stages: int = 1,
    replicas: int = 3,
    batch: int = 12,
    across_nodes: bool = True,
    **rules: Any,
) -> JobShape:
    placement = PlacementRules(tensor_across_nodes=across_nodes)
    megatron = ScriptRules(**rules)
    return JobShape(tensor, stages, replicas, batch, 1, 1000, rules=placement, megatron=megatron)


class MegatronStage:
    """By default three replicas of two ranks, each on a node of its own, whose first generation
    runs. `effects` are all so far, and `memory` has the ranks that each node holds of each
    snapshot. With `successors`, a new leader takes over before every event but a tick. A
    `recorder` writes the real journal. `on_disk` is what the leader finds in --save, or None if
    that stalls. The agents of the `late` nodes have yet to register."""

    def __init__(
        self,
        shape: JobShape | None = None,
        spares: int = 0,
        checkpoints: CheckpointConfig = SAVES,
        successors: bool = False,
        journaled: tuple[tuple[Any, ...], ...] | Journaled = (),
        runs: bool = True,
        recorder: Recorder | None = None,
        on_disk: tuple[HeldSnapshot, ...] | None = (),
        reruns: RerunConfig = DEFAULT_RERUNS,
        limits: HealthConfig = LIMITS,
        per_node: int = 0,
        now: float = 0.0,
        late: Collection[int] = (),
    ) -> None:
        self.shape = shape or shape_of()
        self.devices = devices_of(self.shape, per_node, spares)
        self.checkpoints, self.successors = checkpoints, successors
        self.now = now
        self.on_disk, self.reruns, self.limits = on_disk, reruns, limits
        self.saved_steps: tuple[int, ...] = ()
        """The checkpoints that the leader finds in --save."""
        self.effects: list[Effect] = []
        self.memory: defaultdict[int, dict[SnapshotId, set[int]]] = defaultdict(dict)
        self.results: dict[SnapshotId, tuple[StepResult, ...]] = {}
        self.ready = {device: Member(device, 1) for device in self.devices}
        self.processes: dict[Member, tuple[Any, ...]] = {}
        """What the workers answer about their processes, if these are not simply new."""
        self.lives = {device.node: 1 for device in self.devices}
        self.broken_links: set[int] = set()
        """The nodes that fail the pair test."""
        self.answers_tests = True
        self._stored: dict[str, Any] = {}
        self._recorder = recorder
        if not isinstance(journaled, Journaled):
            journaled = journals.journaled(*journaled)
        self._journaled = recorder.journaled if recorder else journaled
        self._statuses: dict[Member, Any] = {}
        self.succeed()
        for node in self.lives:
            if node not in late:
                self.record(node)
        if runs:
            self.run()

    def succeed(self) -> None:
        """Another controller takes over, from the store and the journal alone."""
        recorded = read_snapshot(self._stored.values())
        settings = self.limits, self.now, recorded, self.checkpoints, self.reruns
        self.controller = Controller(self.shape, self.devices, *settings)
        self._keep(self.controller.begin(self._journaled, self.now))
        if recorded.stop_requested is not None:
            self._keep(self.controller.handle(recorded.stop_requested, self.now))

    def handle(self, event: Event) -> list[Effect]:
        """The controller handles one event. Returns what it does about that."""
        if self.successors and not self.finish and not isinstance(event, Tick):
            self.succeed()
        if isinstance(event, NodeLost):
            self._stored.pop(agent_key("job", event.node), None)
        elif isinstance(event, StoreMessage):
            self._stored[key_of("job", event)] = event
        effects = self.controller.handle(event, self.now)
        self._keep(effects)
        return effects

    def _keep(self, effects: list[Effect]) -> None:
        self.effects += effects
        for effect in effects:
            if isinstance(effect, Send):
                self._stored[key_of("job", effect.message)] = effect.message
            elif isinstance(effect, ForgetNode):
                self._stored.pop(agent_key("job", effect.node), None)
            elif isinstance(effect, ForgetPlan):
                self._stored.pop(plan_key("job", effect.generation), None)
            elif self._recorder is not None:
                self._recorder.record(self.now, effect)
                self._recorder.write()
            elif isinstance(effect, JournalEntry):
                self._journaled.add(
                    ENTRY_DECODER.decode(encode_entry(replace(effect, at=self.now)))
                )
        for order in (it.message for it in effects if isinstance(it, Send)):
            if isinstance(order, RunPairTest) and self.answers_tests:
                self._test_pairs(order)
        if FindSnapshots() in effects and self.on_disk is not None:
            self._keep(
                self.controller.handle(SnapshotsFound(self.on_disk, self.saved_steps), self.now)
            )

    def _test_pairs(self, order: RunPairTest) -> None:
        successors, self.successors = self.successors, False
        for pair in order.pairs:
            fails = any(member.device.node in self.broken_links for member in pair.members)
            for member in pair.members:
                self.report(
                    member.device.node, PairTested(order.at, member, 1.0, "timeout" * fails)
                )
        self.handle(Tick())
        self.successors = successors

    def wait(self, seconds: float = 0.25) -> list[Effect]:
        self.now += seconds
        return self.handle(Tick())

    # What the controller has done.

    @property
    def plan(self) -> Plan:
        assert self.controller.plan is not None, "there is no plan yet"
        return self.controller.plan

    @property
    def ranks(self) -> list[Member]:
        plan = self.plan
        return [m for _, m in sorted(plan.placement, key=lambda a: plan.megatron_rank(a[0]))]

    @property
    def finish(self) -> Finish | None:
        return next((each for each in self.effects if isinstance(each, Finish)), None)

    def sent(self, kind: type) -> list[Any]:
        messages = (each.message for each in self.effects if isinstance(each, Send))
        return [each for each in messages if isinstance(each, kind)]

    def entries(self, event: str) -> list[Any]:
        entries = (each for each in self.effects if isinstance(each, JournalEntry))
        return [fields_of(each) for each in entries if each.event == event]

    # Agents.

    def record(self, node: int, **fields: Any) -> None:
        devices = tuple(device for device in self.devices if device.node == node)
        ready = tuple(self.ready[device] for device in devices if device in self.ready)
        address = {"rendezvous": f"node{node}:7", "snapshots": f"node{node}:9"}
        self.handle(AgentRecord(node, self.lives[node], devices, ready, **address, **fields))

    def kill(self, device: DeviceId, **record: Any) -> Member:
        """A worker fails, and its agent writes a record with these fields."""
        return self.fail(failed(self.ready[device], self.now), **record)

    def fail(self, report: Failed, **record: Any) -> Member:
        """Like `kill`, for any kind of failure."""
        member = self.ready.pop(device := report.failure.device)
        self._statuses.pop(member, None)
        self.handle(report)
        self.record(device.node, **record)
        return member

    def replace(self, member: Member) -> None:
        self.ready[member.device] = Member(member.device, member.incarnation + 1)
        self.record(member.device.node)

    def lose_node(self, node: int) -> None:
        self.ready = {d: m for d, m in self.ready.items() if d.node != node}
        self.memory.pop(node, None)
        self.handle(NodeLost(node, "its agent's lease ended"))

    def node_returns(self, node: int) -> None:
        incarnation = self.lives[node] * INCARNATIONS_PER_LIFE + 1
        self.lives[node] += 1
        self.ready |= {d: Member(d, incarnation) for d in self.devices if d.node == node}
        self.record(node)

    def answer(self, *nodes: int) -> None:
        """These agents answer the newest announcement; by default all that are alive."""
        generation = self.controller.generation
        for node in nodes or [n for n in self.lives if agent_key("job", n) in self._stored]:
            members = (m for device, m in self.ready.items() if device.node == node)
            workers = tuple(
                Quiesced(generation, m, self.now, *self.processes.get(m, ())) for m in members
            )
            held = tuple(
                HeldSnapshot(
                    snapshot,
                    self._world_size(snapshot),
                    tuple(sorted(ranks)),
                    self.results.get(snapshot, ()),
                )
                for snapshot, ranks in self.memory[node].items()
            )
            self.handle(NodeReport(generation, node, workers, held))

    def answer_and_retry(self) -> None:
        """All agents answer. After a repeated error, they write the snapshot and wait."""
        writes, retries = len(self.sent(WriteSnapshot)), len(self.entries("retry"))
        self.answer()
        if len(self.sent(WriteSnapshot)) > writes and not self.plan.megatron.saves_first:
            self.write_snapshot()
        for retry in self.entries("retry")[retries:]:
            self.wait(retry["seconds"])

    def write_snapshot(self, problem: str = "") -> None:
        order = self.sent(WriteSnapshot)[-1]
        successors, self.successors = self.successors, False
        for node in sorted(set(order.writers)):
            self.report(node, SnapshotWritten(node, order.snapshot, problem))
        self.handle(Tick())
        self.successors = successors

    def _world_size(self, snapshot: SnapshotId) -> int:
        return len(self.controller.plans[snapshot.generation].whole_placement)

    # Ranks.

    def report(self, node: int, *notes: Any, **fields: Any) -> list[Effect]:
        for note in (each for each in notes if hasattr(each, "member")):
            known = self._statuses.get(note.member, fresh_status(note.member))
            self._statuses[note.member] = updated_status(known, note)
        statuses = tuple(s for m, s in self._statuses.items() if m.device.node == node)
        return self.handle(NodeProgress(node, notes, statuses, **fields))

    def run(self) -> None:
        """All ranks start, and commit a snapshot of their own if they loaded one."""
        plan = self.plan
        if plan.megatron.restore is not None:
            self.memory.clear()
            self.snapshot(plan.resume_step - 1)
        for member in self.ranks:
            done = (PhaseDone(plan.generation, member, phase, self.now) for phase in RecoveryPhase)
            self.report(member.device.node, *done)

    def snapshot(self, step: int, *, copied: bool = True) -> None:
        buddies, snapshot = self.plan.megatron.buddies, SnapshotId(self.plan.generation, step)
        for rank, member in enumerate(self.ranks[: len(self.plan.whole_placement)]):
            node = member.device.node
            for holder in (node, buddies.get(node, node) if copied else node):
                self.memory[holder].setdefault(snapshot, set()).add(rank)

    def commit(self, step: int, ended_at: float | None = None) -> None:
        self.memory.clear()
        self.snapshot(step)
        plan = self.plan
        for place, member in sorted(plan.placement, key=lambda a: plan.megatron_rank(a[0])):
            done = step_done(
                plan.generation, member, step, ended_at or self.now, replica=place.replica
            )
            self.report(member.device.node, done)
        resumed = ResumedEntry(at=self.now, generation=plan.generation, step=step)
        if self._recorder is None and resumed not in self._journaled:
            self._journaled.add(resumed)

    def check(self, result: StepResult) -> bool:
        """The ranks judge a step, and return whether they stop. A second step has equal values."""
        check, earlier = self.plan.megatron.check, self.plan.megatron.verdicts
        seen, second_step = CheckEvidence(result, "float32"), None
        own, *others = judge(check, seen, earlier)
        if dispute := find_dispute(check, seen, earlier, own):
            self.commit(result.step)
            own, second_step = ask_for_second_step(dispute, replace(result, step=result.step + 1))
        for member in self.ranks[:2]:
            checked = RecoveryChecked(self.plan.generation, member, (own, *others), second_step)
            self.report(member.device.node, checked)
        return own.stops_ranks

    def finalize(self, step: int) -> None:
        first = self.ranks[0]
        self.report(
            first.device.node, Finalized(CheckpointId(step, self.plan.generation), first, 9)
        )

    def script_ends(self, step: int, rank: int = 0, **how: bool) -> None:
        member = self.ranks[rank]
        self.report(member.device.node, ScriptEnded(self.plan.generation, member, step, **how))

    def weights_differ(self, step: int, sound_before: int) -> None:
        first, found = self.ranks[0], (AnomalyKind.WEIGHTS, Diagnosis.PERSISTENT, Remedy.ROLLBACK)
        rest = (), "the hashes differ", 0.0, 0.0, sound_before
        self.report(first.device.node, Anomaly(self.plan.generation, first, step, 0, *found, *rest))
        self.answer()

    def raises(self, step: int, *ranks: int, error: str = "ValueError: bad sample") -> None:
        """These ranks raise, and all agents answer the announcement that follows."""
        generation, members = self.plan.generation, self.ranks
        for rank in ranks:
            text = f"{error} on rank {rank}"
            raised = ScriptRaised(generation, members[rank], step, text, f"Traceback\n{text}")
            self.report(members[rank].device.node, raised)
        self.answer_and_retry()
