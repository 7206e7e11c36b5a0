"""The invariants of a run, checked at every event: what the README promises of any job.

The oracle sees everything at once, which nobody in the run does: what is in the store and since
when, what each worker holds, and what its values should be.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pieces
from avoidance import Avoidance
from clock import Clock
from pieces import Piece, mix
from saves_oracle import SavesOracle
from sim_clocks import SKEW_SECONDS
from sim_disk import SimDisk
from sim_location import SimLocation
from sim_process import Process
from sim_store import SimChange
from sim_worker import SimWorker

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Finish
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.journal.encoding import entry_from_json
from everstep.elastic.protocol.journal.entry import EntryId, JournalEntry
from everstep.elastic.protocol.keys import leader_key
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    CheckpointRefused,
    Failed,
    Fence,
    Finalized,
    NodeProgress,
    NodeReport,
    Order,
    Quiesce,
    Stop,
    WholePlan,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange, changed
from everstep.elastic.protocol.plan_history import generation_of, newest_return
from everstep.elastic.protocol.session import StepPoint
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.run_reader import RunReader
from everstep.health.events import DeviceId, FaultKind
from everstep.ntp.layout.atoms import USUAL_AXES

JOB = "job"
EXCUSE_SECONDS = 12.0
"""So long after a disturbance a worker that works may still be taken for one that hangs."""


class Oracle:
    """Knows all.

    `calm_at` is when the last disturbance of store, network or agents ends; `journaled` are the
    entries that leaders wrote. Until `result_lost_until`, or until all groups are to be severed,
    somebody may wait for a result that is lost, longer than a leader waits for answers.
    """

    def __init__(
        self,
        clock: Clock,
        disk: SimDisk,
        shape: JobShape,
        location: SimLocation,
        checkpoints: CheckpointConfig,
    ) -> None:
        self._disk = disk
        self.calm_at = self.result_lost_until = 0.0
        self.plans: dict[int, Plan] = {}
        self._returns: dict[int, Plan] = {}
        self.journaled: set[EntryId] = set()
        # By step: its samples when it was last prepared for; by generation, where it ended.
        self.sizes: dict[int, int] = {}
        self._ends: dict[int, dict[int, int]] = {-1: {0: 0}}
        self.announcements: set[int] = set()
        self.avoidance = Avoidance(clock, shape)
        self.saves = SavesOracle(clock, location, shape, checkpoints, self.reference)
        self._clock = clock
        self._shape = shape
        self._pieces = pieces.pieces_of(shape)
        self._reference = [
            {
                (stage, piece): pieces.initial(piece, stage)
                for stage in range(shape.stages)
                for piece in self._pieces
            }
        ]
        self._committed: dict[Member, int] = {}
        # Ever, also in a history that was given up.
        self._furthest = -1
        self._committed_in: dict[int, int] = {}
        self._prepared: dict[tuple[int, int], dict[Member, tuple[int, ...]]] = {}
        self._whole: set[tuple[int, int]] = set()
        self._announced = 1
        self._whole_plan = 0
        self._intended: dict[tuple[str, int], Plan] = {}
        self._leader: str | None = None
        # The newest step that was committed when a leader began and could not read the files.
        self._unread = -1
        self._failed: dict[Member, int] = {}
        self._lost: dict[Member, int] = {}
        self._torn: dict[Member, int] = {}
        self._answered: dict[tuple[int, Member], int] = {}
        self._processes: dict[Member, SimWorker] = {}
        # Workers that are to be killed although they work, as they do so wrongly.
        self._wrong: set[Member] = set()
        self._stopped: set[Member] = set()
        self._lines: dict[int, int] = {}
        self._lost_devices: dict[tuple[DeviceId, int], int | None] = {}

    def exists(self, worker: SimWorker) -> None:
        """A process was started."""
        member = worker.member
        heals_at = self._lost_devices.get((member.device, member.life), -1)
        self._clock.check(
            heals_at is not None and heals_at <= self._furthest,
            "%s starts, but its device is lost until step %s",
            *(member, heals_at),
        )
        self._processes[member] = worker

    def lost(self, member: Member, heals_at: int | None) -> None:
        """The device of `member` is lost, for its agent's life or until a step is committed."""
        self._lost_devices[member.device, member.life] = heals_at

    @property
    def restores(self) -> int:
        """How often the job went back."""
        return len(self._returns)

    # What is written.

    def observe(self, process: Process, change: SimChange, before: Any) -> None:
        """A write to the store, by whom and instead of what."""
        value, check = change.value, self._clock.check
        self.avoidance.observe(change, before)
        if change.key == leader_key(JOB):
            self._leader = value
            return
        if isinstance(value, Order):
            check(process.name == self._leader, f"{process.name} wrote {change.key}, not leading")
        match value:
            case None:
                if isinstance(before, AgentRecord):
                    self._lost |= dict.fromkeys(before.ready, change.revision)
                    newest = self.plans.get(max(self.plans, default=0))
                    placed = {member for _, member in newest.placement} if newest else set()
                    self._torn |= dict.fromkeys(placed.intersection(before.ready), change.revision)
                elif isinstance(before, Adopt | PlanChange):
                    gone, kept = generation_of(before), self._whole_plan
                    check(gone < kept, f"plan {gone} is gone before {kept}")
            case WholePlan(plan):
                check(plan == self.plans[plan.generation], f"plan {plan.generation} is another one")
                self._whole_plan = plan.generation
            case Quiesce(generation):
                self.announcements.add(generation)
                self.saves.disturbed()
                if value.abort_all:
                    self.result_lost_until = 0.0
                check(
                    generation > self._announced or value == before,
                    f"generation {generation} was announced after {self._announced}",
                )
                self._announced = generation
            case Adopt() | PlanChange():
                plan = value.plan if isinstance(value, Adopt) else self._changed(process, value)
                check(before in (None, value), f"plan {plan.generation} is written twice")
                newest = max(self.plans, default=0)
                check(plan.generation > newest, f"plan {plan.generation} follows {newest}")
                check(
                    plan.generation == self._announced,
                    f"plan {plan.generation} answers announcement {self._announced}",
                )
                failed = {("failure", str(each.member)) for each in plan.participants}
                check(not failed & self.journaled, f"failed {failed & self.journaled} are placed")
                self._check_plan(plan)
                if plan.rolls_back:
                    self._returns[plan.generation] = plan
                    self.saves.rolled_back(plan)
                self.plans[plan.generation] = plan
            case Failed():
                member = Member(value.failure.device, value.failure.incarnation)
                check(self._processes[member].dead, f"{member} is reported, but lives")
                self._failed.setdefault(member, change.revision)
            case NodeProgress():
                for report in value.reports:
                    if isinstance(report, CheckpointRefused):
                        self.saves.refused(report.tier, report.checkpoint)
                    if isinstance(report, Finalized):
                        self.saves.reported(report.checkpoint)
            case NodeReport():
                for answer in value.workers:
                    key = value.generation, answer.member
                    self._answered.setdefault(key, change.revision)
            case _:
                return

    def _changed(self, leader: Process, change: PlanChange) -> Plan:
        self._clock.check(
            change.base == max(self.plans),
            f"plan {change.generation} changes plan {change.base}, not the newest one",
        )
        plan = changed(self.plans[change.base], change)
        same = plan == self._intended[leader.name, plan.generation]
        self._clock.check(same, f"plan {change.generation} is not what the leader had")
        return plan

    # What a leader decides, knowing the store up to revision `seen`.

    def planned(self, leader: Process, plan: Plan, seen: int) -> None:
        """A leader is about to publish a plan."""
        self.avoidance.planned(leader.name, plan, seen)
        gone = {m for known in (self._failed, self._lost) for m, at in known.items() if at <= seen}
        self._intended[leader.name, plan.generation] = plan
        placed = {assignment.member for assignment in plan.participants}
        self._clock.check(not placed & gone, f"failed {_names(placed & gone)} are placed")

    def counts(self, leader: Process, committed: Mapping[Member, int]) -> None:
        """What the controller of a leader takes for committed, in the history that goes on."""
        if leader.name != self._leader:
            return
        since = newest_return(self.plans)
        steps = [step for generation, step in self._committed_in.items() if generation >= since]
        if since:
            steps.append(self.plans[since].resume_step - 1)
        newest, counted = max(steps, default=-1), max(committed.values(), default=-1)
        self._clock.check(counted <= newest, "step %d counts, but %d is the last", counted, newest)

    def led(self) -> None:
        """Another leader begins. Where the files cannot be read, it does not know which lines they
        lack."""
        if self._disk.trouble is not None:
            self._unread = max(self._committed_in.values(), default=-1)

    def commands(self, leader: Process, message: Order, seen: int) -> None:
        """A leader is about to give an order."""
        if leader.name != self._leader:
            # The store refuses what is ordered by one who lost the lead, and may know less.
            return
        match message:
            case Fence(member, FaultKind.SDC):
                self._wrong.add(member)
            case Fence():
                answered = self._answered.get((self._announced, message.member))
                self._clock.check(
                    answered is None or answered > seen,
                    f"{message.member} is fenced, but answered {self._announced}",
                )
            case Quiesce() if message.abort_all:
                for member in {member for _, member in self.plans[max(self.plans)].placement}:
                    worker = self._processes[member]
                    waits = worker.machine.awaits_plan or worker.groups.waits_since() is not None
                    self._clock.check(
                        waits or worker.hung or worker.dead or self._is_excused(worker),
                        f"everybody is said to wait, but {member} goes on",
                    )
            case Stop():
                self._stopped = {m for m, worker in self._processes.items() if not worker.dead}
            case _:
                return

    def noted(self, process: Process, note: JournalEntry) -> None:
        """A process writes to the journal. Who leads no more may not know it yet."""
        self.avoidance.noted(process.name, note)
        identity = note.identity
        if identity is not None and process.name == self._leader:
            self.journaled.add(identity)

    def step_written(self, step: int, generation: int, seconds: float) -> None:
        """A leader makes the line of a step, which took `seconds`."""
        self.took(f"step {step}", seconds)
        self._lines[step] = generation

    def fenced(self, worker: SimWorker) -> None:
        """An agent obeys the order to kill a worker."""
        in_vain = (
            self._clock.now < self.result_lost_until and worker.groups.waits_since() is not None
        )
        self._clock.check(
            worker.hung
            or worker.dead
            or in_vain
            or self._is_excused(worker)
            or self._clock.now < worker.waited_until + EXCUSE_SECONDS
            or worker.member in self._wrong,
            f"{worker.member} is fenced, but works",
        )

    def waits_no_more(self, worker: SimWorker, since: float) -> None:
        """By now a wait that nothing else would end, and that began before `since`, is over."""
        began = worker.groups.waits_since()
        self._clock.check(
            began is None or began > since or worker.dead or self._is_excused(worker),
            f"{worker.member} is left waiting",
        )

    def _is_excused(self, worker: SimWorker) -> bool:
        return self._clock.now < max(worker.excused_until, self.calm_at + EXCUSE_SECONDS)

    def _check_plan(self, plan: Plan) -> None:
        check = self._clock.check
        check(
            self._is_batch(sum(plan.batch_split)),
            f"the batch {plan.batch_split} is not the global batch",
        )
        checked: list[object] = []
        for replica in plan.layout.replicas:
            if any(shards is replica.shards for shards in checked):
                continue
            checked.append(replica.shards)
            for axis in USUAL_AXES:
                owners = Counter(
                    atom
                    for slot in replica.active
                    for atoms in replica.shards.owned(axis, slot)
                    for atom in range(atoms.start, atoms.stop)
                )
                whole = self._shape.counts.of(axis)
                check(
                    len(owners) == whole and set(owners.values()) <= {1},
                    f"{axis} of replica {replica.replica}: {owners}",
                )
        for each in plan.kept_gradients.kept if plan.kept_gradients else ():
            ep_group, then = plan.ep_group_of(each.replica), self.plans[each.generation]
            check(
                plan.ep_group_row(ep_group) == then.ep_group_row(ep_group)
                and all(
                    plan.kept_from(r.replica) == each.generation for r in plan.by_ep_group[ep_group]
                ),
                f"team {ep_group} goes on from gradients that are not those of all its replicas",
            )
        since = newest_return(self.plans)
        if plan.rolls_back:
            answered = [m for generation, m in self._answered if generation == plan.generation]
            workers = [w for w in map(self._processes.__getitem__, answered) if not w.dead]
            whole = any(self._is_held(layout, workers) for layout in _layouts(workers, since))
            check(not whole, f"{plan.generation} goes back, but all is held: {plan.reason}")
            return
        for assignment in plan.participants:
            worker = self._processes[assignment.member]
            if worker.machine.layout_generation > since and not worker.dead:
                furthest = _furthest(worker)
                check(
                    plan.resume_step > furthest,
                    f"{worker.member} holds step {furthest}, to resume at {plan.resume_step}",
                )

    def _is_batch(self, samples: int) -> bool:
        full = self._shape.global_batch_size
        return full * (1 - self._shape.batch_tolerance) <= samples <= full

    def took(self, what: str, seconds: float) -> None:
        """A figure of the run's files: something took `seconds`."""
        # Of times on two hosts, each may be wrong by as much as wall clocks differ.
        possible = -SKEW_SECONDS <= seconds <= self._clock.now + SKEW_SECONDS
        self._clock.check(possible, "%s is said to have taken %.1f s", what, seconds)

    # What workers do.

    def prepared(self, worker: SimWorker) -> None:
        """A worker holds its reduced gradients."""
        key = worker.machine.generation, worker.machine.session.step
        self._prepared.setdefault(key, {})[worker.member] = tuple(worker.gradient.samples)
        plan, step = worker.machine.plan, key[1]
        if plan.generation == max(self._ends.setdefault(step, {plan.generation: 0}) | {key[0]: 0}):
            self.sizes[step] = plan.size_of(step)
        first = plan.first_of(step)
        first = step * self._shape.global_batch_size if first is None else first
        before = self._ends[step - 1]
        ended = before[max(each for each in before if each <= plan.generation)]
        self._clock.check(first == ended, "step %d begins with %d, not %d", step, first, ended)
        self._ends[step][plan.generation] = first + plan.size_of(step)

    def votes(self, worker: SimWorker) -> None:
        """A worker holds the vote of its step, and is about to commit."""
        plan, step, check = worker.machine.plan, worker.machine.session.step, self._clock.check
        assert plan is not None
        member, generation = worker.member, plan.generation
        prepared = self._prepared[generation, step]
        check(
            len(prepared) == len(plan.placement),
            "%s commits step %d of generation %d, for which only %s are prepared",
            *(member, step, generation, list(prepared)),
        )
        if (generation, step) not in self._whole:
            self._check_batch(plan, step)
            self._whole.add((generation, step))
        check(
            worker.answered <= generation,
            "%s commits in generation %d, but answered %d",
            *(member, generation, worker.answered),
        )
        for newer in range(generation + 1, max(self.plans) + 1):
            check(
                newer not in self.plans or step <= self.plans[newer].resume_step,
                "%s commits step %d in generation %d, but generation %d resumed before",
                *(member, step, generation, newer),
            )

    def _check_batch(self, plan: Plan, step: int) -> None:
        """The workers of a replica have the same samples, and the replicas the batch together."""
        prepared = self._prepared[plan.generation, step]
        batch: list[int] = []
        for replica, row in plan.rows.items():
            samples = {prepared[member] for _, member in row}
            self._clock.check(
                len(samples) == 1,
                "step %d: the slots of replica %d computed %s",
                *(step, replica, samples),
            )
            batch += next(iter(samples))
        self._clock.check(
            sorted(batch) == list(range(plan.size_of(step))) and self._is_batch(len(batch)),
            "step %d was computed from the samples %s",
            *(step, sorted(batch)),
        )

    def committed(self, worker: SimWorker) -> None:
        """A worker committed: it is the next step of this process, and its values are right."""
        before = self._committed.get(worker.member, -1)
        after = worker.machine.session.committed
        check = self._clock.check
        check(after > before, "%s went from step %d to %d", worker.member, before, after)
        check(worker.machine.session.point is StepPoint.IDLE, "%s is in a step", worker.member)
        self._committed[worker.member] = after
        self._furthest = max(self._furthest, after)
        self._committed_in[worker.machine.generation] = after
        self.saves.committed()
        self._check_reference(worker)

    def switched(self, worker: SimWorker, plan: Plan) -> None:
        """A worker changed its layout: it holds what it owns, with the right values."""
        owned = set(pieces.owned(self._shape, plan, worker.slot))
        wrong = worker.values.keys() ^ owned
        self._clock.check(not wrong, "%s holds %s too much or too little", worker.member, wrong)
        committed = self._committed[worker.member] = worker.machine.session.committed
        self._clock.check(
            not plan.rolls_back or committed == plan.resume_step - 1,
            "%s goes on behind step %d, restored for step %d",
            *(worker.member, committed, plan.resume_step),
        )
        self.saves.disturbed()
        self._check_reference(worker)

    def reference(self, done: int) -> dict[tuple[int, Piece], int]:
        """What all values should be after so many steps, by stage and piece."""
        while len(self._reference) <= done:
            step, size = len(self._reference) - 1, self._shape.global_batch_size
            last = self._reference[-1]
            self._reference.append({p: mix(v, step, size) for p, v in last.items()})
        return self._reference[done]

    def _check_reference(self, worker: SimWorker) -> None:
        done = worker.machine.session.committed + 1
        expected, stage = self.reference(done), worker.held_at.stage
        wrong = [p for p, value in worker.values.items() if expected[stage, p] != value]
        self._clock.check(
            not wrong,
            "%s after step %d: %s differ from the reference",
            worker.member,
            done - 1,
            wrong,
        )

    # The end.

    def ended(self, finished: Finish, seen: int) -> None:
        """The job is over: everything is done, or there is a true reason why it cannot be.

        Who ended it knew the store up to revision `seen`.
        """
        check = self._clock.check
        finished = self._check_journal(finished, seen)
        self.saves.ended(finished)
        gone = self._failed.keys() | self._lost.keys()
        workers = [self._processes[member] for member in self._stopped - gone]
        if finished.outcome == "completed":
            last = self._shape.steps - 1
            placed = {a.member for a in self.plans[max(self.plans)].placement}
            behind = [
                f"{w.member} at {w.machine.session.committed}"
                for w in workers
                if w.member in placed
                and w.machine.layout_generation
                and w.machine.session.committed < last
            ]
            check(not behind, f"completed, but {behind} lack step {last}")
            unwritten = sorted(set(range(last + 1)) - self._lines.keys())
            unwritten = [step for step in unwritten if step > self._unread]
            check(not unwritten, f"completed, but no line tells of steps {unwritten}")
            return
        if finished.outcome == "saved":
            check(" leaving: " in finished.reason, f"saved: {finished.reason}")
            steps = (w.machine.session.committed for w in workers if w.machine.layout_generation)
            self.saves.holds(max(steps, default=-1))
            return
        if finished.outcome == "interrupted":
            # Something else went wrong, and the node left before its work could be saved.
            disturbed = self.calm_at > 0.0 or bool(self._failed)
            is_true = disturbed and " leaving: " in finished.reason
            check(is_true, f"interrupted: {finished.reason}")
            return
        check(finished.outcome == "halted", f"ended as {finished.outcome}: {finished.reason}")
        check("recoveries" not in finished.reason, f"gave up: {finished.reason}")
        layouts = _layouts(workers, newest_return(self.plans))
        whole = any(self._is_held(layout, workers) for layout in layouts)
        whole = whole and "no slot (TP rank) has a worker" not in finished.reason
        if "its last checkpoint could not be saved" in finished.reason:
            whole = whole and not self.saves.location_has_failed
        check(not whole, f"halted although all is held: {finished.reason}")

    def _check_journal(self, finished: Finish, seen: int) -> Finish:
        """The journal has all that it must; returns how the job ended, whatever its files did."""
        check = self._clock.check
        # The last attempt to write may have failed just before the disk was well again.
        unwell = self._disk.trouble or self._clock.now < self._disk.well_since + 1.0
        if finished.outcome == "failed" and unwell:
            outcome, _, reason = finished.reason.partition(": ")
            check("could not be written" in reason, finished.reason)
            finished = Finish(outcome, reason)
        self._reported = {("failure", str(m)) for m, at in self._failed.items() if at <= seen}
        expected = {
            ("failure", str(member))
            for known in (self._failed, self._torn)
            for member, at in known.items()
            if at <= seen
        }
        expected |= {("plan", generation) for generation in self.plans}
        expected |= {("quiesce", generation) for generation in self.announcements}
        missing = sorted(expected - self.journaled)
        check(not missing, f"the journal lacks {missing}")
        return finished

    def reads(self, run_dir: Path, finished: Finish) -> None:
        """The run's files, as any program reads them that knows only that they are JSON.

        What a leader could not write is lost with it, unless the store has it too.
        """
        check = self._clock.check
        if finished.outcome == "failed":
            return
        lines: dict[str, list[dict[str, Any]]] = {"journal.jsonl": [], "steps.jsonl": []}
        for name, found in lines.items():
            content = (run_dir / name).read_bytes()
            check(not content or content.endswith(b"\n"), f"{name} has no end")
            for number, line in enumerate(content.splitlines(), start=1):
                try:
                    found.append(json.loads(line))
                except ValueError:
                    check(False, f"line {number} of {name} is torn: {line!r}")
        steps = [line["step"] for line in lines["steps.jsonl"]]
        check(steps == sorted(set(steps)), f"the files have the steps {steps}")
        for line in lines["steps.jsonl"]:
            void = [
                generation
                for generation, plan in self._returns.items()
                if line["generation"] < generation and line["step"] >= plan.resume_step
            ]
            # A leader that could not write may be lost, and the plan be deleted after that.
            known = not void or self._disk.has_failed
            check(known, f"the line {line} was taken back by {void}")
        if finished.outcome == "completed":
            # A successor cannot make the lines of steps whose plan is deleted.
            outdated = {step for step, each in self._lines.items() if each < self._whole_plan}
            outdated.update(range(self._unread + 1))
            lost = outdated.difference(steps) if self._disk.has_failed else set()
            expected = [step for step in range(self._shape.steps) if step not in lost]
            check(steps == expected, f"the files have the steps {steps}")
        # A worker that was lost with its node may be reported after that, in another way.
        written = Counter(
            (identity, entry.get("kind"))
            for entry in lines["journal.jsonl"]
            if (identity := entry_from_json(entry).identity) is not None
        )
        twice = [identity for (identity, _), times in written.items() if times > 1]
        check(not twice or self._disk.has_failed, f"the file of the journal has twice {twice}")
        entries = {identity for identity, _ in written}
        known = self._reported if self._disk.has_failed else self._reported | self.journaled
        check(known <= entries, f"the file of the journal lacks {known - entries}")
        summary = json.loads((run_dir / "summary.json").read_bytes())
        plans = [entry["at"] for entry in lines["journal.jsonl"] if entry["event"] == "plan"]
        starts = [entry["at"] for entry in lines["journal.jsonl"] if entry["event"] == "start"]
        if plans:
            length = lines["journal.jsonl"][-1]["at"] - min(plans[:1] + starts)
            spent = sum(summary["ledger"].values())
            check(
                abs(spent - length) < 0.01 or self._disk.has_failed,
                f"the ledger has {spent} of {length} s",
            )
        step_metrics = JobStats()
        for entry in RunReader(run_dir).read():
            step_metrics.add(entry)
        check(not step_metrics.unknown, f"a reader would not know {step_metrics.unknown}")
        condition = step_metrics.condition
        check(condition == finished.outcome, f"a reader would take the job for {condition}")
        for failure in summary["failures"]:
            for figure in ("detect_seconds", "recover_seconds"):
                if failure[figure] is not None:
                    self.took(f"{figure} of {failure['id']}", failure[figure])

    def _is_held(self, layout: int, workers: Sequence[SimWorker]) -> bool:
        """Whether all state is held in the layout of that generation, of the newest step."""
        held: set[tuple[int, Piece]] = set()
        newest = -1
        for worker in workers:
            if layout == worker.machine.layout_generation:
                held |= {(worker.held_at.stage, piece) for piece in worker.values}
            elif layout == worker.machine.pending_generation:
                held |= {(worker.pending_at.stage, piece) for piece in worker.pending or ()}
            else:
                continue
            newest = max(newest, _furthest(worker))
        return held == set(self._reference[0]) and newest == max(map(_furthest, workers))


def _layouts(workers: Iterable[SimWorker], since: int) -> set[int]:
    """The generations of whose layout some worker holds state, from `since` on."""
    machines = [worker.machine for worker in workers]
    layouts = {m.layout_generation for m in machines} | {m.pending_generation for m in machines}
    return {layout for layout in layouts - {0} if layout >= since}


def _furthest(worker: SimWorker) -> int:
    """The newest step that this worker knows to be decided."""
    return max(worker.machine.session.committed, worker.machine.session.voted)


def _names(members: Iterable[Member]) -> str:
    return ", ".join(str(member) for member in sorted(members))
