"""The decisions of a worker on everstep's loop, as a pure state machine from events to actions.

The states are the activities of the training thread (`health.heartbeat.Activity`), which heartbeats
report. The table at the end of this file lists the events that each state allows. Any other event
is a bug. The runtime (`trainer.own_loop.worker.runtime`) and the simulation perform the actions
(effects) in order. An *announcement* is the controller's order to stop for a new plan.

    AWAITING_PLAN  answer announcements, and adopt the first plan that none has superseded
    REBUILD        resolve the interrupted step, build communicators, and compare plan digests
    RESHARD        exchange shards, pass a barrier, and switch to the new shards
    COMPUTING      run forward and backward, up to the *boundary* before gradient sync
    GRADIENT_SYNC  reduce the gradients; with NCCL, also queue and read the commit vote
    VOTE           run the commit vote, or with NCCL its ack; a suspicious result leads back to
                   COMPUTING or to AWAITING_PLAN
    OPTIMIZER      apply the step with its vote; also the state between two steps

A failure in any state leads to AWAITING_PLAN, and the worker keeps its training state.
`trainer.own_loop.planning.session` explains why that state always suffices.

*Kept groups.* A healthy replica keeps its tensor-parallel and pipeline groups, so its ranks stop
only at the boundary, which all of them reach. A rank that cannot know where the other ranks of its
replica are aborts the groups and reports them as not intact. That happens if the rank is stopped
inside the model, where one of these groups broke. It also happens in the vote or in the barrier of
an adoption, because other ranks may already be computing and waiting for this rank. If all ranks
wait for each other, any group may have lost a message, so none is kept. With expert parallelism,
all of this applies to the EP group instead of the replica.

With gloo, the other ranks of a replica notice when one rank aborts their groups. With NCCL they do
not, and would wait until they are killed as hung. A rank therefore keeps its groups only for as
long as it can need to reach the boundary (`seconds_to_stop`), and then aborts them too.

*Kept gradients.* At the boundary, a rank of a healthy replica holds that replica's gradients. It
keeps them if a stop was announced before other replicas' gradients were added. The next plan may
continue from these gradients (`trainer.own_loop.planning.kept_gradients`), and otherwise discards
them.

*Checkpoints.* Each tier is saved every `save_every` steps, and after the next step when the
controller requests it. A request may reach some ranks before a vote and others after it, so the
vote tells all ranks whether any has a request, and all save the same step. Nothing is saved while a
rank is still writing the last checkpoint. A requested save then follows later, and a periodic save
is skipped. The next plan abandons any incomplete save.

*Threads.* The link's reader thread calls `receive`, which writes `announcement` and `save_requests`
and reads `plan`. The training thread calls `handle`, which does the opposite.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Protocol

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.anomalies import Remedy
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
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
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.health.heartbeat import Activity
from everstep.ntp.layout.groups import Coordinate, GroupAxis, GroupKey
from everstep.trainer.own_loop.planning.session import Session, StepPoint, step_progress
from everstep.trainer.own_loop.worker import events
from everstep.trainer.own_loop.worker.events import Effect, EffectAtOnce, Event, Order, Progress

MIN_SECONDS_TO_STOP = 3.0
"""The minimum time that a rank gets to stop when it is told to. The duration of short steps varies
too much to derive a timeout from it alone."""


class WorkerProtocolError(RuntimeError):
    """An event that the worker's state does not allow, which means a bug in the caller."""


class GroupView(Protocol):
    """The state machine's view of its worker's communicators."""

    def intact(self, key: GroupKey, members: tuple[str, ...]) -> bool:
        """Return whether process group `key` has exactly these `members` and was not aborted."""


class WorkerMachine:
    """The state machine of one worker process, in a job of `steps` steps.

    `save_every` is the checkpoint interval of each storage tier (shared or node-local), in steps.
    Other tiers are saved only when the controller requests it.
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
        self.plan: OwnLoopPlan | None = None
        self.coordinate = Coordinate(0, 0, 0)
        self.announcement: Quiesce | None = None
        self.save_requests: dict[Tier, SaveRequested] = {}
        self.fired: set[int] = set()
        """The injected faults that have fired anywhere in the job."""
        self.cold = True
        """Whether the step time of this generation is still unknown."""
        self.layout_generation = 0
        """The generation whose layout the worker's state has, or 0."""
        self.pending_generation = 0
        """The generation whose shards are received but not yet in use, or 0."""
        self._groups = groups
        self._steps = steps
        self._save_every = save_every or {}
        self._rank = 0
        self._answered = 0
        self._adopting = False
        self._pausing = False
        # For this generation: the last saved step of each tier, the last vote's result on saves,
        # and the tiers for which a delayed request has already been reported.
        self._saved: dict[Tier, int] = {}
        self._save_vote: tuple[frozenset[Tier], int] = (frozenset(), 0)
        self._told_to_wait: set[Tier] = set()
        self.reports_at_once = False
        self._step_started = (0, 0, 0.0)
        self.compute_seconds = 0.0
        """The duration of the most recently measured forward and backward passes."""

    @property
    def generation(self) -> int:
        """The generation number of the current plan, or 0 before the first plan."""
        return self.plan.generation if self.plan else 0

    @property
    def step_began_at(self) -> float:
        """The time on the job's clock at which the current step began."""
        return self._step_started[2]

    @property
    def awaits_plan(self) -> bool:
        """Whether this worker has nothing to do until it gets a new plan."""
        return self.activity is Activity.AWAITING_PLAN

    @property
    def pause_requested(self) -> bool:
        """Whether the controller has ordered a stop for a new plan, now or after the step."""
        return self.announcement is not None and self.announcement.generation > self.generation

    @property
    def stop_requested(self) -> bool:
        """Whether the controller has told the worker to stop at once, abandoning its step."""
        announcement = self.announcement
        return (
            announcement is not None
            and announcement.urgent
            and announcement.generation > self.generation
        )

    def seconds_to_stop(self, limit: float) -> float:
        """Estimate the most seconds that this replica needs to finish backward, at most `limit`.

        The estimate comes from the previous step's compute time. The result is `limit` in the first
        step after a reconfiguration, and also if the previous step was shortened by reusing
        gradients from before a failure.
        """
        plan = self.plan
        if self.cold or plan is None or plan.is_continued(self.session.step - 1):
            return limit
        return min(limit, MIN_SECONDS_TO_STOP + 2 * self.compute_seconds)

    def wants_save(self, tier: Tier) -> bool:
        """Return whether a checkpoint that the controller requested in `tier` is still unsaved."""
        request = self.save_requests.get(tier)
        return (
            request is not None
            and request.generation == self.generation
            and self._saved.get(tier, -1) <= request.after
        )

    @property
    def wants_pause(self) -> bool:
        """Whether all ranks must stop after this step, for a new plan or a final checkpoint."""
        request = self.save_requests.get(Tier.SHARED)
        ends = request is not None and request.last and self.wants_save(Tier.SHARED)
        return self.pause_requested or ends

    def receive(self, message: object) -> list[EffectAtOnce]:
        """Return the actions for a message from the agent that cannot wait for the training thread.

        These actions abort collectives that cannot complete, or write a checkpoint's manifest. The
        training thread passes the same message to `handle` later, once it has stopped training.
        """
        match message:
            case FaultFiredNotice(fault):
                self.fired.add(fault)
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

    def _finalizes(self, plan: OwnLoopPlan, tier: Tier) -> bool:
        """Return whether this worker writes the manifest of a checkpoint.

        The job's first worker does, or each node's first worker for a node-local checkpoint.
        """
        if tier is Tier.SHARED:
            return plan.placement[0].member == self.member
        here = (
            member for _, member in plan.placement if member.device.node == self.member.device.node
        )
        return next(here, None) == self.member

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Handle one event at the job time `now`, and return the actions to take, in order.

        Raises WorkerProtocolError for an event that the state does not allow.
        """
        kind = event if isinstance(event, Progress) else type(event)
        handler = _TABLE.get((self.activity, kind))
        if handler is None:
            raise WorkerProtocolError(f"{event} is not allowed in the state {self.activity}.")
        return handler(self, event, now)

    def leave(self) -> list[Effect]:
        """Drop all state and communicators, because the job continues without this worker."""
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
        assert isinstance(plan, OwnLoopPlan)
        ranks = (
            rank
            for rank, assignment in enumerate(plan.participants)
            if assignment.member == self.member
        )
        rank = next(ranks, None)
        if rank is None:
            self._answered = max(self._answered, plan.generation)
            return self.leave()
        if not self.may_adopt(plan):
            return []
        # Cached, because each step needs them and there may be tens of thousands of participants.
        self.plan, self._rank = plan, rank
        self._saved, self._told_to_wait = {}, set()
        self.coordinate = plan.participants[rank].coordinate
        self.reports_at_once = plan.reports_at_once(self.member)
        self._adopting = True
        return self._settle(plan)

    def may_adopt(self, plan: OwnLoopPlan) -> bool:
        """Return whether `plan` is still valid, which it is unless a later recovery has begun."""
        return plan.generation >= self._answered

    def _ignore(self, event: Event, now: float) -> list[Effect]:
        return []

    # The adoption of a plan.

    def _settle(self, plan: OwnLoopPlan) -> list[Effect]:
        """Finish or discard the step and the resharding that a failure interrupted, per `plan`."""
        effects: list[Effect] = [Order.DROP_SAVE]
        if plan.source_generation and plan.source_generation == self.pending_generation:
            effects.append(Order.PROMOTE)
            self.layout_generation = self.pending_generation
        else:
            effects.append(Order.DISCARD)
        self.pending_generation = 0
        if not plan.survives(self.member):
            # Any state of this worker is stale: either the job continued without the worker, or
            # too many other shards of that layout were lost.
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

    def _rebuild(self, plan: OwnLoopPlan) -> list[Effect]:
        has_state = self.layout_generation > 0
        keeps = plan.kept_from(self.coordinate.replica) if has_state else 0
        assert keeps in (0, self.session.kept), f"kept {self.session.kept}, the plan keeps {keeps}"
        self.session = self.session.drop(keeps_gradients=keeps > 0)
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
        """Report that a checkpoint cannot be loaded, and wait for the controller's next plan."""
        assert self.plan is not None and self.plan.checkpoint is not None
        refused = CheckpointRefused(
            self.generation,
            self.member,
            self.plan.checkpoint,
            event.reason,
            self.plan.tier,
            event.is_damaged,
        )
        self._await_plan()
        return [events.Send(refused)]

    def _passed(self, event: Progress, now: float) -> list[Effect]:
        done = self._phase_done(RecoveryPhase.RESUME, now)
        if self._donates:
            # The connections stay open, because closing one could break the barrier for others.
            effects = [done, *self._forget()]
            self._await_plan()
            return effects
        self.layout_generation, self.pending_generation = self.generation, 0
        self._adopting = False
        assert self.plan is not None
        if self.session.step >= self._steps or self.plan.only_saves:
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
        """Stop training after a numerical fault, such as a NaN, and wait for the controller.

        All ranks do this together. A rank whose state must be repaired drops that state, and later
        receives it from other ranks.
        """
        report: list[Effect] = [events.Send(event.anomaly)] if self.reports_at_once else []
        if event.anomaly.remedy is Remedy.REPAIR and self.member in event.anomaly.suspects:
            # The connections stay open, because others may still be in the check's collective.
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
            step_metrics=outcome.step_metrics,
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
        """Return the actions that save a checkpoint of the just-completed `step`, if one is due."""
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
        """Save the job's final checkpoint on request. All ranks have stopped at the same step."""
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
        """Return whether an interrupted worker may keep its replica's process groups.

        The groups must be aborted if another rank might be waiting in them for this worker. That is
        possible in forward and backward, where one of the groups has broken. It is also possible in
        a step's final all-reduce (the commit vote) and in the barrier after resharding, because
        other ranks of the replica may already have started the next step.
        """
        in_barrier = self.pending_generation > 0
        return self.activity not in (Activity.COMPUTING, Activity.VOTE) and not in_barrier

    def _replica_groups(self, lost: tuple[Member, ...] = ()) -> frozenset[GroupKey]:
        """Return this worker's TP, pipeline and expert-parallel (EP) process groups.

        The result is empty if the `lost` workers include one of this worker's replica or EP group.
        """
        # Both threads call this method, so the plan is read once.
        plan = self.plan
        if plan is None or any(mate.member in lost for mate in replica_mates(plan, self.member)):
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


def replica_mates(plan: OwnLoopPlan, member: Member) -> tuple[RankPlacement, ...]:
    """Return all workers of `member`'s expert-parallel group, or of its replica if it has none.

    The result is () if `member` does not train.
    """
    place = next((a.coordinate for a in plan.placement if a.member == member), None)
    return () if place is None else plan.ep_group_row(plan.ep_group_of(place.replica))


def replica_groups(plan: OwnLoopPlan, member: Member) -> dict[GroupKey, tuple[str, ...]]:
    """Return a worker's TP, pipeline and expert-parallel groups, with the members of each."""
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
