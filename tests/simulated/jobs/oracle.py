"""The oracle, which checks the invariants of a simulated run at every event.

Unlike the processes of the run, it sees everything at once: the history of the store, what each
leader knows, and what each rank does. The main invariants are these:

- Only the leader gives orders, plans follow each other, and none has a worker that has failed.
- An agent without a record soon returns or is dropped.
- A healthy worker is not killed, and ranks that can continue are not reported as deadlocked.
- A loaded snapshot stays on its nodes until the ranks have committed a later one.
- No committed step is lost, unless both nodes of some shard are lost.
- While nothing fails, checkpoints come at their interval.
- A job that ends before its last step has saved what it committed, and gives a true reason.

`snapshot_oracle`, `avoidance` and `files_oracle` have the rest.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from avoidance import Avoidance
from files_oracle import FilesOracle, check_duration
from sim_process import Process
from sim_ranks import SimRank, SimWorker
from sim_save import Shard
from sim_store import SimChange
from snapshot_oracle import SnapshotOracle
from store_port import JOB

from everstep.elastic.controller.base.events import Finish
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.entry import EntryId, JournalEntry
from everstep.elastic.protocol.keys import leader_key, permit_key, stop_key
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    Anomaly,
    Failed,
    Fence,
    Finalized,
    Leave,
    NodeProgress,
    NodeReport,
    Order,
    Quiesce,
    StepDone,
    StepTrained,
    WholePlan,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange, changed
from everstep.elastic.protocol.plan_history import generation_of
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId, FaultKind

if TYPE_CHECKING:
    from world import World

EXCUSE_SECONDS = 12.0
"""So long after a disturbance a worker that works may still be taken for one that hangs."""
NEWS_SECONDS = 1.0
"""The time in which a leader hears that a stall is over, from a heartbeat and through the store."""
SAVE_SECONDS = 12.0
"""No undisturbed save takes longer, with the start of the ranks and the steps before it."""
LOOK_SECONDS = 0.5
"""The time between two looks at an agent without a record."""
DROP_SECONDS = 2.0
"""The time in which a leader reads the store, and drops an agent that it no longer waits for."""


class Oracle:
    """All checks of a simulated run."""

    def __init__(self, world: World) -> None:
        self._world, self._clock = world, world.clock
        self._shape, self._disk = world.shape, world.disk
        self.calm_at = 0.0
        """When the last disturbance of the store, the network or an agent ends."""
        self.is_stopped = False
        """Whether somebody has asked the job to stop."""
        self.plans: dict[int, Plan] = {}
        self.journaled: set[EntryId] = set()
        self._deposed: set[EntryId] = set()
        """The entries of leaders that had lost their lease, which may never reach the file."""
        self.avoidance = Avoidance(world.clock, world.shape)
        self.snapshots = SnapshotOracle(world, self.plans)

        # Leaders and their orders.
        self.leaders = 0
        self._leader: str | None = None
        self._announcements: set[int] = set()
        self._announced = 1
        self._whole_plan = self._stopped_plan = 0
        self._stopped_for_drains: set[int] = set()
        self._intended: dict[tuple[str, int], Plan] = {}

        # Workers. The values are revisions of the store.
        self._workers: dict[Member, SimWorker] = {}
        self._absent: dict[str, tuple[SimChange, AgentRecord]] = {}
        """The deleted records of the agents that may yet return, by their permits."""
        self._barred: set[str] = set()
        """The permits that a leader has deleted."""
        self._dropped_by: defaultdict[str, set[Member]] = defaultdict(set)
        """The workers of those agents, of whose loss that leader needs no watch to tell it."""
        self._failed: dict[Member, int] = {}
        self._lost: dict[Member, int] = {}
        self._torn: dict[Member, int] = {}
        """The workers that had a rank when they were lost with their agent."""
        self._answered: dict[tuple[int, Member], int] = {}
        self._wrong: set[Member] = set()
        """The workers that are to be killed although they work, as they do so wrongly."""
        self._lost_devices: dict[tuple[DeviceId, int], int | None] = {}
        self._reported_failures: set[EntryId] = set()

        # Steps.
        self._furthest = -1
        """The last step that was ever reported, even in a history that was given up."""
        self._committed_in: dict[int, int] = {}
        self._reported_step = self._oldest_kept = -1
        self._sound_before: int | None = None
        self._last_state: Shard | None = None
        self._saves_since = 0.0
        """The time of the last checkpoint, or of a later plan."""
        self._lines: dict[int, int] = {}
        """The generation in the line of each step."""
        self._unread = -1
        """The last step that was committed when a leader began and could not read the files."""

    # Workers and ranks.

    def exists(self, worker: SimWorker) -> None:
        """A process was started."""
        member = worker.member
        heals_at = self._lost_devices.get((member.device, member.life), -1)
        self._clock.check(
            heals_at is not None and heals_at <= self._furthest,
            "%s starts, but its device is lost until step %s",
            *(member, heals_at),
        )
        self._workers[member] = worker

    def lost(self, member: Member, heals_at: int | None) -> None:
        """The device of `member` is lost, for its agent's life or until a step is reported."""
        self._lost_devices[member.device, member.life] = heals_at

    def fenced(self, worker: SimWorker) -> None:
        """An agent obeys the order to kill a worker."""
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

    def waits_no_more(self, rank: SimRank) -> None:
        """By now a leader has ended a wait of this rank that nothing else would end."""
        worker = self._workers[rank.member]
        is_over = rank.is_dead or worker.dead or self._announced > rank.plan.generation
        self._clock.check(is_over or self._is_excused(worker), "%s is left waiting", rank.member)

    def let_go(self, node: int, life: int) -> None:
        """An agent exits because it takes its node for handed over."""
        is_dismissed = self.snapshots.addresses[node, life] in self.snapshots.dismissed
        self._clock.check(is_dismissed, "node %d leaves, and no leader has let it go", node)

    def _is_excused(self, worker: SimWorker) -> bool:
        return self._clock.now < max(worker.excused_until, self.calm_at + EXCUSE_SECONDS)

    def commits(self, snapshot: SnapshotId) -> None:
        """A rank takes a snapshot for committed."""
        self.snapshots.commits(snapshot)
        every = self._world.checkpoints.every_seconds
        if isinstance(every, float) and self.avoidance.is_calm and not self._disk.has_failed:
            late = self._clock.now - self._saves_since - every - SAVE_SECONDS
            self._clock.check(late < 0.0, "no checkpoint is complete for %.1f s too long", late)

    def script_ended(self, state: Shard, is_early: bool) -> None:
        """The script has ended well on all ranks."""
        if not is_early:
            self._last_state = state

    # What is written to the store.

    def observe(self, process: Process, change: SimChange, before: Any) -> None:
        """A write to the store, by whom and instead of what.

        An agent is lost once its record and its permit are both gone, and then stays so.
        """
        if isinstance(record := change.value or before, AgentRecord):
            permit = permit_key(JOB, record.node, record.life)
            if change.value is not None:
                self._clock.check(permit not in self._barred, "%s is back after its drop", permit)
                self._absent.pop(permit, None)
            elif self._world.store.value(permit) is not None:
                self._absent[permit] = change, record
                self._follow_absence(permit, change, self.leaders, 0.0, 0.0)
                return
        elif "/permits/" in change.key and change.value is None:
            self._barred.add(change.key)
            if change.key in self._absent:
                deletion, record = self._absent.pop(change.key)
                self._dropped_by[process.name].update(record.ready)
                self._observe(process, replace(deletion, revision=change.revision), record)
        self._observe(process, change, before)

    def _follow_absence(
        self, permit: str, deletion: SimChange, term: int, waited: float, silent: float
    ) -> None:
        """Check that an agent returns or is dropped in time, and sooner if it does not answer.

        Only the time under one undisturbed leader counts.
        """
        world = self._world
        change, record = self._absent.get(permit, (None, None))
        if change is not deletion or world.store.value(stop_key(JOB)) is not None:
            return
        is_led = any(
            it.name == self._leader and not (it.dead or it.stopped) and world.store.keeps_up(it)
            for it in (host.process for host in world.candidates)
        )
        if not is_led or term != self.leaders or self._disk.trouble is not None:
            waited = silent = 0.0
        if world.agents[record.node].serves(record.life):
            silent = 0.0
        lease = world.agent_health.lease_seconds
        # A new leader first outwaits the claim on the files.
        slack = world.limits.leader_lease_seconds / 2 + DROP_SECONDS
        # The leader counts its looks, each of which also takes a round trip to the store.
        is_in_time = waited <= 1.5 * lease + slack and silent <= lease / 3 + slack
        says = "node %d has had no record for %.1f s, and is not dropped"
        self._clock.check(is_in_time, says, record.node, waited)
        again = permit, deletion, self.leaders, waited + LOOK_SECONDS, silent + LOOK_SECONDS
        self._clock.after(LOOK_SECONDS, self._follow_absence, *again)

    def _observe(self, process: Process, change: SimChange, before: Any) -> None:
        value, check = change.value, self._clock.check
        self.avoidance.observe(change, before)
        self.snapshots.observe(change, before)
        if change.key == leader_key(JOB):
            self._leader = value
            return
        if isinstance(value, Order):
            check(process.name == self._leader, f"{process.name} wrote {change.key}, not leading")
        match value:
            case None if isinstance(before, AgentRecord):
                self._lose_agent(before, change.revision)
            case None if isinstance(before, Adopt | PlanChange):
                gone, kept = generation_of(before), self._whole_plan
                check(gone < kept, f"plan {gone} is gone before {kept}")
            case WholePlan(plan):
                check(plan == self.plans[plan.generation], f"plan {plan.generation} is another one")
                self._whole_plan = plan.generation
            case Quiesce():
                self._announce(value, is_repeated=value == before)
            case Adopt() | PlanChange():
                plan = value.plan if isinstance(value, Adopt) else self._changed(process, value)
                check(before in (None, value), f"plan {plan.generation} is written twice")
                self._check_order(plan)
                self._check_plan(plan)
                self.plans[plan.generation] = plan
                self._saves_since = self._clock.now
            case Leave(node, life):
                self._check_leaving(node, self.snapshots.addresses[node, life])
                # The agent may have run out of time while this order was on its way.
                for member in list(self._torn):
                    if (member.device.node, member.life) == (node, life):
                        del self._torn[member]
            case Failed():
                check(self._workers[value.member].dead, f"{value.member} is reported, but lives")
                self._failed.setdefault(value.member, change.revision)
            case NodeProgress():
                for report in value.reports:
                    self._record(report)
            case NodeReport():
                for answer in value.workers:
                    check(
                        answer.generation == value.generation,
                        "%s is said to have stopped for %d, but answered %d",
                        *(answer.member, value.generation, answer.generation),
                    )
                    self._answered.setdefault((value.generation, answer.member), change.revision)

    def _lose_agent(self, record: AgentRecord, revision: int) -> None:
        self._lost |= dict.fromkeys(record.ready, revision)
        if self.plans and record.snapshots not in self.snapshots.dismissed:
            placed = self.plans[max(self.plans)].members
            self._torn |= dict.fromkeys(placed.intersection(record.ready), revision)

    def _announce(self, order: Quiesce, *, is_repeated: bool) -> None:
        self._clock.check(
            order.generation > self._announced or is_repeated,
            f"generation {order.generation} was announced after {self._announced}",
        )
        self._announcements.add(order.generation)
        self._announced, self._stopped_plan = order.generation, max(self.plans, default=0)
        if " leaving: " in order.reason:
            self._stopped_for_drains.add(self._stopped_plan)
            self._clock.check(len(self._stopped_for_drains) <= 8, "a drain stops every new plan")

    def _record(self, report: object) -> None:
        match report:
            case StepDone() if not self._is_void(report.generation, report.step):
                self._reported_step = max(self._reported_step, report.step)
                self._furthest = max(self._furthest, report.step)
                known = self._committed_in.get(report.generation, -1)
                self._committed_in[report.generation] = max(known, report.step)
            case Finalized():
                self._saves_since = self._clock.now
            case StepTrained():
                self._furthest = max(self._furthest, report.step)
            case Anomaly() if report.generation == max(self.plans):
                self.rule_out(report.sound_before)

    def rule_out(self, step: int) -> None:
        """The next plan need not keep `step`, nor a later one."""
        self._sound_before = step if self._sound_before is None else min(step, self._sound_before)

    def _is_void(self, generation: int, step: int) -> bool:
        return any(n > generation and step >= plan.resume_step for n, plan in self.plans.items())

    def _check_leaving(self, node: int, address: str) -> None:
        plan = self.plans.get(max(self.plans, default=0))
        if plan is None or plan.megatron.servers.get(node) != address:
            return
        if plan.generation == self._stopped_plan:
            # Its snapshot may be lost by now. `_check_plan` judges what the next plan loads.
            return
        is_holder = any(node in nodes for nodes in plan.megatron.holders)
        is_saved = self._world.save.newest_step() >= plan.resume_step - 1
        committed = self.snapshots.committed
        is_replaced = committed is not None and committed.generation == plan.generation
        may_leave = is_saved or is_replaced or self._reported_step >= plan.resume_step
        self._clock.check(
            may_leave or not is_holder, "node %d leaves with the loaded snapshot", node
        )

    # Plans.

    def _changed(self, leader: Process, change: PlanChange) -> Plan:
        self._clock.check(
            change.base == max(self.plans),
            f"plan {change.generation} changes plan {change.base}, not the newest one",
        )
        plan = changed(self.plans[change.base], change)
        same = plan == self._intended[leader.name, plan.generation]
        self._clock.check(same, f"plan {change.generation} is not what the leader had")
        return plan

    def _check_order(self, plan: Plan) -> None:
        check, newest = self._clock.check, max(self.plans, default=0)
        check(plan.generation > newest, f"plan {plan.generation} follows {newest}")
        check(
            plan.generation == self._announced,
            f"plan {plan.generation} answers announcement {self._announced}",
        )
        failed = {("failure", str(member)) for member in plan.members}
        check(not failed & self.journaled, f"failed {failed & self.journaled} are placed")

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
            self.snapshots.committed = None
        self._reported_step = min(self._reported_step, plan.resume_step - 1)
        self._sound_before = None
        kept = plan.megatron.fallback or plan.megatron.restore
        self._oldest_kept = kept.step if kept else -1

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
        snapshot = self.snapshots.committed if self._is_sound(self._oldest_kept) else None
        if snapshot is not None and not self.snapshots.is_lost(snapshot):
            steps.append(min(snapshot.step, self._reported_step))
        return max(filter(self._is_sound, steps), default=-1)

    def _is_sound(self, step: int) -> bool:
        return self._sound_before is None or step < self._sound_before

    def _entries(self, event: str) -> list[tuple[Any, ...]]:
        return [entry[1:] for entry in self.journaled if entry[0] == event]

    # What a leader does, knowing the store up to revision `seen`.

    def led(self) -> None:
        """Another leader begins. Where the files cannot be read, it does not know which lines they
        lack."""
        self.leaders += 1
        if self._disk.trouble is not None:
            self._unread = max(self._committed_in.values(), default=-1)

    def planned(self, leader: Process, plan: Plan, seen: int) -> None:
        """A leader is about to publish a plan."""
        self.avoidance.planned(leader.name, plan, seen)
        self._intended[leader.name, plan.generation] = plan
        gone = {m for known in (self._failed, self._lost) for m, at in known.items() if at <= seen}
        gone |= self._dropped_by[leader.name]
        self._clock.check(not plan.members & gone, "failed %s are placed", {*plan.members & gone})

    def counts(self, leader: Process, committed: Mapping[Member, int]) -> None:
        """What a leader considers committed, in the history that was not rolled back."""
        if leader.name != self._leader:
            return
        since = max((number for number, plan in self.plans.items() if plan.rolls_back), default=0)
        steps = [step for generation, step in self._committed_in.items() if generation >= since]
        # A step that came with a snapshot counts before it is reported.
        steps += [plan.resume_step - 1 for number, plan in self.plans.items() if number >= since]
        newest, counted = max(steps, default=-1), max(committed.values(), default=-1)
        self._clock.check(counted <= newest, "step %d counts, but %d is the last", counted, newest)

    def commands(self, leader: Process, message: Order, seen: int) -> None:
        """A leader is about to give an order."""
        check = self._clock.check
        if isinstance(message, FailureRecord):
            self.avoidance.bans(leader.name, message)
        if leader.name != self._leader:
            # The store refuses what is ordered by one who lost the lead, and may know less.
            return
        match message:
            case Fence(member, kind):
                is_of_script = kind is FaultKind.PROCESS_EXIT
                check(not is_of_script, "%s is blamed for an error of the script", member)
                if message.is_certain:
                    return
                if kind is FaultKind.SDC:
                    self._wrong.add(member)
                    return
                answered = self._answered.get((self._announced, member))
                is_silent = answered is None or answered > seen
                check(is_silent, "%s is fenced, but answered %d", member, self._announced)
            case Quiesce() if message.reason.startswith("all workers wait for each other"):
                for member in self.plans[max(self.plans)].members:
                    goes_on = self._goes_on(self._workers[member])
                    check(not goes_on, "everybody is said to wait, but %s can continue", member)

    def _goes_on(self, worker: SimWorker) -> bool:
        """Whether its rank is at work, however slowly, and its heartbeats have shown that."""
        rank = worker.rank
        if worker.dead or worker.doing() is None or rank.waits_since is not None:
            return False
        if self._clock.now < rank.stalled_until + NEWS_SECONDS:
            return False
        is_starting = rank.state.step < rank.plan.resume_step
        return not (self._is_excused(worker) or (worker.hung and is_starting))

    def noted(self, process: Process, note: JournalEntry) -> None:
        """A process writes to the journal. Who leads no more may not know it yet."""
        self.avoidance.noted(process.name, note)
        identity = note.identity
        if identity is not None and process.name == self._leader:
            self.journaled.add(identity)
        elif identity is not None:
            self._deposed.add(identity)

    def finds(self, entries: Iterable[JournalEntry]) -> None:
        """A new leader reads these, which its predecessor may have written just after its lease."""
        self.journaled.update(
            entry.identity for entry in entries if entry.identity in self._deposed
        )

    def step_written(self, step: int, generation: int, seconds: float) -> None:
        """A leader makes the line of a step, which took `seconds`."""
        check_duration(self._clock, f"step {step}", seconds)
        self._lines[step] = generation

    # The end.

    def ended(self, finished: Finish, seen: int) -> None:
        """The job is over: everything is done, or there is a true reason why it cannot be."""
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

    def _check_journal(self, finished: Finish, seen: int) -> Finish:
        """The journal has all that it must; returns how the job ended, whatever its files did."""
        check = self._clock.check
        if finished.outcome == "failed" and self._disk.is_failing:
            outcome, _, reason = finished.reason.partition(": ")
            check("could not be written" in reason, finished.reason)
            finished = Finish(outcome, reason)
        self._reported_failures = {
            ("failure", str(member)) for member, at in self._failed.items() if at <= seen
        }
        torn = {("failure", str(member)) for member, at in self._torn.items() if at <= seen}
        expected = self._reported_failures | torn
        expected |= {("plan", generation) for generation in self.plans}
        expected |= {("quiesce", generation) for generation in self._announcements}
        missing = sorted(expected - self.journaled)
        check(not missing, f"the journal lacks {missing}")
        return finished

    def expected_steps(self) -> list[int]:
        """The steps that a completed job has trained."""
        return list(range(self._shape.steps))

    def reads(self, run_dir: Path, finished: Finish) -> None:
        """Check the run's files."""
        if finished.outcome == "failed":
            return
        files = FilesOracle(self._clock, self._disk, run_dir)
        files.check_steps(self.plans)
        # A leader that lives on writes its lines once the disk works again.
        may_lose = self._disk.has_failed and self.leaders > 1
        if finished.outcome == "completed":
            # A successor cannot make the lines of steps whose plan is deleted.
            outdated = {step for step, each in self._lines.items() if each < self._whole_plan}
            outdated.update(range(self._unread + 1))
            files.check_complete(self.expected_steps(), outdated if may_lose else set())
        # A new leader need not make up for the lost entry about a step that it rolls back.
        undone = (n for n, plan in self.plans.items() if self._is_void(n, plan.resume_step))
        journaled = self.journaled - {("resumed", generation) for generation in undone}
        kept = set() if may_lose else journaled
        files.check_journal(self._reported_failures | kept)
        files.check_saves_on_demand()
        files.check_summary(finished.outcome)
