"""What a controller knows of its job, and how the job goes from one generation to the next.

Pure. A generation is announced, its workers stop (quiesce), it is planned, and its workers adopt
the plan. Each method returns its effects and the phases that the job enters, in order. The phase is
not kept here: the table in `elastic.controller.controller` has the method for each event, and the
controller enters the phases if the table allows them.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from operator import itemgetter

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import (
    INITIAL,
    CheckpointId,
    Tier,
    Unsettled,
    newest_first,
)
from everstep.elastic.checkpoint.parts import Part, sources, whole_checkpoints
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.adoption import Adoption
from everstep.elastic.controller.anomalies import Anomalies, describe
from everstep.elastic.controller.commits import Commits
from everstep.elastic.controller.device_quarantine import DeviceQuarantine
from everstep.elastic.controller.ending import Ending, end
from everstep.elastic.controller.events import (
    Effect,
    ForgetPlan,
    JournalEntry,
    Phase,
    Result,
    Send,
    enters_phase,
)
from everstep.elastic.controller.journal_entries import (
    describe_first,
    drained_entry,
    failure_entry,
    plan_entries,
    quiesce_entry,
    restored_entry,
)
from everstep.elastic.controller.membership import Membership
from everstep.elastic.controller.quiescence import Quiescence
from everstep.elastic.controller.same_error import SameError
from everstep.elastic.controller.saves import Saves
from everstep.elastic.controller.skipped_updates import SkippedUpdates
from everstep.elastic.controller.stalls import Stalls
from everstep.elastic.planning.job_shape import JobShape, home_devices
from everstep.elastic.planning.planner import can_replace, newcomers, plan_generation, still_needed
from everstep.elastic.planning.replica_speed import ReplicaSpeeds
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.data_order import data_step, merged
from everstep.elastic.protocol.messages import (
    Anomaly,
    CheckpointRefused,
    ComponentFault,
    DeviceNotice,
    Failed,
    FaultFired,
    ForkServerLost,
    Leave,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
    SaveFailed,
    SaveReport,
    SaveRequested,
    ShareWritten,
    WholePlan,
)
from everstep.elastic.protocol.plan import Doubt, NoPlan, Plan
from everstep.elastic.protocol.plan_history import KEPT_PLANS, newest_return, publication
from everstep.elastic.protocol.topology import Member
from everstep.health.classify import NodeGone, classify
from everstep.health.events import DeviceId, FailureEvent
from everstep.health.words import duration
from everstep.ntp.layout.ranges import Range

_FINISHED = {
    RecoveryPhase.REBUILD: Phase.RESHARDING,
    RecoveryPhase.RESHARD: Phase.RESUMING,
    RecoveryPhase.RESUME: Phase.RUNNING,
}

NEVER = -2
"""Stands for a step that nobody can have committed last."""

Incident = Failed | FaultFired | ForkServerLost | DeviceNotice
"""What counts as often as it happens, however often it is reported."""

_Available = tuple[int, frozenset[DeviceId]]
"""Which workers are available: how often that changed, and which devices are quarantined."""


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
    ) -> None:
        self.shape = shape
        self.limits = limits
        self.generation = max(1, generation)
        self.plans: dict[int, Plan] = dict(plans)
        plan = self.plan
        self._placed, self._participants = _members(plan)
        known = {m: step for m, step in committed.items() if m in self._placed}
        before = plan.resume_step - 1 if plan else -1
        self.commits = Commits(self._placed, known, shape.steps - 1, before)
        # The newest generation that went back to a checkpoint: steps of earlier ones do not count.
        self.history_since = newest_return(self.plans)
        self._first_generation = min(self.plans, default=self.generation)
        self.members = Membership(devices, home_devices(shape, devices))
        self._start_seconds = shape.start_seconds or limits.spawn_timeout_seconds
        self.quiescence = Quiescence((), now, self._start_seconds)
        self.adoption = Adoption(())
        self.stalls = Stalls()
        self.speeds = ReplicaSpeeds(self.plans)
        self.skipped = SkippedUpdates()
        self.same_error = SameError(shape.workers)
        self.anomalies = Anomalies(reruns)
        # Where the next plan goes back to, and why; and the data that no step takes.
        self._rollback: tuple[CheckpointId, str] | None = None
        self._doubt = _taken_up(shape.unsettled) if plan is None else None
        self._left_out = plan.left_out if plan else shape.left_out
        self.quarantine = DeviceQuarantine(limits)
        self._incidents: set[Incident] = set()
        self._checkpoints = checkpoints
        self._ending: Ending | None = None
        settings = {Tier.SHARED: checkpoints, Tier.LOCAL: checkpoints.of_local_tier()}
        self.tiers = {
            tier: Saves(each, shape.workers, now, tier) for tier, each in settings.items()
        }
        self.saves = self.tiers[Tier.SHARED]
        self._follow_plans()
        # By the node and the life of the agent in which it was injected.
        self._agent_faults: dict[tuple[int, int | None], ComponentFault] = {}
        # The newest announcement, until its plan is made.
        self._announced: Quiesce | None = None
        self._fruitless = 0
        # Since the job ran last.
        self._first_failure: FailureEvent | None = None
        self._newest_at_announcement = -1
        self._considered: tuple[int, _Available] = (0, (0, frozenset()))
        self._drain_considered = self._considered[1]
        self._drain_waits_until = math.inf
        # Since when too few workers are left to go on, until there is a plan for others.
        self._short_since: float | None = None
        # The newest generation that ran.
        self._ran = 0
        self._in_use: tuple[tuple[int, int], frozenset[int]] = ((0, 0), frozenset())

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

    def placed(self) -> frozenset[Member]:
        """The workers that the newest plan places."""
        return self._placed

    def involved(self) -> frozenset[Member]:
        """The workers that the newest plan needs: until it runs, its donors too."""
        plan = self.plan
        return self._placed if plan and plan.generation == self._ran else self._participants

    def suspect(self, member: Member, now: float, building: str = "") -> None:
        """`member` lost a connection in this generation; `building`: with which error, if that was
        while groups were built."""
        cause = f"{member} lost a connection that no failure explains"
        if building:
            cause += (
                f" while groups were built ({building[-200:]}; each agent's --host must be an "
                "address at which all other nodes reach it, on any port)"
            )
        self.adoption.suspect(cause, now + self.limits.corroboration_seconds)

    def watch_stalls(self) -> None:
        """All workers have the groups of the newest plan, and may come to wait in them."""
        self.stalls.watch(max(self.plans))

    def break_stall(self, awaited: Iterable[Member], now: float) -> Result:
        """Announce the next generation if the `awaited` workers all wait for each other."""
        cause = self.stalls.cause(awaited, now, self.limits.corroboration_seconds)
        if cause is None:
            return []
        self.stalls.watch(0)
        entry = JournalEntry("stalled", {"generation": max(self.plans), "reason": cause})
        return [entry, *self.announce(cause, True, now, ask_agents=True, sever_all=True)]

    def _reported(self, plan: Plan) -> int:
        """The last step that a live worker committed, if `plan` begins before its end; that of any
        worker, if the plan goes back to a checkpoint."""
        if self.commits.newest < plan.resume_step or plan.goes_back:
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
        sever_all: bool = False,
    ) -> Result:
        """Begin the next generation: all involved workers that are alive stop. If none has to, the
        generation is planned at once.

        `ask_agents`: it is not known which worker is gone, so all agents are asked to answer.
        `sever_all`: nor which group is at fault, so no group is kept.
        """
        self.generation += 1
        if self.generation - self._first_generation > self.limits.max_recoveries:
            return self.halt(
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
            return self.halt(
                f"{cause}, after {self.limits.max_fruitless_recoveries} recoveries in a row "
                "without a committed step; the journal and the workers' logs say what fails again"
            )
        if self._announced is not None:
            # Not every agent may have received the announcement that this one replaces.
            ask_agents |= self._announced.ask_agents
            sever_all |= self._announced.sever_all
        reason = f"{cause}: {'stop at once' if urgent else 'stop after the step in flight'}"
        lost = tuple(sorted(self.involved() - self.members.alive()))
        quiesce = Quiesce(self.generation, urgent, lost, reason, ask_agents, sever_all)
        entry = self.quiesce(quiesce, now)
        return [Phase.QUIESCING, Send(quiesce), entry, *self.plan_if_quiesced(now)]

    def quiesce(self, quiesce: Quiesce, now: float) -> JournalEntry:
        """Await the answers of all involved workers that are alive."""
        self._announced = quiesce
        alive, involved = self.members.alive(), self.involved()
        limits = self.limits
        # Unless it is urgent, workers finish the step in flight.
        timeout = limits.quiesce_timeout_seconds if quiesce.urgent else limits.pause_timeout_seconds
        self.quiescence = Quiescence(involved & alive, now, timeout, involved - alive)
        self.members.set_active(involved)
        if quiesce.ask_agents:
            nodes = {member.device.node for member in self.quiescence.awaited}
            self.quiescence.expect_agents(nodes, now + limits.agent_timeout_seconds)
        return quiesce_entry(quiesce, len(self.quiescence.awaited))

    def plan_if_quiesced(self, now: float) -> Result:
        """Plan the announced generation if no worker is awaited any more.

        The first one also waits for the list of checkpoints, as the job may go on from one, and for
        spare devices, if others are under suspicion. It does not wait for a device that gets no
        worker any more, if there is a spare one.
        """
        if not self.plans:
            if self.members.may_grow:
                has_workers = self.members.complete and not self._doubted()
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

    def start_without_late_workers(self, now: float) -> Result:
        """Some preferred devices are not ready in time.

        The job begins if spares fill all places, or if it may begin with fewer workers; from a
        checkpoint it goes on with what is there.
        """
        if not self.saves.is_listed:
            return self.halt(
                f"{self.saves.location_fails}, and the job may have to go on from one of them"
            )
        missing = ", ".join(map(str, self.members.missing()))
        waited = duration(self._start_seconds)
        late = f"workers on {missing} were not ready {waited} after the start"
        staying = self._staying()
        there = f"{staying} of the {len(self.members.homes)} that are needed"
        if staying >= len(self.members.homes):
            remedy = "spares take their places"
        elif staying and self._checkpoint() not in (None, INITIAL):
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
            return self.halt(f"{late}, {there} were; {remedy}")
        return [JournalEntry("late_start", {"reason": f"{late}; {remedy}"}), *self._plan_now(now)]

    def await_first_agent(self, now: float) -> None:
        """Workers are not late before there is an agent that could start one."""
        if not self.plans and not self.members.has_agent:
            self.quiescence.extend(now, self._start_seconds)

    def _staying(self) -> int:
        """The number of ready workers whose nodes do not drain."""
        return len(self.members.workers().keys() - self.members.leaving())

    def _plan_now(self, now: float) -> Result:
        answers = self.quiescence.answers
        if not self.plans:
            # No checkpoint of an earlier run, whole or not, has a name that this one will use.
            on_disks = (part.checkpoint.generation for part in self._parts())
            self.begin_after(max((self.saves.newest_generation, *on_disks)))
        plan = plan_generation(self.shape, self._situation(now))
        if isinstance(plan, NoPlan):
            if self._may_get_workers(now, self.limits.corroboration_seconds):
                return []
            if self.saves.is_listed:
                return self.halt(plan.reason)
            if not self.quiescence.is_late(now):
                return []
            return self.halt(f"{plan.reason}, as far as is known: {self.saves.location_fails}")
        if plan.goes_back and (waits := self._await_disks(plan.resume_step, now)) is not None:
            return waits
        self._short_since = None
        if plan.checkpoint is not None and plan.checkpoint == self._newest_on_disks():
            plan = replace(plan, sources=sources(self.members.parts, plan.checkpoint))
        if self._doubt is not None:
            plan = replace(plan, doubt=self._doubt_in(plan, self._doubt))
        self._rollback = self._doubt = None
        published, before = publication(self.plans, plan), self.plan
        lost_steps = max(0, self._reported(plan) + 1 - plan.resume_step)
        self.plans[self.generation] = plan
        took_part = self._participants
        self._placed, self._participants = _members(plan)
        self._announced = None
        self.adoption = Adoption(self.involved())
        # Building groups has its own limit, and not every worker has begun.
        self.stalls.watch(0)
        # The answers' steps are not needed again, so `commits` goes on with the same mapping.
        held = answers.committed if plan.source_layout else {}
        for member in (took_part - self._placed).union(plan.newcomers):
            held.pop(member, None)
        self.commits = Commits(self._placed, held, self.shape.steps - 1, plan.resume_step - 1)
        if plan.goes_back:
            self.history_since = plan.generation
            self.skipped.take_back(plan.resume_step)
            self.take_back(plan.generation, plan.resume_step)
            self._go_on_after(plan.resume_step - 1)
        self._follow_plans()
        entries = plan_entries(plan, before, self.shape.sizes, answers, lost_steps)
        return [Phase.REBUILDING, Send(published), *entries]

    def _situation(self, now: float) -> Situation:
        degraded, asked = self.members.degraded(), self.members.asked_to_leave()
        leaving = self.members.leaving() | self._doubted()
        return Situation(
            generation=self.generation,
            workers=self.members.workers(),
            answers=self.quiescence.answers,
            history=self.plans,
            rendezvous=self.members.rendezvous,
            homes=self.members.homes,
            replica_speeds=self.speeds.by_replica,
            quarantined=self._quarantined(now),
            leaving=leaving | asked | degraded,
            degraded=degraded - asked - leaving,
            asked=asked - leaving,
            checkpoint=self._rollback[0] if self._rollback else self._checkpoint(),
            left_out=self._left_out,
            rollback=self._rollback[1] if self._rollback else None,
            silent=self.quiescence.lost,
            idle=self.members.idle,
        )

    def _doubt_in(self, plan: Plan, doubt: Doubt) -> Doubt:
        """The `doubt`, with who is now on the devices of its suspects, and whether `plan` uses
        them."""
        devices, workers = self._doubted(), self.members.workers()
        return dataclasses.replace(
            doubt,
            suspects=tuple(workers[each] for each in sorted(devices) if each in workers),
            has_moved=bool(devices)
            and devices.isdisjoint(member.device for _, member in plan.placement),
        )

    def _doubted(self) -> frozenset[DeviceId]:
        """Devices whose places others are to have, to find out whether they compute wrongly."""
        suspects = self._doubt.suspects if self._doubt is not None else ()
        return frozenset(member.device for member in suspects)

    def _checkpoint(self) -> CheckpointId | None:
        """What the job can go back to, as far as is known. The start is the last resort."""
        if not self.saves.is_on or not self.saves.is_listed:
            return None
        found = (self.saves.newest, self._newest_on_disks())
        return next(iter(newest_first(each for each in found if each is not None)), INITIAL)

    def _newest_on_disks(self) -> CheckpointId | None:
        """The newest checkpoint that the nodes have on their disks, as far as they are there."""
        saves = self.tiers[Tier.LOCAL]
        return saves.newest_among(whole_checkpoints(self._parts())) if saves.is_on else None

    def _parts(self) -> tuple[Part, ...]:
        return tuple(chain.from_iterable(self.members.parts.values()))

    def _await_disks(self, resume_step: int, now: float) -> Result | None:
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
            fields = {"step": newest.step, "resume_step": resume_step, "seconds": seconds}
            return [JournalEntry("disks_awaited", fields)]
        return [] if now < self._short_since + seconds else None

    def take_back(self, generation: int, step: int) -> None:
        """`generation` takes `step` and all after it again."""
        for saves in self.tiers.values():
            saves.take_back(generation, step)

    def _follow_plans(self) -> None:
        for saves in self.tiers.values():
            saves.follow(self.plans, self._placed)

    def begin_after(self, generation: int) -> None:
        """Begin with a generation after this one, which an earlier run of the job had."""
        self.generation = self._first_generation = max(self.generation, generation + 1)

    def refuse_checkpoint(self, refused: CheckpointRefused, now: float) -> Result:
        """A worker cannot go on from a checkpoint: the next generation goes back to an older one.

        No device is to blame for that.
        """
        result: Result = [*self.exclude_checkpoint(refused)]
        if refused.generation != self.generation or self._announced is not None:
            # Another worker said so before, or another generation is announced already.
            return result
        # What is tried next has not failed before.
        self._fruitless, self._newest_at_announcement = 0, NEVER
        cause = f"step {refused.checkpoint.step} cannot be restored"
        return result + self.announce(cause, True, now)

    def exclude_checkpoint(self, refused: CheckpointRefused) -> list[Effect]:
        """Do not go back to a checkpoint that a worker refused."""
        if not self.tiers[refused.tier].exclude(refused.checkpoint):
            return []
        about = {
            "tier": refused.tier,
            "member": str(refused.member),
            "reason": refused.reason,
        }
        fields = {**refused.checkpoint._asdict(), **about}
        return [JournalEntry("checkpoint_refused", fields)]

    def _quarantined(self, now: float) -> frozenset[DeviceId]:
        """The quarantined devices without an involved worker: a worker that runs is not removed for
        a quarantine, and the first plan uses all devices."""
        held = self.quarantine.held(now)
        if not held or not self.plans:
            return frozenset()
        alive = self.members.alive()
        return held - {member.device for member in self.involved() if member in alive}

    def record_phase(self, done: PhaseDone) -> Result:
        """A worker finished a part of adopting the newest plan."""
        if done.phase is RecoveryPhase.RESUME and self.plan and done.member in self._placed:
            self.commits.record_commit(done.member, self.plan.resume_step - 1)
        result: Result = []
        for part, done_at in self.adoption.record_phase(done):
            fields = {"generation": done.generation, "phase": part, "done_at": done_at}
            result += [_FINISHED[part], JournalEntry("phase_done", fields)]
            if part is RecoveryPhase.REBUILD:
                self.watch_stalls()
            if part is RecoveryPhase.RESUME:
                self._ran = done.generation
                self._first_failure = None
                # The answers are not needed any more, and to free so many takes its time.
                self.quiescence = Quiescence((), 0.0, 0.0)
                result.append(JournalEntry("running", {"generation": done.generation}))
                if self.plan and self.plan.goes_back:
                    result.append(restored_entry(self.plan))
                for saves in self.tiers.values():
                    result += saves.run()
        return result

    def save_if_due(self, now: float) -> Result:
        """Ask for a save if one is due that does not follow from the step; give up a late one."""
        if self._ending is not None:
            # A job that ends asks for its last one by itself.
            return []
        checks = (saves.check(self.commits.newest, now) for saves in self.tiers.values())
        return [effect for effects in checks for effect in effects]

    def clean_after(self, report: SaveReport) -> list[Effect]:
        """Have removed what is left of a save that was given up, if `report` is the last of it."""
        if not isinstance(report, ShareWritten | SaveFailed):
            return []
        if self._ending is not None or report.checkpoint.step == self.shape.steps - 1:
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
        ends = (plan.placement[0].member, plan.placement[-1].member)
        if min(steps.get(member, -1) for member in ends) <= plan.resume_step:
            return []
        old, (oldest, *_) = list(self.plans)[:-KEPT_PLANS], list(self.plans)[-KEPT_PLANS:]
        effects: list[Effect] = [Send(WholePlan(self.plans[oldest]))]
        for generation in old:
            del self.plans[generation]
            effects.append(ForgetPlan(generation))
        return effects

    def improve(self, now: float) -> Result:
        """Announce the next generation if it can do without a node that drains, or if ready workers
        could take a place."""
        plan = self.plan
        # A plan that does not want the available workers does not want them until they change.
        available = (self.members.changes, self.quarantine.held(now))
        considered = (self.generation, available)
        is_last = self.step_in_flight() >= self.shape.steps - 1
        if plan is None or considered == self._considered or is_last or self._ending:
            return []
        self._considered = considered
        situation = self._situation(now)
        waits: Result = []
        # Once for the available workers: if no plan is possible without the node, none will be.
        if available != self._drain_considered:
            self._drain_considered = available
            waits = self._give_up_draining(situation.with_degraded(), plan, now)
            if enters_phase(waits):
                return waits
        impaired = sorted(m.device for m in self._placed if m.device in situation.degraded)
        if impaired and can_replace(self.shape, situation, plan):
            names = ", ".join(map(str, impaired))
            return [*waits, *self.announce(f"others can take the place of {names}", False, now)]
        wanted = newcomers(self.shape, situation, plan)
        if not wanted:
            return [*waits]
        names = ", ".join(str(member.device) for member in wanted)
        return [*waits, *self.announce(f"{names} can take a place", False, now)]

    def _give_up_draining(self, situation: Situation, plan: Plan, now: float) -> Result:
        """Announce the next generation if it can do without nodes that are to leave, or without
        those of them that cannot wait."""
        waits: Result = []
        while nodes := self._placed_nodes(situation.leaving):
            needed = still_needed(self.shape, situation, plan)
            if needed is None:
                names = ", ".join(f"node{node} drains" for node in nodes)
                return [*waits, *self.announce(names, False, now)]
            waits.append(JournalEntry("drain_waits", {"nodes": nodes, "reason": needed}))
            if not situation.asked:
                # Half of the time is for others to come, and half for a checkpoint.
                waits_until = now + self.limits.drain_timeout_seconds / 2
                self._drain_waits_until = min(self._drain_waits_until, waits_until)
                break
            situation = situation.with_asked()
        return waits

    def _placed_nodes(self, devices: Collection[DeviceId]) -> list[int]:
        """The nodes of those `devices` that the newest plan uses."""
        return sorted({m.device.node for m in self._placed if m.device in devices})

    def end_before_drain(self, now: float) -> Result:
        """End the job with a checkpoint if nobody came who could replace a node that drains."""
        plan = self.plan
        if now < self._drain_waits_until or plan is None or not self.saves.is_on or self._ending:
            return []
        self._drain_waits_until = math.inf
        situation = self._situation(now).with_asked()
        nodes = self._placed_nodes(situation.leaving)
        needed = still_needed(self.shape, situation, plan) if nodes else None
        if needed is None:
            return []
        if self.shape.return_seconds is not None:
            # The job goes on from there when somebody comes.
            reason = f"{needed}, and the nodes that it needs drain"
            return (
                []
                if self.saves.is_under_way
                else [self.saves.ask(self.commits.newest, reason, now)]
            )
        names = ", ".join(f"node{node}" for node in nodes)
        are = "is" if len(nodes) == 1 else "are"
        reason = f"the job cannot go on without {names}, which {are} to leave: {needed}"
        return self.stop_saved("interrupted", reason, now)

    def dismiss(self) -> list[Effect]:
        """Let the agents leave that drain and whose nodes are not in use any more."""
        draining = self.members.draining
        if not draining:
            return []
        # Called with every event; the same until there is another plan or the newest one runs.
        known = (max(self.plans, default=0), self._ran)
        if known != self._in_use[0]:
            self._in_use = known, frozenset(member.device.node for member in self.involved())
        meeting_at = self.plan.rendezvous if self.plan and known[0] != self._ran else None
        effects: list[Effect] = []
        for agent in draining:
            if agent.node not in self._in_use[1] and agent.rendezvous != meeting_at:
                self.members.dismiss(agent.node, agent.life)
                effects.append(Send(Leave(agent.node, agent.life)))
                effects.append(drained_entry(agent.node, agent.life))
        return effects

    def complete_if_done(self, now: float) -> Result:
        """End the job if all workers committed the last step, and that is saved."""
        if self.commits.complete and (self._ending is None or self._ending.outcome != "completed"):
            reason = f"all {self.shape.steps} steps are committed"
            # A job that was to end anyway keeps its deadline.
            deadline = math.inf if self._ending is None else self._ending.deadline
            self._ending = Ending("completed", reason, self.shape.steps - 2, deadline)
        return self.end_if_saved(now)

    def stop_saved(self, outcome: str, reason: str, now: float) -> Result:
        """End the job with a checkpoint of the step in flight: as ``saved`` if that is complete in
        time, else with `outcome`. A job that ends with one already does so, but in that time."""
        deadline = now + self._checkpoints.grace_seconds
        if self._ending is None:
            # No step follows the last one.
            after = min(self.commits.newest, self.shape.steps - 2)
            self._ending = Ending(outcome, reason, after, deadline)
        self._ending.deadline = min(self._ending.deadline, deadline)
        return self.end_if_saved(now)

    def go_on_ending(self, request: SaveRequested | None) -> None:
        """Another leader asked for a checkpoint with which the job is to end, unless that was
        because all steps are committed."""
        if request is not None and request.last and request.after < self.shape.steps - 2:
            deadline = request.at + self._checkpoints.grace_seconds
            has_gone_back = request.generation < self.history_since
            after = self.commits.newest if has_gone_back else request.after
            self._ending = Ending("interrupted", request.reason, after, deadline)

    def _go_on_after(self, step: int) -> None:
        """The job went back to `step`. One that was completed lost its last steps before they were
        saved, and takes them again; one that is to end does so behind this step."""
        if self._ending is not None and self._ending.outcome == "completed":
            self._ending = None
        elif self._ending is not None:
            self._ending.after = min(self._ending.after, step)

    def end_if_saved(self, now: float) -> Result:
        """End the job if it is to end and its last checkpoint is complete, or cannot be."""
        if self._ending is None:
            return []
        if not self.plans:
            return self._ending.end(self.saves)
        running = self.generation if self._ran == self.generation else None
        timeout = self._checkpoints.timeout_seconds
        return self._ending.advance(self.saves, self.commits.newest, running, timeout, now)

    def record_anomaly(self, anomaly: Anomaly, now: float) -> Result:
        """The numbers of a step were wrong, and the workers agreed on what that means."""
        result: Result = [*self.anomalies.record(anomaly)]
        is_current = anomaly.generation == self.generation and self._announced is None
        if not result or not is_current:
            return result
        cause = f"{describe(anomaly)}: {anomaly.reason}"
        if anomaly.is_open:
            self._doubt = Doubt(anomaly.step, anomaly.kind, anomaly.suspects, has_moved=False)
        if anomaly.is_open or anomaly.remedy is Remedy.REPAIR:
            return result + self.announce(cause, True, now)
        if anomaly.remedy is Remedy.ROLLBACK:
            return result + self._roll_back(anomaly, cause, now)
        if anomaly.remedy is not Remedy.HALT:
            return result
        undecided = anomaly.diagnosis is Diagnosis.UNDECIDED
        outcome = "resume_to_disambiguate" if undecided else "failed_on_result_validation"
        if undecided:
            devices = tuple(member.device for member in anomaly.suspects)
            self.saves.unsettled = Unsettled(anomaly.step, anomaly.kind, devices)
        return result + self._stop_behind(anomaly.step - 1, outcome, cause, now)

    def _roll_back(self, anomaly: Anomaly, cause: str, now: float) -> Result:
        """Go back to a checkpoint of sound state. If data did harm, those from there to the step of
        `anomaly` are left out."""
        step, plan = anomaly.step, self.plan
        assert plan is not None, "a step was run"
        settings = self.anomalies.settings
        if not self.saves.is_on:
            return self.halt(f"{cause}, and no checkpoints are saved to go back to")
        if not self.saves.is_listed:
            return self.halt(f"{cause}, and {self.saves.location_fails}")
        if not self.anomalies.may_roll_back(step):
            return self.halt(
                f"{cause}, after {settings.max_rollbacks} rollbacks within "
                f"{settings.rollback_window_steps} steps; look at the data, lower "
                "train.learning_rate, or raise rerun.max_rollbacks"
            )
        checkpoint = self.saves.newest_before(anomaly.sound_before) or INITIAL
        self._rollback = checkpoint, cause
        if anomaly.kind is AnomalyKind.WEIGHTS:
            return self.announce(cause, True, now)
        first, last = (data_step(each, plan.left_out) for each in (checkpoint.step + 1, step))
        self._rollback = checkpoint, f"{cause}, and data steps {first} to {last} are left out"
        self._left_out = merged((*plan.left_out, Range(first, last + 1)))
        fields = {"generation": anomaly.generation, "step": step, "data": [first, last]}
        entry = JournalEntry("rollback", {**fields, "resume_step": checkpoint.step + 1})
        return [entry, *self.announce(cause, True, now)]

    def _stop_behind(self, step: int, outcome: str, reason: str, now: float) -> Result:
        """End the job with a checkpoint of `step`, behind which all workers wait."""
        if step < 0:
            return [Phase.HALTED, *end(outcome, reason)]
        deadline = now + self._checkpoints.grace_seconds
        self._ending = Ending(outcome, reason, step - 1, deadline)
        return self.end_if_saved(now)

    def halt_if_diverged(self) -> Result:
        """End the job if too many steps in a row had no update."""
        steps = self.skipped.in_a_row
        if len(steps) < self.shape.max_skipped_updates:
            return []
        return self.halt(
            f"{len(steps)} updates in a row (steps {steps[0]} to {steps[-1]}) were skipped, "
            "because loss or gradients were not finite; lower train.learning_rate, or raise "
            "train.max_skipped_updates"
        )

    def halt(self, reason: str) -> Result:
        """End the job, because it cannot go on; the reason ends with what failed first."""
        if self._ending is not None:
            return self._ending.end(self.saves, reason)
        if self._first_failure is not None:
            reason += f"; {describe_first(self._first_failure)}"
        return [Phase.HALTED, JournalEntry("halt", {"reason": reason}), *end("halted", reason)]

    def step_in_flight(self) -> int:
        """The step after the last one known to be committed."""
        return self.commits.newest + 1

    def record_component_fault(self, fault: ComponentFault) -> None:
        """A fault was injected into a component; it may be the reason why an agent is lost."""
        if fault.node is not None:
            self._agent_faults[fault.node, fault.life] = fault

    def record_losses(
        self, lost: Collection[Member], evidence: str, phase: Phase, now: float
    ) -> list[Effect]:
        """These workers are gone with the agents of their nodes, so no agent reports them."""
        effects: list[Effect] = []
        for member in sorted(lost):
            self.members.remove(member)
            self.quiescence.record_lost(member)
            gone = NodeGone(member.device, member.incarnation, evidence)
            failure = classify(gone, device_healthy=False, now=now)
            fault = self._agent_faults.get((member.device.node, member.life))
            cause = (fault.fault, fault.at, None, fault.step) if fault else (None, None, None, None)
            effects.append(self.failure_entry(Failed(failure, *cause), phase))
            effects += self.quarantine.record_failure(failure, now)
            if self.members.is_ready(member.device):
                # The next life of its agent has a new worker there already.
                self.quarantine.record_return(member.device, now)
        return effects

    def failure_entry(self, failed: Failed | DeviceNotice, phase: Phase) -> JournalEntry:
        """The journal's entry of a failure that was reported in `phase`."""
        placed = failed.member in self.involved() or not self.plans
        if isinstance(failed, DeviceNotice):
            placed = False
        if placed and self._first_failure is None:
            self._first_failure = failed.failure
        return failure_entry(
            failed,
            phase=phase,
            step_in_flight=self.step_in_flight(),
            placed=placed,
            generation=max(self.plans, default=0),
        )


def _taken_up(unsettled: Unsettled | None) -> Doubt | None:
    """What the job was ended for, as its first plan has it."""
    if unsettled is None:
        return None
    suspects = tuple(Member(device, 0) for device in unsettled.devices)
    kind = AnomalyKind(unsettled.kind)
    return Doubt(unsettled.step, kind, suspects, has_moved=False, has_resumed=True)


def _members(plan: Plan | None) -> tuple[frozenset[Member], frozenset[Member]]:
    """The workers that `plan` places, and these with its donors."""
    if plan is None:
        return frozenset(), frozenset()
    if not plan.donors:
        return plan.members, plan.members
    return plan.members.difference(map(itemgetter(1), plan.donors)), plan.members
