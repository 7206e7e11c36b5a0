"""What a controller knows of its job, and how the job goes from one generation to the next.

Pure. A generation is announced, its workers stop (quiesce), it is planned, and its workers adopt
the plan. Each method returns its effects, and moves the job's phase. The table in
`elastic.controller.controller` has the handler of each event.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from operator import itemgetter

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import (
    INITIAL,
    CheckpointId,
    PendingRerunRecord,
    Tier,
)
from everstep.elastic.checkpoint.node_local import sources
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.adoption import Adoption
from everstep.elastic.controller.anomalies import Anomalies, describe
from everstep.elastic.controller.commits import Commits
from everstep.elastic.controller.device_quarantine import DeviceQuarantine
from everstep.elastic.controller.ending import Ending, end
from everstep.elastic.controller.events import Effect, ForgetPlan, Send
from everstep.elastic.controller.journal_entries import (
    describe_first,
    failure_entry,
    hang_entry,
    plan_entries,
    quiesce_entry,
    restored_entry,
)
from everstep.elastic.controller.membership import Membership
from everstep.elastic.controller.pending_reruns import PendingReruns
from everstep.elastic.controller.phases import Phases, Transition
from everstep.elastic.controller.quiescence import Quiescence
from everstep.elastic.controller.same_error import SameError
from everstep.elastic.controller.scaling import Scaling
from everstep.elastic.controller.skipped_updates import SkippedUpdates
from everstep.elastic.controller.slow_devices import SlowDevices
from everstep.elastic.controller.slow_user_code import SlowUserCode
from everstep.elastic.controller.stage_updates import NO_STAGING, StageUpdates, Staging
from everstep.elastic.controller.stalls import Stalls
from everstep.elastic.controller.tiers import Tiers
from everstep.elastic.controller.updates import Updates
from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy, home_devices
from everstep.elastic.planning.pace import Pipeline
from everstep.elastic.planning.planner import plan_generation
from everstep.elastic.planning.replica_speed import ReplicaSpeed, ReplicaSpeeds
from everstep.elastic.planning.situation import Situation
from everstep.elastic.planning.straggler_mitigation import speeds_by_devices
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import StalledEntry
from everstep.elastic.protocol.journal.job import HaltEntry, LateStartEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import (
    DisksAwaitedEntry,
    PhaseDoneEntry,
    RunningEntry,
)
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    ComponentFault,
    DeviceNotice,
    Failed,
    FaultFired,
    ForkServerLost,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
    SaveFailed,
    SaveReport,
    SaveRequested,
    ShardWritten,
    WholePlan,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import NoPlan, PendingRerun, Plan
from everstep.elastic.protocol.plan_history import KEPT_PLANS, newest_return, publication
from everstep.elastic.protocol.topology import Member
from everstep.health.classify import NodeGone, classify
from everstep.health.events import DeviceId, FailureEvent
from everstep.health.formatting import duration

NEVER = -2
"""Stands for a step that nobody can have committed last."""

Incident = Failed | FaultFired | ForkServerLost | DeviceNotice
"""What counts as often as it happens, however often it is reported."""


class Job:
    """The job, beginning with what is known of it. `plans` are those of the last generations."""

    def __init__(
        self,
        shape: JobShape,
        devices: tuple[DeviceId, ...],
        limits: HealthConfig,
        checkpoints: CheckpointConfig,
        reruns: RerunConfig,
        now: float,
        *,
        generation: int,
        plans: Mapping[int, Plan],
        committed: Mapping[Member, int],
        staging: Staging = NO_STAGING,
    ) -> None:
        self.shape = shape
        self.limits = limits
        self.generation = max(1, generation)
        self.plans: dict[int, Plan] = dict(plans)
        plan = self.plan
        self.phases = Phases()
        # The workers that the newest plan places, and these with its donors.
        self.placed, self._participants = _members(plan)
        # The newest generation that went back to a checkpoint: steps of earlier ones do not count.
        self.history_since = newest_return(self.plans)
        self._first_generation = min(self.plans, default=self.generation)
        self.members = Membership(devices, home_devices(shape, devices))
        self.scaling = Scaling(self, devices)
        self._start_seconds = shape.start_seconds or limits.spawn_timeout_seconds
        self.quiescence = Quiescence((), now, self._start_seconds)
        self.adoption = Adoption(())
        self.stalls = Stalls()
        self.speeds = ReplicaSpeeds(self.plans, Pipeline.of(shape))
        self.slow = SlowDevices(shape, limits.straggler_seconds)
        self.slow_user_code = SlowUserCode(limits)
        self.skipped = SkippedUpdates()
        self.same_error = SameError(shape.workers, self.scaling.nodes_at_start)
        self.anomalies = Anomalies(reruns)
        self.pending_reruns = PendingReruns(shape, plan)
        self.quarantine = DeviceQuarantine(limits)
        self._incidents: set[Incident] = set()
        self._checkpoints = checkpoints
        self.ending: Ending | None = None
        self.tiers = Tiers(checkpoints, shape.workers, self.members, now)
        self.saves = self.tiers[Tier.SHARED]
        # By the node and the life of the agent in which it was injected.
        self._agent_faults: dict[tuple[int, int | None], ComponentFault] = {}
        # The newest announcement, until its plan is made.
        self._announced: Quiesce | None = None
        self._unsound: tuple[Member, ...] = ()
        self._fruitless = 0
        # Since the job ran last.
        self._first_failure: FailureEvent | None = None
        self._newest_at_announcement = -1
        # Since when too few workers are left to go on, until there is a plan for others.
        self._short_since: float | None = None
        # The newest generation that ran.
        self.ran = 0
        self.running_since = self.planned_at = now
        # From the newest plan that took the state from peers until all workers ran it.
        self.change_seconds = 0.0
        self._gathers = False
        self._last_step = shape.steps - 1
        self.updates: Updates = StageUpdates(self, staging)
        self._prepare(checkpoints, now)
        self.tiers.follow(self.plans, self.placed)
        known = {m: step for m, step in committed.items() if m in self.placed}
        before = plan.resume_step - 1 if plan else -1
        self.commits = Commits(self.placed, known, self._last_step, before)

    def _prepare(self, checkpoints: CheckpointConfig, now: float) -> None:
        """Set up what a subclass adds or replaces."""

    def recall(
        self, statuses: Collection[WorkerStatus], journaled: Journaled, now: float
    ) -> list[Effect]:
        """Learn what a subclass needs to know beyond `elastic.controller.takeover`."""
        return []

    def record_incident(self, incident: Incident) -> bool:
        """Returns whether that is news: an agent writes a report again if the store does not
        confirm it."""
        is_new = incident not in self._incidents
        self._incidents.add(incident)
        return is_new

    @property
    def plan(self) -> Plan | None:
        """The newest plan."""
        return self.plans[max(self.plans)] if self.plans else None

    @property
    def is_announced(self) -> bool:
        """Whether a generation is announced that has no plan yet."""
        return self._announced is not None

    @property
    def survives_a_pause(self) -> bool:
        """Whether the job keeps its state from one generation to the next."""
        return True

    def involved(self) -> frozenset[Member]:
        """The workers that the newest plan needs: until it runs, its donors too."""
        plan = self.plan
        return self.placed if plan and plan.generation == self.ran else self._participants

    def nodes_in_use(self) -> frozenset[int]:
        """The nodes that may not leave."""
        return frozenset(member.device.node for member in self.involved())

    def suspect(self, member: Member, now: float, building: str = "") -> None:
        """`member` lost a connection in this generation; `building`: with which error, if that was
        while groups were built."""
        cause = f"{member} lost a connection that no failure explains"
        if slow := self.slow_user_code.reason:
            cause = f"{member} timed out in a collective, as {slow}"
        elif building:
            cause += (
                f" while groups were built ({building[-200:]}; each agent's --host must be an "
                "address at which all other nodes reach it, on any port)"
            )
        self.adoption.suspect(cause, now + self.limits.corroboration_seconds)

    def watch_stalls(self) -> None:
        """All workers have the groups of the newest plan, and may come to wait in them."""
        self.stalls.watch(max(self.plans))

    def break_stall(self, awaited: Iterable[Member], now: float) -> list[Effect]:
        """Announce the next generation if the `awaited` workers all wait for each other."""
        known = self.stalls.hang
        # Behind a failure they wait for what is named already.
        names = self._announced is None or not self._announced.urgent
        cause = self.stalls.cause(awaited, now, self.limits.corroboration_seconds, names)
        if cause is None:
            hang = self.stalls.hang
            return [hang_entry(hang, self.step_in_flight())] if hang and not known else []
        self.stalls.watch(0)
        entry = StalledEntry(generation=max(self.plans), reason=cause)
        return [entry, *self.announce(cause, True, now, ask_agents=True, abort_all=True)]

    def _reported(self, plan: Plan) -> int:
        """The last step that a live worker committed, if `plan` begins before its end; that of any
        worker, if the plan goes back to a checkpoint."""
        if self.commits.newest < plan.resume_step or plan.rolls_back:
            return self.commits.newest
        alive, steps = self.members.alive(), self.commits.steps
        return max((steps[member] for member in alive & steps.keys()), default=-1)

    def announce(
        self,
        cause: str,
        urgent: bool,
        now: float,
        *,
        ask_agents: bool = False,
        abort_all: bool = False,
        gathers: bool = False,
    ) -> list[Effect]:
        """Begin the next generation: all involved workers that are alive stop. If none has to, the
        generation is planned at once.

        `ask_agents`: it is not known which worker is gone, so all agents are asked to answer.
        `abort_all`: nor which group is at fault, so no group is kept. `gathers`: its plan is to
        gather the damage.
        """
        self.generation += 1
        self._gathers = gathers
        if (exhausted := self._exhausted(cause, urgent)) is not None:
            return self.halt(exhausted, now)
        reverted = self.scaling.record_failure(cause) if urgent else []
        self.scaling.resize(now)
        if self._announced is not None:
            # Not every agent may have received the announcement that this one replaces.
            ask_agents |= self._announced.ask_agents
            abort_all |= self._announced.abort_all
        reason = f"{cause}: {'stop at once' if urgent else 'stop after the step in flight'}"
        lost = tuple(sorted(self.involved() - self.members.alive()))
        quiesce = Quiesce(self.generation, urgent, lost, reason, ask_agents, abort_all)
        entry = self.quiesce(quiesce, now)
        self.phases.move(Transition.ANNOUNCE)
        return [*reverted, Send(quiesce), entry, *self.plan_if_quiesced(now)]

    def _exhausted(self, cause: str, urgent: bool) -> str | None:
        """Count the recovery that begins; returns why the job halts, if it is one too many."""
        if self.generation - self._first_generation > self.limits.max_recoveries:
            return (
                f"{cause}, after {self.limits.max_recoveries} recoveries; "
                "raise health.max_recoveries to go on"
            )
        # Many may fail at once. An announcement that replaces one without a plan recovers the same.
        if self._announced is None:
            newest = self.commits.newest
            stuck = urgent and newest == self._newest_at_announcement
            self._fruitless = self._fruitless + 1 if stuck else 0
            if urgent:
                for saves in self.tiers.values():
                    saves.record_failure()
            self._newest_at_announcement = newest
        if self._fruitless > self.limits.max_fruitless_recoveries:
            return (
                f"{cause}, after {self.limits.max_fruitless_recoveries} recoveries in a row "
                "without a committed step; the journal and the workers' logs say what fails again"
            )
        return None

    def _forget_fruitless(self) -> None:
        """What is tried next has not failed before."""
        self._fruitless, self._newest_at_announcement = 0, NEVER

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Await the answers of all involved workers that are alive."""
        self._announced = quiesce
        alive, involved = self.members.alive(), self.involved()
        limits = self.limits
        # Unless it is urgent, workers finish the step in flight.
        timeout = limits.quiesce_timeout_seconds if quiesce.urgent else limits.pause_timeout_seconds
        self.quiescence = Quiescence(
            involved & alive, now, timeout, involved - alive, self._unsound
        )
        self.members.set_active(involved)
        if quiesce.ask_agents:
            nodes = {member.device.node for member in self.quiescence.awaited}
            self.quiescence.expect_agents(nodes, now + limits.agent_timeout_seconds)
        return quiesce_entry(quiesce, len(self.quiescence.awaited))

    def plan_if_quiesced(self, now: float) -> list[Effect]:
        """Plan the announced generation if no worker is awaited any more.

        The first one also waits for the list of checkpoints, as the job may go on from one, and for
        spare devices, if others are under suspicion. It does not wait for a device that gets no
        worker any more, if there is a spare one.
        """
        if not self.plans:
            if self.members.may_grow:
                has_workers = self.members.complete and not self.pending_reruns.devices
            else:
                has_workers = self._staying() >= len(self.members.homes)
            is_due = has_workers and self.saves.is_listed
        else:
            is_due = not self.quiescence.awaited and not self._awaits_workers(now)
        return self._plan_now(now) if is_due else []

    def _awaits_workers(self, now: float) -> bool:
        """Whether all workers of the job are gone, and others are soon there."""
        alive = self.members.alive()
        if self.involved() & alive:
            return False
        return self._may_get_workers(now, 0.0 if alive else self.limits.corroboration_seconds)

    def _may_get_workers(self, now: float, unannounced_seconds: float) -> bool:
        """Whether more workers are soon ready for the job, which can go on from a checkpoint then.

        A failure may be known before it is that its device gets another worker. It is waited
        `unannounced_seconds` for that.
        """
        if not self.saves.is_on or self.members.complete:
            return False
        if self._short_since is None:
            self._short_since = now
        waits = unannounced_seconds
        if self.members.may_grow:
            waits = self.shape.return_seconds or self.limits.spawn_timeout_seconds
        return now < self._short_since + waits

    def start_without_late_workers(self, now: float) -> list[Effect]:
        """Some preferred devices are not ready in time.

        The job begins if spares fill all places, or if it may begin with fewer workers; from a
        checkpoint it goes on with what is there.
        """
        if not self.saves.is_listed:
            return self.halt(
                f"{self.saves.location_fails}, and the job may have to go on from one of them", now
            )
        missing = ", ".join(map(str, self.members.missing()))
        waited = duration(self._start_seconds)
        late = f"workers on {missing} were not ready {waited} after the start"
        staying = self._staying()
        there = f"{staying} of the {len(self.members.homes)} that are needed"
        if staying >= len(self.members.homes):
            remedy = "spares take their places"
        elif staying and self.tiers.newest() not in (None, INITIAL):
            remedy = f"the job goes on with {there}"
        elif staying and self.shape.start_seconds is not None:
            remedy = f"the job begins with {there}"
        else:
            remedy = "see their logs, or raise cluster.start_timeout_seconds"
            if self.shape.start_seconds is None:
                remedy = (
                    "see their logs, raise health.spawn_timeout_seconds, or set "
                    "cluster.start_timeout_seconds to begin with fewer"
                )
            return self.halt(f"{late}, {there} were; {remedy}", now)
        return [LateStartEntry(reason=f"{late}; {remedy}"), *self._plan_now(now)]

    def await_first_agent(self, now: float) -> None:
        """Workers are not late before there is an agent that could start one."""
        if not self.plans and not self.members.has_agent:
            self.quiescence.extend(now, self._start_seconds)

    def _staying(self) -> int:
        """The number of ready workers whose nodes do not drain."""
        return len(self.members.workers().keys() - self.members.leaving())

    def _plan_now(self, now: float) -> list[Effect]:
        if not self.plans:
            # No checkpoint of an earlier run, whole or not, has a name that this one will use.
            on_disks = (part.checkpoint.generation for part in self.tiers.parts())
            self.begin_after(max((self.saves.newest_generation, *on_disks)))
        plan = plan_generation(self.shape, self.situation(now))
        if isinstance(plan, NoPlan):
            if self._may_get_workers(now, self.limits.corroboration_seconds):
                return []
            if self.saves.is_listed:
                return self.halt(plan.reason, now)
            if not self.quiescence.is_late(now):
                return []
            return self.halt(f"{plan.reason}, as far as is known: {self.saves.location_fails}", now)
        if plan.rolls_back and (waits := self._await_disks(plan.resume_step, now)) is not None:
            return waits
        if plan.checkpoint is not None and plan.checkpoint == self.tiers.newest_on_disks():
            plan = replace(plan, sources=sources(self.members.parts, plan.checkpoint))
        return self._publish(plan, now)

    def _publish(self, plan: Plan, now: float) -> list[Effect]:
        """Make `plan` the newest one, which the workers are to adopt."""
        answers = self.quiescence.answers
        self._short_since, self.planned_at = None, now
        cause = self._announced.reason.rpartition(": ")[0] if self._announced else ""
        plan, updated = self.updates.hand_to(plan, self.with_first_failure(cause))
        plan = self.scaling.hand_to(self.pending_reruns.hand_to(plan, self.members.workers()))
        published, before = publication(self.plans, plan), self.plan
        lost_steps = max(0, self._reported(plan) + 1 - plan.resume_step)
        self.plans[self.generation] = plan
        took_part = self._participants
        self.placed, self._participants = _members(plan)
        self._announced, self._unsound = None, ()
        self.adoption = Adoption(self.involved())
        # Building groups has its own limit, and not every worker has begun.
        self.stalls.watch(0)
        # The answers' steps are not needed again, so `commits` goes on with the same mapping.
        held = answers.committed if plan.source_layout else {}
        for member in (took_part - self.placed).union(plan.newcomers):
            held.pop(member, None)
        self.commits = Commits(self.placed, held, self._last_step, plan.resume_step - 1)
        if plan.rolls_back:
            self.history_since = plan.generation
            self.skipped.discard_steps(plan.resume_step)
            self.tiers.discard_steps(plan.generation, plan.resume_step)
            self._go_on_after(plan.resume_step - 1)
        self.tiers.follow(self.plans, self.placed)
        entries = plan_entries(plan, before, self.shape.sizes, answers, lost_steps)
        self.phases.move(Transition.PLAN)
        return [Send(published), *entries, *updated]

    def situation(self, now: float) -> Situation:
        degraded = self.members.degraded() | self.scaling.vacated
        asked = self.members.asked_to_leave().union(self.slow.left_out)
        leaving = self.members.leaving() | self.pending_reruns.devices
        checkpoint = (
            self.pending_reruns.rollback[0] if self.pending_reruns.rollback else self.tiers.newest()
        )
        return Situation(
            generation=self.generation,
            workers=self.members.workers(),
            answers=self.quiescence.answers,
            history=self.plans,
            rendezvous=self.members.rendezvous,
            homes=self.members.homes,
            replica_speeds=self._replica_speeds(),
            quarantined=self._quarantined(now),
            leaving=leaving | asked | degraded,
            degraded=degraded - asked - leaving,
            asked=asked - leaving,
            checkpoint=checkpoint,
            checkpoint_sample=self.tiers.next_sample(checkpoint),
            gathers=self._gathers,
            left_out=self.pending_reruns.left_out,
            rollback=self.pending_reruns.rollback[1] if self.pending_reruns.rollback else None,
            silent=self.quiescence.lost,
            idle=self.members.idle,
        )

    def _replica_speeds(self) -> Mapping[int, ReplicaSpeed]:
        """While a device is slow, what is known of devices counts: it has no noise and no lag."""
        plan = self.plan
        if (
            not self.slow.sets_shares
            or not plan
            or self.shape.split_batch_by is not SplitBatchBy.SPEED
        ):
            return self.speeds.by_replica
        slowness = {d: each for d, each in self.slow.slowness.items() if self.members.is_ready(d)}
        return speeds_by_devices(self.shape, plan.layout, plan.rows, slowness)

    def _await_disks(self, resume_step: int, now: float) -> list[Effect] | None:
        """Wait for a node if its disk has a part of a checkpoint behind `resume_step`; None: none
        is awaited, or not any more.

        Nobody knows whether a node comes back. It is awaited for as long as the steps take that
        would be taken again without it, so that at most twice as much time is lost as by whoever
        knows (the ski-rental rule: A. R. Karlin et al., "Competitive snoopy caching", 1988).
        """
        newest = self.tiers[Tier.LOCAL].newest
        if newest is None or newest.step < resume_step or not self.members.lacks_agent:
            return None
        seconds = (newest.step + 1 - resume_step) * self.saves.step_seconds
        seconds = min(seconds, self.limits.spawn_timeout_seconds)
        if self._short_since is None:
            self._short_since = now
            return [DisksAwaitedEntry(step=newest.step, resume_step=resume_step, seconds=seconds)]
        return [] if now < self._short_since + seconds else None

    def begin_after(self, generation: int) -> None:
        """Begin with a generation after this one, which an earlier run of the job had."""
        self.generation = self._first_generation = max(self.generation, generation + 1)

    def refuse_checkpoint(self, refused: CheckpointRefused, now: float) -> list[Effect]:
        """A worker cannot go on from a checkpoint: the next generation goes back to an older one.

        No device is to blame for that.
        """
        result: list[Effect] = self.tiers.exclude(refused)
        if refused.generation != self.generation or self._announced is not None:
            # Another worker said so before, or another generation is announced already.
            return result
        self._forget_fruitless()
        cause = f"step {refused.checkpoint.step} cannot be restored"
        return result + self.announce(cause, True, now)

    def _quarantined(self, now: float) -> frozenset[DeviceId]:
        """The quarantined devices without an involved worker: a worker that runs is not removed for
        a quarantine, and the first plan uses all devices."""
        held = self.quarantine.held(now)
        if not held or not self.plans:
            return frozenset()
        alive = self.members.alive()
        return held - {member.device for member in self.involved() if member in alive}

    def record_phase(self, done: PhaseDone) -> list[Effect]:
        """A worker finished a part of adopting the newest plan."""
        plan = self.plan
        # A guest may be ready before the whole replicas have committed the state that they loaded.
        if done.phase is RecoveryPhase.RESUME and plan and done.member not in plan.guest_members:
            self.commits.record_commit(done.member, plan.resume_step - 1)
        result: list[Effect] = []
        for part, done_at in self.adoption.record_phase(done):
            self.phases.move(Transition(part))
            result.append(PhaseDoneEntry(generation=done.generation, phase=part, done_at=done_at))
            if part is RecoveryPhase.REBUILD:
                self.watch_stalls()
            if part is RecoveryPhase.RESUME:
                self.ran, self.running_since = done.generation, done_at
                if self.plan and self.plan.source_generation:
                    self.change_seconds = max(0.0, done_at - self.planned_at)
                self._first_failure = None
                # The answers are not needed any more, and to free so many takes its time.
                self.quiescence = Quiescence((), 0.0, 0.0)
                result.append(RunningEntry(generation=done.generation))
                if self.plan and self.plan.rolls_back:
                    result.append(restored_entry(self.plan))
                for saves in self.tiers.values():
                    result += saves.run()
        return result

    def save_if_due(self, now: float) -> list[Effect]:
        """Ask for a save if one is due that does not follow from the step; give up a late one."""
        if self.ending is not None:
            # A job that ends asks for its last one by itself.
            return []
        checks = (saves.check(self.commits.newest, now) for saves in self.tiers.values())
        return [effect for effects in checks for effect in effects]

    def clean_after(self, report: SaveReport) -> list[Effect]:
        """Have removed what is left of a save that was given up, if `report` is the last of it."""
        if not isinstance(report, ShardWritten | SaveFailed):
            return []
        if self.ending is not None or report.checkpoint.step == self.shape.steps - 1:
            # The step behind which a job ends is saved again.
            return []
        return self.tiers[report.tier].clean_after(report.checkpoint, report.member)

    def forget_plans(self) -> list[Effect]:
        """Delete the oldest plans if they are too many; all workers run the newest plan."""
        plan = self.plan
        if len(self.plans) < 2 * KEPT_PLANS or plan is None:
            return []
        # The run's files may lack steps until the first and the last rank report a later one
        # (`elastic.run_files.steps`). Who takes over before that needs the plans of those steps.
        steps = self.commits.steps
        ends = (plan.whole_placement[0].member, plan.whole_placement[-1].member)
        if min(steps.get(member, -1) for member in ends) <= plan.resume_step:
            return []
        old, (oldest, *_) = list(self.plans)[:-KEPT_PLANS], list(self.plans)[-KEPT_PLANS:]
        effects: list[Effect] = [Send(WholePlan(self.plans[oldest]))]
        for generation in old:
            del self.plans[generation]
            effects.append(ForgetPlan(generation))
        return effects

    def complete_if_done(self, now: float) -> list[Effect]:
        """End the job if all workers committed the last step, and that is saved."""
        if self.commits.complete and (self.ending is None or self.ending.outcome != "completed"):
            reason = f"all {self.shape.steps} steps are committed"
            # A job that was to end anyway keeps its deadline.
            deadline = math.inf if self.ending is None else self.ending.deadline
            self.ending = Ending(self.phases, "completed", reason, self.shape.steps - 2, deadline)
        return self.end_if_saved(now)

    def stop_saved(self, outcome: str, reason: str, now: float) -> list[Effect]:
        """End the job with a checkpoint of the step in flight: as ``saved`` if that is complete in
        time, else with `outcome`. A job that ends with one already does so, but in that time."""
        deadline = now + self._checkpoints.grace_seconds
        if self.ending is None:
            # No step follows the last one.
            after = min(self.commits.newest, self.shape.steps - 2)
            self.ending = Ending(self.phases, outcome, reason, after, deadline)
        self.ending.deadline = min(self.ending.deadline, deadline)
        return self.end_if_saved(now)

    def go_on_ending(self, request: SaveRequested | None) -> None:
        """Another leader asked for a checkpoint with which the job is to end, unless that was
        because all steps are committed."""
        if request is not None and request.last and request.after < self.shape.steps - 2:
            deadline = request.at + self._checkpoints.grace_seconds
            has_gone_back = request.generation < self.history_since
            after = self.commits.newest if has_gone_back else request.after
            self.ending = Ending(self.phases, "interrupted", request.reason, after, deadline)

    def _go_on_after(self, step: int) -> None:
        """The job went back to `step`. One that was completed lost its last steps before they were
        saved, and takes them again; one that is to end does so behind this step."""
        if self.ending is not None and self.ending.outcome == "completed":
            self.ending = None
        elif self.ending is not None:
            self.ending.after = min(self.ending.after, step)

    def end_if_saved(self, now: float) -> list[Effect]:
        """End the job if it is to end and its last checkpoint is complete, or cannot be."""
        if self.ending is None:
            return []
        if not self.plans:
            return self.ending.end(self.saves)
        running = self.generation if self.ran == self.generation else None
        timeout = self._checkpoints.timeout_seconds
        return self.ending.advance(self.saves, self.commits.newest, running, timeout, now)

    def record_anomaly(self, anomaly: Anomaly, now: float) -> list[Effect]:
        """A step had a NaN, a spike, corrupted state or an error in user code; all agree on why."""
        result = self.anomalies.record(anomaly)
        is_current = anomaly.generation == self.generation and self._announced is None
        if not result or not is_current:
            return result
        cause = f"{describe(anomaly)}: {anomaly.reason}"
        if anomaly.is_open:
            self.pending_reruns.open = PendingRerun(
                anomaly.step, anomaly.kind, anomaly.suspects, has_moved=False
            )
        if anomaly.remedy is Remedy.REPAIR:
            self._unsound = anomaly.suspects
        if anomaly.is_open or anomaly.remedy is Remedy.REPAIR:
            return result + self.announce(cause, True, now)
        if anomaly.remedy is Remedy.ROLLBACK:
            return result + self._roll_back(anomaly, cause, now)
        if anomaly.remedy is not Remedy.HALT:
            return result
        if anomaly.kind is AnomalyKind.USER_CODE:
            return result + self._stop_behind(anomaly.step - 1, "halted", anomaly.reason, now)
        undecided = anomaly.diagnosis is Diagnosis.UNDECIDED
        outcome = "resume_to_disambiguate" if undecided else "failed_on_result_validation"
        if undecided:
            devices = tuple(member.device for member in anomaly.suspects)
            self.saves.unsettled = PendingRerunRecord(anomaly.step, anomaly.kind, devices)
        return result + self._stop_behind(anomaly.step - 1, outcome, cause, now)

    def _roll_back(self, anomaly: Anomaly, cause: str, now: float) -> list[Effect]:
        """Go back to a checkpoint of sound state."""
        settings = self.anomalies.settings
        if not self.saves.is_on:
            return self.halt(f"{cause}, and no checkpoints are saved to go back to", now)
        if not self.saves.is_listed:
            return self.halt(f"{cause}, and {self.saves.location_fails}", now)
        if not self.anomalies.may_roll_back(anomaly.step):
            return self.halt(
                f"{cause}, after {settings.max_rollbacks} rollbacks within "
                f"{settings.rollback_window_steps} steps; look at the data, lower "
                "train.learning_rate, or raise rerun.max_rollbacks",
                now,
            )
        checkpoint = self.saves.newest_before(anomaly.sound_before) or INITIAL
        entries = self.pending_reruns.roll_back(
            checkpoint, anomaly, cause, self._harmful(checkpoint, anomaly)
        )
        return entries + self.announce(cause, True, now)

    def _harmful(self, checkpoint: CheckpointId, anomaly: Anomaly) -> tuple[int, int]:
        """As many steps of full batches, the first and the last, as make the job go on behind all
        samples that were taken since `checkpoint`."""
        shape, first = self.shape, self.tiers.next_sample(checkpoint)
        behind = self.plans[anomaly.generation].first_of(anomaly.step + 1)
        if behind is None:
            return checkpoint.step + 1, anomaly.step
        first = shape.first_sample(checkpoint.step + 1) if first is None else first
        step = shape.full_step_of(first)
        return step, step + (behind - first - 1) // shape.global_batch_size

    def _stop_behind(self, step: int, outcome: str, reason: str, now: float) -> list[Effect]:
        """End the job with a checkpoint of `step`, behind which all workers wait."""
        if step < 0:
            return end(self.phases, outcome, reason)
        deadline = now + self._checkpoints.grace_seconds
        self.ending = Ending(self.phases, outcome, reason, step - 1, deadline)
        return self.end_if_saved(now)

    def halt_if_diverged(self, now: float) -> list[Effect]:
        """End the job if too many steps in a row had no update."""
        steps = self.skipped.in_a_row
        if len(steps) < self.shape.max_skipped_updates:
            return []
        return self.halt(
            f"{len(steps)} updates in a row (steps {steps[0]} to {steps[-1]}) were skipped, "
            "because loss or gradients were not finite; lower train.learning_rate, or raise "
            "train.max_skipped_updates",
            now,
        )

    def halt(self, reason: str, now: float) -> list[Effect]:
        """End the job, because it cannot go on; the reason ends with what failed first."""
        if self.ending is not None:
            return self.ending.end(self.saves, reason)
        reason = self.with_first_failure(reason)
        return [HaltEntry(reason=reason), *end(self.phases, "halted", reason)]

    def halt_for_crashes(self, reason: str, now: float) -> list[Effect]:
        """End the job, because a step crashes whichever workers take it."""
        return self.halt(f"{reason}, so replacing workers does not help", now)

    def with_first_failure(self, reason: str) -> str:
        """The reason of a halt, followed by what failed first since the job ran."""
        first = self._first_failure
        return reason if first is None else f"{reason}; {describe_first(first)}"

    def step_in_flight(self) -> int:
        """The step after the last one known to be committed."""
        return self.commits.newest + 1

    def record_component_fault(self, fault: ComponentFault) -> None:
        """A fault was injected into a component; it may be the reason why an agent is lost."""
        if fault.node is not None:
            self._agent_faults[fault.node, fault.life] = fault

    def record_losses(self, lost: Collection[Member], evidence: str, now: float) -> list[Effect]:
        """These workers are gone with the agents of their nodes, so no agent reports them."""
        effects: list[Effect] = []
        for member in sorted(lost):
            self.members.remove(member)
            self.quiescence.record_lost(member)
            gone = NodeGone(member.device, member.incarnation, evidence)
            failure = classify(gone, device_healthy=False, now=now)
            fault = self._agent_faults.get((member.device.node, member.life))
            cause = (fault.fault, fault.at, None, fault.step) if fault else (None, None, None, None)
            effects.append(self.failure_entry(Failed(failure, *cause)))
            effects += self.quarantine.record_failure(failure, now)
            if self.members.is_ready(member.device):
                # The next life of its agent has a new worker there already.
                self.quarantine.record_return(member.device, now)
        return effects

    def failure_entry(self, failed: Failed | DeviceNotice) -> JournalEntry:
        """The journal's entry of a failure that the newest event reported."""
        placed = failed.member in self.involved() or not self.plans
        if isinstance(failed, DeviceNotice):
            placed = False
        if placed and self._first_failure is None:
            self._first_failure = failed.failure
        return failure_entry(
            failed,
            phase=self.phases.at_event,
            step_in_flight=self.step_in_flight(),
            placed=placed,
            generation=max(self.plans, default=0),
        )


def _members(plan: Plan | None) -> tuple[frozenset[Member], frozenset[Member]]:
    """The workers that `plan` places, and these with its donors."""
    if plan is None:
        return frozenset(), frozenset()
    if not plan.donors:
        return plan.members, plan.members
    return plan.members.difference(map(itemgetter(1), plan.donors)), plan.members
