"""What a worker decides, as a pure state machine: events in, effects out.

The machine's states are the activities of the training thread (`health.heartbeat.Activity`), which
heartbeats report. The table at the end of this file says which event is allowed in which state; any
other is a bug, and the error names event and state. The runtime (`elastic.worker.runtime`) performs
the effects in their order, and so does the simulation.

    AWAITING_PLAN  answers announcements; adopts the first plan that no announcement has overtaken
    REBUILD        the interrupted step is settled; communicators are built, plans compared
    RESHARD        shards are exchanged; a barrier; then the new shards are used
    COMPUTING      forward and backward, up to the boundary before gradient sync
    GRADIENT_SYNC  gradients are reduced; over NCCL the vote is queued after them, and read here
    VOTE           the commit vote is under way, or over NCCL its receipt; a result that is not
                   believed leads back to COMPUTING, or to AWAITING_PLAN
    OPTIMIZER      the vote is held and applied; also: between two steps

A failure during any of these ends in AWAITING_PLAN, with the state that the worker had;
`elastic.protocol.session` says why that state is always enough.

*Which groups are kept.* A healthy replica keeps its tensor-parallel and pipeline groups. Its ranks
therefore stop only at the boundary before gradient sync, where all of them arrive. A rank that
cannot know where its mates are severs the groups and reports them as not intact: one that is
stopped in the model, where a group itself broke; and one that is stopped inside the vote or the
barrier of an adoption, behind which mates may compute already and wait for it. Where everybody
waits for everybody, nobody knows in which group a message was lost, and none is kept. Where
replicas work in teams, all of this holds for a team and its groups.

Over gloo, the other ranks of the replica notice that one has severed their groups. Over NCCL they
do not, and would wait for it until they are killed as hung. So a rank keeps its groups only for as
long as it can need to reach the boundary (`seconds_to_stop`), and then severs them too.

*Which gradients are kept.* At the boundary such a rank holds its replica's gradients. If a stop was
announced before other replicas' gradients came into them, it keeps them, and the plan may let the
replica go on from there (`elastic.planning.kept_gradients`). Any other plan drops them.

*When a checkpoint is saved.* After each `save_every` steps, and after the next step once the
controller has asked for one, for each tier by itself. Ranks may hear of that before and after the
same vote, so the vote tells whether any of them did, and then all save the same step. If a rank
still writes its share of the last checkpoint, none is saved: one that was asked for follows later,
and an interval is left out. The next plan gives up what is not complete.

`receive` is called by the thread that reads from the agent, `handle` by the training thread. They
share `announcement` and `save_requests`, which the former writes and the latter reads, and `plan`,
the other way round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Protocol

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.anomalies import Remedy
from everstep.elastic.protocol.messages import (
    Adopt,
    CheckpointRefused,
    ConnectionLost,
    FaultFiredNotice,
    Finalize,
    PhaseDone,
    Quiesce,
    Quiesced,
    RecoveryPhase,
    SaveRequested,
    SaveSkipped,
    StepDone,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.session import Session, StepPoint, step_progress
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.elastic.worker import events
from everstep.elastic.worker.events import Effect, EffectAtOnce, Event, Order, Progress
from everstep.health.heartbeat import Activity
from everstep.ntp.layout.groups import Coordinate, GroupAxis, GroupKey

LEAST_SECONDS_TO_STOP = 3.0
"""Short steps vary by more than their own length."""


class WorkerProtocolError(RuntimeError):
    """An event that the worker's state does not allow: a bug in the caller."""


class GroupView(Protocol):
    """What the machine asks about the communicators of its worker."""

    def intact(self, key: GroupKey, members: tuple[str, ...]) -> bool:
        """Whether `key` is served by an unsevered communicator of exactly `members`."""


class WorkerMachine:
    """The decisions of one worker process, which runs `steps` steps.

    `save_every`: steps between two checkpoints of a tier. One that is not named has only those that
    the controller asks for.

    `struck` are the injected faults that struck anywhere. `cold`: nothing is known yet of how long
    a step takes in this generation. `layout_generation` is the generation whose layout the state
    has, and `pending_generation` one whose shards are received and not yet used; 0: none.
    `compute_seconds` are those of the newest forward and backward passes that were measured.
    """

    def __init__(
        self,
        member: Member,
        groups: GroupView,
        steps: int,
        save_every: Mapping[Tier, int] | None = None,
    ) -> None:
        self.member = member
        self.activity = Activity.AWAITING_PLAN
        self.session = Session()
        self.plan: Plan | None = None
        self.coordinate = Coordinate(0, 0, 0)
        self.announcement: Quiesce | None = None
        self.save_requests: dict[Tier, SaveRequested] = {}
        self.struck: set[int] = set()
        self.cold = True
        self.layout_generation = 0
        self.pending_generation = 0
        self._groups = groups
        self._steps = steps
        self._save_every = save_every or {}
        self._rank = 0
        self._answered = 0
        self._adopting = False
        self._pausing = False
        # Of this generation: the newest step that was saved for each tier, what the last vote said
        # of saves, and for which tiers it was reported that one which was asked for has to wait.
        self._saved: dict[Tier, int] = {}
        self._save_vote: tuple[frozenset[Tier], int] = (frozenset(), 0)
        self._told_to_wait: set[Tier] = set()
        self.reports_at_once = False
        self._step_started = (0, 0, 0.0)
        self.compute_seconds = 0.0

    @property
    def generation(self) -> int:
        """Generation of the current plan; 0 before the first."""
        return self.plan.generation if self.plan else 0

    @property
    def step_began_at(self) -> float:
        """When the step in flight began, by the job's clock."""
        return self._step_started[2]

    @property
    def awaits_plan(self) -> bool:
        """Whether there is nothing to do before another plan is adopted."""
        return self.activity is Activity.AWAITING_PLAN

    @property
    def pause_requested(self) -> bool:
        """Whether a new generation is announced."""
        return self.announcement is not None and self.announcement.generation > self.generation

    @property
    def stop_requested(self) -> bool:
        """Whether a new generation is announced that does not wait for the step in flight."""
        announcement = self.announcement
        return (
            announcement is not None
            and announcement.urgent
            and announcement.generation > self.generation
        )

    def seconds_to_stop(self, limit: float) -> float:
        """How long this worker can need to reach the boundary if its whole replica does, up to
        `limit`. Nothing is known in the first step of a generation, and little in the second: the
        first may have kept most of its gradients."""
        plan = self.plan
        if self.cold or plan is None or plan.is_continued(self.session.step - 1):
            return limit
        return min(limit, LEAST_SECONDS_TO_STOP + 2 * self.compute_seconds)

    def wants_save(self, tier: Tier) -> bool:
        """Whether the controller asked for a checkpoint of `tier` that was not saved yet."""
        request = self.save_requests.get(tier)
        return (
            request is not None
            and request.generation == self.generation
            and self._saved.get(tier, -1) <= request.after
        )

    @property
    def wants_pause(self) -> bool:
        """Whether all ranks are to stop after the step in flight: a new generation is announced, or
        the job ends with the checkpoint of this step."""
        request = self.save_requests.get(Tier.SHARED)
        ends = request is not None and request.last and self.wants_save(Tier.SHARED)
        return self.pause_requested or ends

    def receive(self, message: object) -> list[EffectAtOnce]:
        """A message has arrived from the agent: end what cannot complete any more, and begin what
        does not concern the training thread.

        The message is then handled once the training thread awaits a plan.
        """
        match message:
            case FaultFiredNotice(fault):
                self.struck.add(fault)
            case SaveRequested() as request:
                self.save_requests[request.tier] = request
            case Finalize(checkpoint) as finalize:
                # Both threads use the plan, so it is read once.
                plan = self.plan
                if (
                    plan is not None
                    and plan.generation == checkpoint.generation
                    and self._finalizes(plan, finalize.tier)
                ):
                    return [events.WriteManifest(plan, finalize)]
            case Quiesce() as quiesce:
                self.announcement = quiesce
                if quiesce.urgent:
                    keep = frozenset() if quiesce.abort_all else self._replica_groups(quiesce.lost)
                    return [events.AbortGroups(keep)]
        return []

    def _finalizes(self, plan: Plan, tier: Tier) -> bool:
        """Whether this worker writes the manifest of a checkpoint: the first one of all does, and
        on the nodes' disks the first one of each node."""
        if tier is Tier.SHARED:
            return plan.placement[0].member == self.member
        here = (each for _, each in plan.placement if each.device.node == self.member.device.node)
        return next(here, None) == self.member

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle one event at `now`, by the job's clock; returns the effects, in order.

        Raises WorkerProtocolError for an event that the state does not allow.
        """
        kind = event if isinstance(event, Progress) else type(event)
        handler = _TABLE.get((self.activity, kind))
        if handler is None:
            raise WorkerProtocolError(f"{event} while {self.activity}")
        return handler(self, event, now)

    def leave(self) -> list[Effect]:
        """The others go on without this worker: hold nothing, as a fresh process does."""
        return [*self._forget(), Order.CLOSE_GROUPS]

    # While a plan is awaited.

    def _answer(self, quiesce: Quiesce, now: float) -> list[Effect]:
        self._answered = quiesce.generation
        held = None
        if self.layout_generation or self.pending_generation:
            held = step_progress(
                self.coordinate.slot_ref,
                self.session,
                self.layout_generation,
                self.pending_generation,
            )
        groups = replica_groups(self.plan, self.member) if self.plan else {}
        intact = bool(groups) and all(self._groups.intact(*group) for group in groups.items())
        return [events.Send(Quiesced(quiesce.generation, self.member, held, intact, now))]

    def _consider(self, adopt: Adopt, now: float) -> list[Effect]:
        plan = adopt.plan
        if plan.generation <= self.generation:
            return []
        ranks = (rank for rank, each in enumerate(plan.participants) if each.member == self.member)
        rank = next(ranks, None)
        if rank is None:
            self._answered = max(self._answered, plan.generation)
            return self.leave()
        if not self.may_adopt(plan):
            return []
        # Kept, as each step asks for them, and there may be tens of thousands of participants.
        self.plan, self._rank = plan, rank
        self._saved, self._told_to_wait = {}, set()
        self.coordinate = plan.participants[rank].coordinate
        self.reports_at_once = plan.reports_at_once(self.member)
        self._adopting = True
        return self._settle(plan)

    def may_adopt(self, plan: Plan) -> bool:
        """Whether no announcement that this worker answered has overtaken the plan."""
        return plan.generation >= self._answered

    def _ignore(self, event: Event, now: float) -> list[Effect]:
        return []

    # The adoption of a plan.

    def _settle(self, plan: Plan) -> list[Effect]:
        """Bring this worker to where the plan says that all survivors are."""
        effects: list[Effect] = [Order.DROP_SAVE]
        if plan.source_generation and plan.source_generation == self.pending_generation:
            effects.append(Order.PROMOTE)
            self.layout_generation = self.pending_generation
        else:
            effects.append(Order.DISCARD)
        self.pending_generation = 0
        if not plan.survives(self.member):
            # What it holds, if anything, is of a time when others went on without it, or of a
            # layout of which others lost too much.
            effects.append(Order.RELEASE)
            self.session, self.layout_generation = Session(), 0
        has_state = self.layout_generation > 0
        assert has_state or not plan.survives(self.member), "the plan counts on state that is gone"
        if has_state and self.session.committed < plan.resume_step - 1:
            assert plan.apply_vote is not None, "the plan skips a step that this worker lacks"
            if self.session.point is StepPoint.PREPARED:
                self.session = self.session.hold_vote(plan.apply_vote)
            point = self.session.point
            assert point is StepPoint.VOTED, f"is to apply step {self.session.step}, but is {point}"
            self.activity = Activity.OPTIMIZER
            return [*effects, events.Apply(self.session.step, plan.apply_vote)]
        return [*effects, *self._rebuild(plan)]

    def _rebuild(self, plan: Plan) -> list[Effect]:
        has_state = self.layout_generation > 0
        keeps = plan.kept_from(self.coordinate.replica) if has_state else 0
        assert keeps in (0, self.session.kept), f"kept {self.session.kept}, the plan keeps {keeps}"
        self.session = self.session.drop(salvaged=keeps > 0)
        committed, resume = self.session.committed, plan.resume_step
        assert not has_state or committed == resume - 1, f"at {committed}, to resume at {resume}"
        self.activity = Activity.REBUILD
        is_kept = self.coordinate.replica in plan.kept_replicas
        kept = frozenset(replica_groups(plan, self.member)) if is_kept else frozenset()
        return [events.BuildGroups(plan, self._rank, kept)]

    def _built(self, event: Progress, now: float) -> list[Effect]:
        assert self.plan is not None
        self.activity = Activity.RESHARD
        exchange = events.Exchange(self.plan, self.coordinate, self._donates)
        return [self._phase_done(RecoveryPhase.REBUILD, now), exchange]

    def _exchanged(self, event: Progress, now: float) -> list[Effect]:
        assert self.plan is not None
        if not self._donates:
            self.pending_generation = self.plan.generation
            self.session = replace(self.session, committed=self.plan.resume_step - 1)
        return [self._phase_done(RecoveryPhase.RESHARD, now), Order.PASS_BARRIER]

    def _refuse(self, event: events.CheckpointUnusable, now: float) -> list[Effect]:
        """The others wait for this worker, in groups that stay whole, until they are to stop."""
        assert self.plan is not None and self.plan.checkpoint is not None
        refused = CheckpointRefused(
            self.generation, self.member, self.plan.checkpoint, event.reason, self.plan.tier
        )
        self._await_plan()
        return [events.Send(refused)]

    def _passed(self, event: Progress, now: float) -> list[Effect]:
        done = self._phase_done(RecoveryPhase.RESUME, now)
        if self._donates:
            # Its connections stay: to close one could break the barrier for those still in it.
            effects = [done, *self._forget()]
            self._await_plan()
            return effects
        self.layout_generation, self.pending_generation = self.generation, 0
        self._adopting = False
        if self.session.step >= self._steps:
            self._await_plan()
        return [Order.PROMOTE, done]

    @property
    def _donates(self) -> bool:
        assert self.plan is not None
        return self._rank >= len(self.plan.placement)

    def _phase_done(self, phase: RecoveryPhase, now: float) -> events.Send:
        return events.Send(PhaseDone(self.generation, self.member, phase, now))

    # A step.

    def _begin(self, event: Progress, now: float) -> list[Effect]:
        self.session = self.session.start()
        self._step_started = (self.generation, self.coordinate.replica, now)
        self.activity = Activity.COMPUTING
        return []

    def _reach_boundary(self, event: events.BoundaryReached, now: float) -> list[Effect]:
        if event.compute_seconds is not None:
            self.compute_seconds = event.compute_seconds
        self.activity = Activity.GRADIENT_SYNC
        if not self.stop_requested:
            return []
        if event.unmixed:
            self.session = self.session.keep(self.generation)
        return self._abort()

    def _prepare(self, event: Progress, now: float) -> list[Effect]:
        self.session = self.session.prepare()
        self.activity = Activity.VOTE
        return []

    def _hold_vote(self, event: events.VoteHeld, now: float) -> list[Effect]:
        self.session = self.session.hold_vote(event.vote)
        self._pausing = event.pause
        self._save_vote = event.save, event.writing
        self.activity = Activity.OPTIMIZER
        return [events.Apply(self.session.step, event.vote)]

    def _repeat(self, event: Progress, now: float) -> list[Effect]:
        self.session = self.session.repeat()
        self.activity = Activity.COMPUTING
        return []

    def _give_up(self, event: events.StepGivenUp, now: float) -> list[Effect]:
        """All ranks stop here. One whose state is to be repaired gets it from others, as a fresh
        process does."""
        report: list[Effect] = [events.Send(event.anomaly)] if self.reports_at_once else []
        if event.anomaly.remedy is Remedy.REPAIR and self.member in event.anomaly.suspects:
            # Its connections stay: others may still be in the collective that found this out.
            report += self._forget()
        self._await_plan()
        return report

    def _commit(self, event: events.StepApplied, now: float) -> list[Effect]:
        step, outcome = self.session.step, event.outcome
        self.session = self.session.commit()
        self.cold = False
        generation, replica, started_at = self._step_started
        is_last = step == self._steps - 1
        awaited = self.reports_at_once or is_last or outcome.sharded_digest is not None
        done = StepDone(
            generation=generation,
            member=self.member,
            replica=replica,
            step=step,
            figures=outcome.figures,
            sharded_digest=outcome.sharded_digest,
            replicated_digest=outcome.replicated_digest,
            started_at=started_at,
            compute_seconds=self.compute_seconds,
            at=now,
            awaited=awaited,
            difference=outcome.difference,
            data_seconds=outcome.data_seconds,
            valid_seconds=event.valid_seconds,
            own_seconds=event.own_seconds,
            expert_digests=outcome.expert_digests,
            printed=outcome.printed,
            peak_memory_bytes=outcome.peak_memory_bytes,
        )
        report: Effect = events.Send(done) if awaited else events.SendLater(done)
        if self._adopting:
            assert self.plan is not None
            self.cold = True
            return [report, *self._rebuild(self.plan)]
        if self._pausing or is_last:
            self._await_plan()
        return [report, *self._save(step)]

    def _save(self, step: int) -> list[Effect]:
        """Save `step`, which was just committed, if all ranks do."""
        asked, writing = self._save_vote
        by_steps = {tier for tier, every in self._save_every.items() if (step + 1) % every == 0}
        due = asked | by_steps
        if not due:
            return []
        checkpoint = CheckpointId(step, self.generation)
        if not writing:
            self._saved |= dict.fromkeys(due, step)
            self._told_to_wait.clear()
            return [events.Save(checkpoint, due)]
        told = due - (self._told_to_wait - by_steps) if self._rank == 0 else ()
        self._told_to_wait |= due
        return [
            events.Send(SaveSkipped(checkpoint, self.member, writing, tier))
            for tier in sorted(told)
        ]

    def _save_last(self, request: SaveRequested, now: float) -> list[Effect]:
        """All ranks stopped after the same step, and none follows whose vote could decide this."""
        is_current = request.generation == self._answered == self.layout_generation
        saved = self._saved.get(request.tier, -1)
        if not request.last or not is_current or saved > request.after:
            return []
        step = self._saved[request.tier] = self.session.committed
        return [events.Save(CheckpointId(step, self.generation), frozenset({request.tier}))]

    # Failures.

    def _abort(self) -> list[Effect]:
        assert self.announcement is not None
        return [events.Abort(self.announcement.reason)]

    def _interrupt(self, event: events.Interrupted, now: float) -> list[Effect]:
        keep = self._replica_groups() if self.may_keep_groups() else frozenset()
        effects: list[Effect] = [events.AbortGroups(keep)]
        if not self.pause_requested:
            effects.append(events.Send(ConnectionLost(self.generation, self.member, event.detail)))
        self._await_plan()
        return effects

    def may_keep_groups(self) -> bool:
        """Whether an interrupted worker knows that none of its mates waits for it in their groups.

        Not in the model, where such a group broke; nor in the vote or the barrier, which mates may
        have passed.
        """
        in_barrier = self.pending_generation > 0
        return self.activity not in (Activity.COMPUTING, Activity.VOTE) and not in_barrier

    def _replica_groups(self, lost: tuple[Member, ...] = ()) -> frozenset[GroupKey]:
        """The groups inside this worker's replica; none if the replica lost a member."""
        # Both threads ask, so the plan is read once.
        plan = self.plan
        if plan is None or any(each.member in lost for each in replica_mates(plan, self.member)):
            return frozenset()
        return frozenset(replica_groups(plan, self.member))

    def _await_plan(self) -> None:
        self.activity = Activity.AWAITING_PLAN
        self.cold = True
        self._answered = self.generation
        self._adopting = self._pausing = False

    def _forget(self) -> list[Effect]:
        self.plan, self.session = None, Session()
        self.layout_generation = self.pending_generation = 0
        return [Order.DROP_SAVE, Order.RELEASE]


def replica_mates(plan: Plan, member: Member) -> tuple[Assignment, ...]:
    """Assignments of the team that `member` works for, its own included; () if it has none."""
    place = next((a.coordinate for a in plan.placement if a.member == member), None)
    return () if place is None else plan.ep_group_row(plan.ep_group_of(place.replica))


def replica_groups(plan: Plan, member: Member) -> dict[GroupKey, tuple[str, ...]]:
    """The groups of `member` in forward and backward, with the names of their members."""
    ep_group = replica_mates(plan, member)
    place = next((a.coordinate for a in ep_group if a.member == member), None)
    if place is None:
        return {}
    mates = plan.rows[place.replica]
    groups: dict[GroupKey, tuple[str, ...]] = {
        (GroupAxis.TENSOR, (place.replica, place.stage)): tuple(
            str(a.member) for a in mates if a.coordinate.stage == place.stage
        )
    }
    if plan.stages > 1:
        groups[GroupAxis.PIPELINE, (place.replica, place.slot)] = tuple(
            str(a.member) for a in mates if a.coordinate.slot == place.slot
        )
    if plan.ep_groups is not None:
        groups[GroupAxis.EP_GROUP, (plan.ep_group_of(place.replica), place.stage)] = tuple(
            str(a.member) for a in ep_group if a.coordinate.stage == place.stage
        )
    return groups


_Handler = Callable[[WorkerMachine, Any, float], list[Effect]]

_TABLE: Mapping[tuple[Activity, object], _Handler] = {
    (Activity.AWAITING_PLAN, Quiesce): WorkerMachine._answer,
    (Activity.AWAITING_PLAN, Adopt): WorkerMachine._consider,
    (Activity.AWAITING_PLAN, SaveRequested): WorkerMachine._save_last,
    (Activity.AWAITING_PLAN, Finalize): WorkerMachine._ignore,
    (Activity.AWAITING_PLAN, FaultFiredNotice): WorkerMachine._ignore,
    (Activity.REBUILD, Progress.GROUPS_BUILT): WorkerMachine._built,
    (Activity.RESHARD, Progress.SHARDS_EXCHANGED): WorkerMachine._exchanged,
    (Activity.RESHARD, events.CheckpointUnusable): WorkerMachine._refuse,
    (Activity.RESHARD, Progress.BARRIER_PASSED): WorkerMachine._passed,
    (Activity.RESHARD, Progress.STEP_BEGUN): WorkerMachine._begin,
    (Activity.OPTIMIZER, Progress.STEP_BEGUN): WorkerMachine._begin,
    (Activity.COMPUTING, events.BoundaryReached): WorkerMachine._reach_boundary,
    (Activity.GRADIENT_SYNC, Progress.GRADIENTS_REDUCED): WorkerMachine._prepare,
    (Activity.VOTE, events.VoteHeld): WorkerMachine._hold_vote,
    (Activity.VOTE, Progress.STEP_REPEATED): WorkerMachine._repeat,
    (Activity.VOTE, events.StepGivenUp): WorkerMachine._give_up,
    (Activity.OPTIMIZER, events.StepApplied): WorkerMachine._commit,
    **{
        (activity, events.Interrupted): WorkerMachine._interrupt
        for activity in Activity
        if activity is not Activity.AWAITING_PLAN
    },
}
