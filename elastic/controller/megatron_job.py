"""A job that runs Megatron's own loop, as the controller knows it.

Pure. It goes through the same phases as any `Job`, and differs in this:

- **State** is in the agents' memory, so a plan waits for the report of every agent.
- **A generation restarts all ranks.** So the job waits for a replacement worker that is being
  started, rather than shrink now and grow again a moment later.
- **With too few GPUs** the agents write the snapshot to disk, and the job waits for devices.
- **The script ends the job.** A job that is to end sooner has its ranks save and exit. If they are
  gone, a last generation saves the snapshot as a checkpoint, or else the agents write it. If the
  end has a deadline, the agents write it first, as new ranks may take too long to start.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Collection, Iterable, Mapping
from itertools import takewhile

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.anomalies import describe
from everstep.elastic.controller.ending import SAYS_MORE, Ending, end
from everstep.elastic.controller.events import Effect, JournalEntry, Send
from everstep.elastic.controller.generations import Job
from everstep.elastic.controller.journal_entries import EntryId
from everstep.elastic.controller.megatron_saves import MegatronSaves
from everstep.elastic.controller.script_errors import ScriptErrors
from everstep.elastic.controller.snapshot_writes import SnapshotWrites
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.megatron_planner import (
    Restart,
    State,
    fallback_for,
    newest_state,
    plan_restart,
    states_in_memory,
)
from everstep.elastic.planning.situation import Situation
from everstep.elastic.planning.whole_replicas import rules_of
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.elastic.protocol.messages import (
    Anomaly,
    Fence,
    PhaseDone,
    RecoveryPhase,
    SaveRequested,
    ScriptEnded,
    ScriptRaised,
    ScriptReport,
    SnapshotDamaged,
    SnapshotInterval,
    SnapshotWritten,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import Doubt, NoPlan, Plan
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.health.events import FaultKind
from everstep.health.hangs import Cause
from everstep.health.words import duration
from everstep.ntp.layout.groups import Coordinate

SAVE_ATTEMPTS = 3
"""So many last generations may fail to save a checkpoint before the agents write the snapshot."""
WRITING_SHARE = 0.25
"""If nothing is saved when this share of checkpoint.grace_seconds is left, the ranks are stopped
and the agents write the snapshot."""


class MegatronJob(Job):
    """The job, beginning with what is known of it."""

    saves: MegatronSaves

    def _prepare(self, checkpoints: CheckpointConfig, now: float) -> None:
        self._rules = rules = rules_of(self.shape)
        # Ranks are awaited until the script has ended, which may be long after its last step.
        self._last_step = sys.maxsize
        saves = MegatronSaves(checkpoints, rules, self.shape.workers, now)
        self.saves = self.tiers[Tier.SHARED] = saves
        for plan in self.plans.values():
            saves.take_back(plan.generation, plan.resume_step)
        self._errors = ScriptErrors()
        self._writes = SnapshotWrites(checkpoints.location, checkpoints.timeout_seconds)
        if rules.snapshot_on_disk is not None:
            self._writes.written.add(rules.snapshot_on_disk)
        self._committed_before = rules.first_step - 1
        self._has_loaded = any(plan.resume_step > rules.first_step for plan in self.plans.values())
        self._ended: tuple[ScriptEnded, float] | None = None
        """How the script ended, and until when the first rank's report of that is awaited."""
        self._restart_for: str | None = None
        """Why the ranks of the newest plan have stopped, if no worker failed."""
        self._rollback: tuple[int, str] | None = None
        """The first step whose state is not sound, and why."""
        self._cannot_save = ""
        """Why no further generation tries to save a checkpoint for a job that is ending."""
        self._starting_since: float | None = None
        self._replacement_is_noted = self._doubt_is_open = False

    @property
    def committed(self) -> int:
        """The last step of the present history that a rank reported."""
        return max(self._committed_before, self.commits.newest if self.commits.steps else -1)

    def _reported(self, plan: Plan) -> int:
        return self.committed

    # Reports.

    def record_script_report(
        self, note: ScriptReport | SnapshotDamaged | SnapshotWritten, now: float
    ) -> list[Effect]:
        """Record a report that only jobs on this loop have. `complete_if_done` acts on it."""
        is_current = getattr(note, "generation", None) == max(self.plans, default=0)
        match note:
            case ScriptEnded() if is_current:
                # The first rank reports its checkpoint before it reports the end.
                if note.member == self.plans[note.generation].placement[0].member:
                    self._ended = note, now
                elif self._ended is None:
                    self._ended = note, now + self.limits.quiesce_timeout_seconds
            case ScriptRaised():
                if is_current and self._restart_for is None:
                    self._restart_for = f"{note.member.device} raised {note.error}"
                return self._errors.record(note)
            case SnapshotInterval(_, _, step, steps):
                return [JournalEntry("snapshot_interval", {"step": step, "steps": steps})]
            case SnapshotDamaged(node, snapshot, rank):
                self.quiescence.forget_share(node, snapshot, rank)
                fields = {"node": node, "step": snapshot.step, "rank": rank}
                return [JournalEntry("snapshot_damaged", fields)]
            case SnapshotWritten():
                self._writes.record(note)
        return []

    def record_phase(self, done: PhaseDone) -> list[Effect]:
        """A rank finished a part of its start."""
        self._has_loaded |= done.phase is not RecoveryPhase.REBUILD
        return super().record_phase(done)

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """Megatron's rerun state machine found a wrong result. `complete_if_done` acts on it.

        It counts even if a failure has announced the next generation meanwhile, as no rank is left
        that would remember it.
        """
        result = self.anomalies.record(anomaly)
        if not result or anomaly.generation != max(self.plans):
            return result
        cause = f"{describe(anomaly)}: {anomaly.reason}"
        if anomaly.remedy is Remedy.REDO:
            # After a transient error the same GPUs take the step again.
            suspects = anomaly.suspects if anomaly.is_open else ()
            self.doubts.open = Doubt(anomaly.step, anomaly.kind, suspects, has_moved=False)
            self._restart_for = cause
        elif anomaly.remedy is Remedy.ROLLBACK:
            self._rollback, self._restart_for = (anomaly.sound_before, cause), cause
            # Megatron's tracker may name a checkpoint of these steps, which no start may load.
            steps = {"step": anomaly.sound_before, "last_step": anomaly.step}
            result.append(JournalEntry("steps_corrupt", {"generation": anomaly.generation} | steps))
            if not self.anomalies.may_roll_back(anomaly.step):
                settings = self.anomalies.settings
                self._begin_ending(
                    "halted",
                    f"{cause}, after {settings.max_rollbacks} rollbacks within "
                    f"{settings.rollback_window_steps} steps; the weights were last known to be "
                    f"sound after iteration {anomaly.sound_before}, and the next start loads no "
                    "later checkpoint; raise rerun.max_rollbacks to go on",
                )
        elif anomaly.remedy is Remedy.HALT:
            self._rollback = anomaly.step, cause
            is_undecided = anomaly.diagnosis is Diagnosis.UNDECIDED
            outcome = "resume_to_disambiguate" if is_undecided else "failed_on_result_validation"
            self._begin_ending(outcome, cause)
        return result

    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Collection[EntryId], now: float
    ) -> list[Effect]:
        """Learn what the ranks told an earlier leader, from their statuses and the journal."""
        self.saves.recall(journaled)
        self._errors.recall(journaled, self.plans.keys())
        if not self.plans:
            return []
        for event, *fields in journaled:
            if event == "snapshot_written" and fields[1] >= self._rules.first_step:
                self._writes.written.add(SnapshotId(*fields))
        self._doubt_is_open = self.plans[max(self.plans)].doubt is not None
        result: list[Effect] = []
        for status in statuses:
            self._has_loaded |= RecoveryPhase.RESHARD in status.phases
            if not self.saves.is_taken_back(status.committed_in, status.committed):
                self._committed_before = max(self._committed_before, status.committed)
            if status.sealed is not None:
                result += self.saves.record(status.sealed, now)
            if status.script is not None:
                result += self.record_script_report(status.script, now)
            if status.anomaly is not None and status.anomaly.generation == max(self.plans):
                result += self.record_anomaly(status.anomaly, now)
        return result

    def complete_if_done(self, now: float) -> list[Effect]:
        """Act on the ranks' reports: end the job with its script, or restart ranks that stopped."""
        result = self._judge_suspects() + self.end_if_saved(now)
        if self._restart_for is None or self._announced or self.phases.is_interrupted:
            return result
        return result + self.announce(self._restart_for, True, now)

    def _judge_suspects(self) -> list[Effect]:
        """Settle what is known of devices, once others have taken the step in question."""
        plan = self.plan
        if plan is None or self.committed < plan.resume_step:
            return []
        if self._doubt_is_open and plan.doubt and self.committed >= plan.doubt.step:
            # Suspects that were not fenced meanwhile may take a place again.
            self._doubt_is_open = False
            self.members.changes += 1
        result: list[Effect] = []
        for device, error in self._errors.stayed_behind(self.committed):
            member = self.members.workers().get(device)
            if member is not None and member not in self.placed:
                evidence = f"{error}; the step succeeded once its rank had moved to another GPU"
                result.append(Send(Fence(member, FaultKind.PROCESS_EXIT, evidence)))
        return result

    def halt_if_diverged(self, now: float) -> list[Effect]:
        """Never: Megatron decides what skipped updates mean."""
        return []

    def break_stall(self, awaited: Iterable[Member], now: float) -> list[Effect]:
        """As in any job, and the ranks for which all wait are fenced as hung.

        Their workers would kill them and answer like all others, and a GPU that hangs again and
        again would never be quarantined.
        """
        hang, generation = self.stalls.hang, self.generation
        result = super().break_stall(awaited, now)
        if hang is None or hang.cause is not Cause.STUCK or self.generation == generation:
            return result
        workers = self.members.workers()
        stuck = (workers[each.device] for each in hang.named if each.device in workers)
        fences = [Send(Fence(each, FaultKind.HANG, str(hang), is_certain=True)) for each in stuck]
        return [*fences, *result]

    # Plans.

    def situation(self, now: float) -> Situation:
        situation, plan = super().situation(now), self.plan
        doubt = plan.doubt if plan and self._doubt_is_open else None
        doubted = {each.device for each in doubt.suspects} if doubt and doubt.has_moved else set()
        leaving = situation.leaving | doubted
        # A device on which the script raised gives way to a spare, and to nothing else.
        suspects = self._errors.suspects - leaving
        return dataclasses.replace(
            situation,
            leaving=leaving | suspects,
            degraded=(situation.degraded - doubted) | suspects,
            rollback=self._rollback[1] if self._rollback else None,
        )

    def nodes_in_use(self) -> frozenset[int]:
        """The nodes with ranks and, until these run, the nodes that hold what they load."""
        plan, nodes = self.plan, super().nodes_in_use()
        if plan is None or plan.snapshots is None or plan.generation == self.ran:
            return nodes
        return nodes.union(plan.snapshots.servers)

    def begin_after(self, generation: int) -> None:
        """Begin after this generation, and after that of the snapshot that the job loads."""
        on_disk = self._rules.snapshot_on_disk
        super().begin_after(max(generation, on_disk.generation if on_disk else 0))

    def plan_if_quiesced(self, now: float) -> list[Effect]:
        """Plan the announced generation once all workers have stopped and all agents reported."""
        if not self.plans:
            return super().plan_if_quiesced(now)
        if self.quiescence.awaited or self._awaits_agents(now):
            return []
        return self._plan_now(now)

    def _awaits_agents(self, now: float) -> bool:
        """Whether to wait for an agent without workers to stop, for what its memory may hold."""
        if self.members.agents.keys() <= self.quiescence.snapshots.keys():
            return False
        waited = self.quiescence.waited(now)
        if waited < self.limits.lease_seconds:
            return True
        state = newest_state(self._states())
        is_needed = state is None or state.step < self.committed
        return is_needed and waited < self.limits.quiesce_timeout_seconds

    def _states(self) -> list[State]:
        """All that new ranks could load."""
        agents, reported = self.members.agents, self.quiescence.snapshots
        in_memory = states_in_memory({n: held for n, held in reported.items() if n in agents})
        snapshots = [
            each
            for each in (*in_memory, *self._writes.states())
            if each.snapshot is not None
            and (each.folder or each.snapshot.generation in self.plans)
            and not self.saves.is_taken_back(*each.snapshot)
            and not self.tiers[Tier.LOCAL].is_excluded(CheckpointId(*reversed(each.snapshot)))
        ]
        sound_before = self._rollback[0] if self._rollback else sys.maxsize
        states = [each for each in snapshots if each.step < sound_before]
        if (checkpoint := self.saves.newest_before(sound_before)) is not None:
            states.append(State(checkpoint.step, checkpoint=checkpoint))
        return states

    def _state_to_load(self) -> State | NoPlan:
        rules, plan = self._rules, self.plan
        if (state := newest_state(self._states())) is not None:
            return state
        newest = max(self.committed, plan.resume_step - 1 if plan else -1)
        lost = self._rollback[1] if self._rollback else f"no snapshot of step {newest} is left"
        if rules.saved is not None or rules.snapshot_on_disk is not None:
            location, written = self._checkpoints.location, rules.snapshot_on_disk
            reason = f"{lost}, and no checkpoint that is known in {location} can be loaded"
            if written and self.tiers[Tier.LOCAL].is_excluded(CheckpointId(*reversed(written))):
                reason += f"; remove {written.folder_in(location)} to start without that snapshot"
            return NoPlan(reason)
        if newest >= rules.first_step and not self.saves.is_on:
            return NoPlan(f"{lost}, and there are no checkpoints, as the script has no --save")
        return State(rules.first_step - 1)

    def _plan_now(self, now: float) -> list[Effect]:
        if self._ended is not None:
            return self._end_with_script(self._ended[0])
        holding = self.quiescence.snapshots.keys() & self.members.agents.keys()
        result = self._writes.check(holding, now)
        if self._writes.is_under_way:
            # New ranks could reuse the memory that is being written.
            return result
        state = self._state_to_load()
        if isinstance(state, NoPlan):
            if self.ending is None:
                self._begin_ending("halted", self._with_first_failure(state.reason))
            return result + self._finish(None)
        self._judge_errors(state, now)
        if self.ending is not None and (ends := self._end_without_ranks(state, now)):
            return result + ends
        restart, situation = self._restart(state), self.situation(now)
        plan = plan_restart(self.shape, situation, restart)
        if (waits := self._await_replacement(situation, restart, plan, now)) is not None:
            return result + waits
        if isinstance(plan, Plan):
            return result + self._store_ending(now) + self._publish(plan, now)
        if self.ending is not None:
            return result + self._end_by_writing(state, plan.reason, now)
        return result + self._await_devices(state, plan.reason, now)

    def _restart(self, state: State) -> Restart:
        has_run = bool(self.plans) and self.ran == max(self.plans)
        redone = has_run and self._announced is not None and self._announced.urgent
        committed, is_ending = self.committed, self.ending is not None
        fallback = fallback_for(state, self._states(), committed)
        return Restart(state, committed, self.members.agents, redone, is_ending, fallback)

    def _publish(self, plan: Plan, now: float) -> list[Effect]:
        before, committed = self.plan, min(self.committed, plan.resume_step - 1)
        doubt = before.doubt if before and self._doubt_is_open else None
        if self.doubts.open is None and doubt is not None and doubt.step >= plan.resume_step:
            self.doubts.open = doubt
        self._doubt_is_open = self.doubts.open is not None
        result = super()._publish(plan, now)
        self.saves.take_back(plan.generation, plan.resume_step)
        self._committed_before = committed
        self._restart_for = self._rollback = self._starting_since = None
        self._replacement_is_noted = False
        self.watch_stalls()
        return result

    def _judge_errors(self, state: State, now: float) -> None:
        """Halt if the ranks raised an error again that no other device can cure."""
        if self.ending is not None:
            return
        for error in self._errors.came_in(max(self.plans, default=0)):
            if len(error.generations) < 2:
                return
            if self._has_loaded and len(error.devices) == 1:
                self._errors.suspect(error)
                plan = plan_restart(self.shape, self.situation(now), self._restart(state))
                # Without a plan the job waits for devices, and is judged again when they come.
                if isinstance(plan, NoPlan) or all(
                    member.device not in error.devices for member in plan.members
                ):
                    continue
            self._begin_ending("halted", str(error))
            return

    def _await_replacement(
        self, situation: Situation, restart: Restart, plan: Plan | NoPlan, now: float
    ) -> list[Effect] | None:
        """Wait if the workers that are being started make for a better plan; None: do not wait."""
        starting = self.members.starting() if self.plans else ()
        seconds = 0.0
        if starting:
            workers = {**situation.workers, **{device: Member(device, 0) for device in starting}}
            hoped = plan_restart(
                self.shape, dataclasses.replace(situation, workers=workers), restart
            )
            seconds = self._worth_waiting(plan, hoped)
        if not seconds:
            self._starting_since = None
            return None
        if self._starting_since is None:
            self._starting_since = now
        waited = now - self._starting_since
        if waited >= seconds:
            return None
        if waited < self.limits.corroboration_seconds or self._replacement_is_noted:
            return []
        self._replacement_is_noted = True
        fields = {"devices": list(few(map(str, sorted(starting)))), "seconds": seconds}
        return [JournalEntry("replacement_awaited", fields)]

    def _worth_waiting(self, plan: Plan | NoPlan, hoped: Plan | NoPlan) -> float:
        """For how many seconds `hoped` is worth waiting for, if `plan` could be had at once."""
        if isinstance(hoped, NoPlan):
            return 0.0
        briefly = self.limits.rebuild_timeout_seconds
        if isinstance(plan, NoPlan) or len(hoped.rows) > len(plan.rows):
            return briefly if self.ending else self.limits.spawn_timeout_seconds
        # A rank that stays on its node finds its share there, and keeps its fast links.
        nodes = {
            place: member.device.node for place, member in self.plans[max(self.plans)].placement
        }
        return briefly if _moved(nodes, hoped) < _moved(nodes, plan) else 0.0

    def _await_devices(self, state: State, reason: str, now: float) -> list[Effect]:
        """The job can neither shrink nor find a spare: have its state written, and wait."""
        if not self.plans:
            may_start = self._may_get_workers(now, self.limits.corroboration_seconds)
            return [] if may_start else self.halt(reason, now)
        seconds = self.shape.return_seconds or self.limits.spawn_timeout_seconds
        result: list[Effect] = []
        if self._short_since is None:
            self._short_since = now
            fields = {"step": state.step, "reason": reason, "seconds": seconds}
            result.append(JournalEntry("waiting_for_devices", fields))
        if self._is_unsaved(state):
            result += self._writes.begin(state, now)
        if self._writes.is_under_way or now < self._short_since + seconds:
            return result
        reason = self._with_first_failure(f"{reason}, and none came within {duration(seconds)}")
        is_saved = self._is_saved(state)
        self._begin_ending("interrupted" if is_saved else "halted", reason)
        return result + self._finish(state, self._writes.problem if not is_saved else "")

    # The end.

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End the job, because it cannot continue. What it has committed is saved first."""
        if self.ending is not None:
            self._cannot_save = reason
        else:
            self._begin_ending("halted", self._with_first_failure(reason))
        if not self.plans or not self.saves.is_on:
            return self._finish(None)
        return self._store_ending(now) + self.announce(reason, True, now)

    def _exhausted(self, cause: str, urgent: bool) -> str | None:
        """A job that is ending has its own limit, `SAVE_ATTEMPTS`."""
        return super()._exhausted(cause, urgent) if self.ending is None else None

    def _begin_ending(self, outcome: str, reason: str) -> None:
        """The job is to end. One that was asked to stop keeps its deadline."""
        if self.ending is None or self.ending.outcome not in SAYS_MORE:
            deadline = math.inf if self.ending is None else self.ending.deadline
            self.ending = Ending(self.phases, outcome, reason, self.committed, deadline)

    def go_on_ending(self, request: SaveRequested | None) -> None:
        """Another leader had begun to end the job."""
        if request is None or not request.last:
            return
        self.ending = Ending(self.phases, request.outcome, request.reason, request.after, math.inf)
        self.ending.asked_in, self.ending.asked_at = request.generation, request.at
        if request.outcome not in SAYS_MORE:
            self.ending.deadline = request.at + self._checkpoints.grace_seconds

    def _store_ending(self, now: float, generation: int = 0) -> list[Effect]:
        """Ask the ranks of `generation` to save and exit. The request also tells the next leader
        that the job is ending, so it is stored even if there are no ranks to ask."""
        ending = self.ending
        if ending is None or (ending.asked_at < math.inf and generation in (0, ending.asked_in)):
            return []
        ending.asked_in, ending.asked_at = generation, min(ending.asked_at, now)
        request = SaveRequested(generation, self.committed, ending.reason, True, ending.asked_at)
        return [Send(replace(request, outcome=ending.outcome))]

    def end_if_saved(self, now: float) -> list[Effect]:
        """End the job if its script has ended; bring it closer to its end if it is to end."""
        ending, plan = self.ending, self.plan
        if self._ended is not None:
            ended, awaited_until = self._ended
            is_known = not self.saves.is_on or self.saves.holds(ended.step - 1)
            return self._end_with_script(ended) if is_known or now >= awaited_until else []
        if ending is None:
            return []
        if plan is None or plan.snapshots is None or not self.saves.is_on:
            return self._finish(None)
        if now >= ending.deadline:
            return self._finish(None, "that took too long")
        if self._announced is not None:
            return self._store_ending(now)
        if self._is_short_of_time(now) and not self._is_saved(None):
            return self._store_ending(now) + self.announce(ending.reason, True, now)
        if plan.snapshots.saves_first:
            seconds = self.limits.progress_initial_seconds + self._checkpoints.timeout_seconds
            is_late = now >= self._planned_at + seconds
            return self.halt(f"saving took more than {duration(seconds)}", now) if is_late else []
        # Ranks that are starting may not get to save before the deadline.
        is_recovering = self.ran != self.generation and bool(plan.snapshots.holders)
        if ending.outcome in SAYS_MORE or is_recovering:
            return self._store_ending(now) + self.announce(ending.reason, True, now)
        if self.ran == self.generation:
            return self._store_ending(now, self.generation)
        if self.committed < plan.resume_step:
            # The ranks are still loading from disk, so there is nothing new to save.
            return self._finish(None)
        return self._store_ending(now)

    def _is_short_of_time(self, now: float) -> bool:
        """Whether the time until the job must end is needed to write the snapshot."""
        seconds = WRITING_SHARE * self._checkpoints.grace_seconds
        return self.ending is not None and now >= self.ending.deadline - seconds

    def _end_without_ranks(self, state: State, now: float) -> list[Effect]:
        """What is to be done for a job that is ending; nothing: ranks are to save `state`."""
        assert self.ending is not None
        has_deadline = self.ending.deadline < math.inf
        # torchrun cannot load a snapshot, so the time that is left is used to make it a checkpoint.
        converts = has_deadline and bool(state.holders) and not self.saves.holds(state.step - 1)
        if not (self._is_unsaved(state) or (converts and self.saves.is_on)):
            return self._finish(state)
        if why_not := self._why_not_save(now):
            return self._end_by_writing(state, why_not, now)
        return self._write(state, now) if has_deadline else []

    def _write(self, state: State, now: float) -> list[Effect]:
        """Have the agents write the snapshot for the job's end, unless they have or cannot."""
        order = self._writes.begin(state, now) if self._is_unsaved(state) else []
        return self._store_ending(now) + order if order else []

    def _why_not_save(self, now: float) -> str:
        """Why no generation is to save a checkpoint for the job that is ending; empty: one is."""
        if self._is_short_of_time(now):
            return "that took too long"
        newest_first = (self.plans[number] for number in sorted(self.plans, reverse=True))
        tried = list(takewhile(lambda p: p.snapshots and p.snapshots.saves_first, newest_first))
        if tried and (errors := self._errors.came_in(tried[0].generation)):
            return f"the script raised {errors[0].text}"
        if len(tried) >= SAVE_ATTEMPTS:
            return f"{len(tried)} attempts failed"
        return self._cannot_save

    def _end_by_writing(self, state: State, why: str, now: float) -> list[Effect]:
        """No ranks can save a checkpoint, because of `why`: have the agents write the snapshot."""
        if order := self._write(state, now):
            return order
        problem = f"{why}; nor could the snapshot be written: {self._writes.problem}"
        return self._finish(state, problem)

    def _is_saved(self, state: State | None) -> bool:
        """Whether --save has the step of `state`; None: the last step that was committed."""
        step = self.committed if state is None else state.step
        return any(each.is_on_disk and each.step >= step for each in self._states())

    def _is_unsaved(self, state: State) -> bool:
        """Whether `state` is only in memory, in a job that has a place to save it."""
        return bool(state.holders) and self.saves.is_on and not self._is_saved(state)

    def _end_with_script(self, ended: ScriptEnded) -> list[Effect]:
        steps = ended.step + 1
        if self.ending is None and ended.is_early:
            self._begin_ending("interrupted", f"Megatron exited after iteration {steps}")
        if not ended.is_early and (self.ending is None or self.ending.outcome not in SAYS_MORE):
            return end(self.phases, "completed", f"all {steps} steps are committed")
        return self._finish(State(ended.step))

    def _finish(self, state: State | None, problem: str = "") -> list[Effect]:
        """End the job now, with this `state` (None: that of the last committed step). `problem` is
        why that is not saved, if it is not."""
        assert self.ending is not None
        outcome, reason = self.ending.outcome, self.ending.reason
        if self._is_saved(state):
            outcome = outcome if outcome in SAYS_MORE else "saved"
        elif problem:
            reason += f"; its last checkpoint could not be saved: {problem}"
        entries = [JournalEntry("halt", {"reason": reason})] if outcome == "halted" else []
        return [*entries, *end(self.phases, outcome, reason)]


def _moved(nodes: Mapping[Coordinate, int], plan: Plan) -> int:
    """How many places of `plan` are on another node than before."""
    return sum(nodes.get(place, m.device.node) != m.device.node for place, m in plan.placement)
