"""Rolls a job back, and chooses the batches that it skips. This module is pure.

An anomaly or `everstep rollback` only says what is wanted, because the available snapshots are not
known until the ranks have stopped. The decision is then journaled, which binds a later start, and
passes from plan to plan, which binds a new leader. If the chosen state is lost after that, the job
loads an older one and still skips the same batches.

The rollback to before a faulty GPU's first proof skips no data, and comes before any other. It
needs no limit, since a GPU is convicted only once. If no state is that old, the weights stay.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.shutdown.shutdown import Shutdown
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.protocol.anomalies import Remedy
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.journal.requests import RollbackRefusedEntry
from everstep.elastic.protocol.journal.training import (
    ErrorsKeptEntry,
    GpuProvenEntry,
    RollbackEntry,
    StepsCorruptEntry,
)
from everstep.elastic.protocol.messages import Anomaly, RollbackRequested
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.health.formatting import counted
from everstep.ntp.layout.ranges import merged

MAX_LISTED = 8
"""The most states or earlier rollbacks that a message lists."""


@dataclass(frozen=True, slots=True)
class _Wanted:
    """An undecided rollback from `step` to a state without the step `before`."""

    origin: Anomaly | RollbackRequested
    cause: str
    step: int
    before: int
    margin: int = 0
    """The number of steps by which the job goes back further, if it can."""


class Rollbacks:
    """The rollbacks and skipped batches of `job`."""

    def __init__(self, job: Job, states: States, end: Shutdown) -> None:
        self._job = job
        self._states = states
        self._end = end
        self._recent: list[RollbackEntry] = []
        self._requests: dict[str, RollbackRequested] = {}
        self._answered: set[str] = set()
        self._wanted: _Wanted | None = None
        self._ruled_out: tuple[int, str] | None = None
        """The first step that the next plan may not load whatever is decided, and the reason."""
        self.faulty: list[GpuProvenEntry] = []
        """The GPUs whose wrong results the job has yet to take out of its weights."""
        self._abandoned = 0 if job.plans else job.shape.megatron.abandoned
        """The last iteration that was abandoned since the latest plan."""

    @property
    def _is_decided(self) -> bool:
        return bool(self._recent) and self._recent[-1].generation == self._job.planned

    @property
    def is_under_way(self) -> bool:
        """Whether the next plan skips a batch or rolls back, other than for corrupt weights."""
        return self._wanted is not None or self._is_decided

    def recall(self, journaled: Journaled) -> list[Effect]:
        """Restore the decisions of earlier leaders, and return their journal entries."""
        entries = journaled.of(RollbackEntry)
        plan = self._job.plan
        self._answered = {entry.request for entry in entries}
        self._answered |= {entry.request for entry in journaled.of(RollbackRefusedEntry)}
        if plan is None:
            return []
        unplanned = [replace(it, at=0.0) for it in entries if it.generation == plan.generation]
        result: list[Effect] = []
        for entry in *plan.megatron.rollbacks, *unplanned:
            if _counts(entry):
                self._job.anomalies.may_roll_back(entry.step)
            result += self._record(entry)
        # A rollback for corrupt weights has no entry of its own, and the latest is reported again.
        counted_in = {plan.generation, *(entry.generation for entry in entries)}
        for corrupt in journaled.of(StepsCorruptEntry):
            if corrupt.generation in self._job.plans.keys() - counted_in:
                self._job.anomalies.may_roll_back(corrupt.last_step)
        return result

    def recall_faulty(self, proven: Iterable[GpuProvenEntry], journaled: Journaled) -> None:
        """Take over those of the `proven` GPUs whose rollback an earlier leader has left open."""
        kept = {it.identity for it in journaled.of(ErrorsKeptEntry)}
        self.faulty = [it for it in proven if it.rolls_back and _kept(it).identity not in kept]
        plans: list[Plan | PlanEntry] = [*journaled.of(PlanEntry), *self._job.plans.values()]
        for plan in plans:
            self._forget_undone(plan)

    def _forget_undone(self, plan: Plan | PlanEntry) -> None:
        self.faulty = [
            it for it in self.faulty if not it.is_undone_by(plan.generation, plan.resume_step)
        ]

    # What is wanted.

    def record_bad_data(self, anomaly: Anomaly, cause: str) -> None:
        """Have the next plan skip the step of `anomaly`, or roll back and skip the steps since."""
        if self._is_decided:
            return
        if anomaly.remedy is Remedy.SKIP:
            self._want(_Wanted(anomaly, cause, anomaly.step, anomaly.step))
        else:
            margin = self._job.anomalies.settings.rollback_steps - 1
            self._want(_Wanted(anomaly, cause, anomaly.step, anomaly.sound_before, margin))

    def _want(self, wanted: _Wanted) -> None:
        self._wanted = wanted
        self._states.rollback = (wanted.before, wanted.cause)

    def rule_out(self, step: int, cause: str) -> None:
        """Keep the next plan from loading `step` or a later one. A request waits for its turn."""
        self._wanted = None
        self._states.rollback = self._ruled_out = min(
            self._ruled_out or (step, cause), (step, cause)
        )

    def abandon(self, first: int, last: int, cause: str) -> list[Effect]:
        """Rule out these steps for good, even if Megatron's tracker names one of them."""
        self.rule_out(first, cause)
        self.move_aside(last)
        return [StepsCorruptEntry(generation=self._job.planned, step=first, last_step=last)]

    def move_aside(self, last: int) -> None:
        """Have the next plan move the states up to step `last` aside, after its own load."""
        self._abandoned = max(self._abandoned, last + 1)

    def record_request(self, request: RollbackRequested) -> list[Effect]:
        """Queue a request from `everstep rollback`, unless it has been answered."""
        if request.id in self._answered:
            return []
        if self._job.ending is not None:
            return self._refuse(request, "the job is ending; repeat the command once it has ended")
        self._requests[request.id] = request
        return []

    @property
    def _next_request(self) -> RollbackRequested | None:
        job = self._job
        is_trying = job.updates.is_on_trial(self._job.planned)
        if not job.plans or job.ending or is_trying or self._states.rollback:
            return None
        return next(iter(self._requests.values()), None)

    def stop_for_request(self, now: float) -> list[Effect]:
        """Stop the running ranks if a request is waiting."""
        job = self._job
        request = self._next_request
        if request is None:
            return []
        if self._states.takes_snapshots:
            return job.stop_ranks(_cause_of(request), now, urgent=False)
        if not job.saves.is_on:
            return self._refuse(request, "the job has neither snapshots nor --save")
        # A pause would save, and Megatron's retention might then delete the newest checkpoint.
        newest = job.saves.newest
        before = self._first_changed(request)
        needs_newest = newest is not None and newest.step < before <= self._states.committed
        return job.stop_ranks(_cause_of(request), now, urgent=needs_newest)

    def stop_for_faulty(self, now: float) -> list[Effect]:
        """Stop the running ranks for a GPU whose removal does not, as after a requeue."""
        job = self._job
        for proven in self.faulty:
            names = job.members.physical_names()
            trains = any(names.get(member.device) == proven.gpu for member in job.placed)
            if job.ending or (trains and proven.generation == self._job.planned):
                continue
            if self._states.takes_snapshots or job.saves.is_on:
                return job.stop_ranks(_blame(proven), now, urgent=False)
            return self._keep_errors(proven)
        return []

    def take_request(self) -> None:
        """Let the next plan serve a waiting request, now that the ranks have stopped."""
        if (request := self._next_request) is not None:
            step = self._newest() + 1
            self._want(_Wanted(request, _cause_of(request), step, self._first_changed(request)))

    def _newest(self) -> int:
        """Return the last step that is committed, or that any known state has."""
        states = self._states
        return max([states.committed, *(state.step for state in states.before(sys.maxsize))])

    def _first_changed(self, request: RollbackRequested) -> int:
        """Return the first step that a request abandons, or that only this request skips."""
        known = self._job.pending_reruns.left_out
        first = request.step
        for part in request.skips:
            start = next((it.stop for it in known if it.start <= part.start < it.stop), part.start)
            if start < part.stop:
                first = min(first, start)
        return first

    # The decision.

    def _next_faulty(self) -> GpuProvenEntry | None:
        """Return the GPU with the earliest wrong result that the next plan might load."""
        if not self.faulty or not self._job.plans:
            # The first plan loads what the launcher has chosen. `stop_for_faulty` follows.
            return None
        end = min(self._newest() + 1, self._ruled_out[0] if self._ruled_out else sys.maxsize)
        loaded = (it for it in self.faulty if it.step < end)
        return min(loaded, key=lambda it: it.step, default=None)

    def aim(self) -> None:
        """Say how far to go back, with as much of a margin as the known states allow."""
        self._states.rollback = self._ruled_out
        if (proven := self._next_faulty()) is not None:
            self._states.rollback = proven.step, _blame(proven)
        elif (wanted := self._wanted) is not None:
            steps = (state.step + 1 for state in self._states.before(wanted.before))
            before = max(wanted.before - wanted.margin, min(steps, default=wanted.before))
            self._states.rollback = before, wanted.cause

    def decide(self) -> list[Effect] | None:
        """Decide on the wanted rollback once all states are known. Returns None without one."""
        if (proven := self._next_faulty()) is not None:
            return self._leave_errors(proven)
        if (wanted := self._wanted) is None:
            return None
        state = self._target(wanted.before, is_request=isinstance(wanted.origin, RollbackRequested))
        self._wanted = None
        self._states.rollback = self._ruled_out
        step = wanted.step
        skip = RollbackEntry(
            generation=self._job.planned,
            step=step,
            data=(step, step),
            resume_step=step,
            reason=wanted.cause,
        )
        if isinstance(wanted.origin, RollbackRequested):
            return self._serve(wanted.origin, skip, state)
        if wanted.origin.remedy is Remedy.SKIP:
            return self._record(replace(skip, only_skips=True))
        if not self._job.anomalies.may_roll_back(step):
            return self._halt(wanted, state)
        if state is None:
            why = f"no snapshot or checkpoint from before iteration {wanted.before + 1} is left"
            return self._record(replace(skip, reason=f"{wanted.cause}; {why}"))
        return self._record(replace(skip, data=(state.step + 1, step), resume_step=state.step + 1))

    def _leave_errors(self, proven: GpuProvenEntry) -> list[Effect]:
        state = self._target(proven.step, is_request=False)
        if state is None:
            return self._keep_errors(proven)
        entry = RollbackEntry(
            generation=self._job.planned,
            step=max(self._newest() + 1, self._job.step_in_flight()),
            data=None,
            resume_step=state.step + 1,
            reason=_blame(proven),
        )
        return self._record(entry)

    def _keep_errors(self, proven: GpuProvenEntry) -> list[Effect]:
        self.faulty.remove(proven)
        self.aim()
        return [_kept(proven)]

    def _target(self, before: int, *, is_request: bool) -> RestorePoint | None:
        """Return the state to roll back to, which is the job's initial one only as an exception."""
        state = self._states.to_load()
        if isinstance(state, NoPlan) or state.step >= before:
            return None
        is_exact = state.step + 1 == before
        is_young = not (is_request or self._job.saves.has_saved)
        return state if state.holders or state.is_on_disk or is_exact or is_young else None

    def _serve(
        self, request: RollbackRequested, entry: RollbackEntry, state: RestorePoint | None
    ) -> list[Effect]:
        if request.step > entry.step:
            return self._refuse(request, f"the job has only reached iteration {entry.step}")
        if state is None:
            oldest = sorted({it.step + 1 for it in self._states.loadable()})[:MAX_LISTED]
            return self._refuse(
                request,
                f"no snapshot or checkpoint of iteration {self._first_changed(request)} or earlier "
                f"is left; the job has these iterations: {', '.join(map(str, oldest)) or 'none'}",
            )
        skips = tuple((part.start, part.stop - 1) for part in merged(request.skips))
        entry = replace(entry, data=skips[0] if skips else None, more_data=skips[1:])
        return self._record(replace(entry, resume_step=state.step + 1, request=request.id))

    def _refuse(self, request: RollbackRequested, reason: str) -> list[Effect]:
        self._close_request(request.id)
        return [RollbackRefusedEntry(request=request.id, reason=reason)]

    def _close_request(self, request: str) -> None:
        self._answered.add(request)
        self._requests.pop(request, None)

    def _halt(self, wanted: _Wanted, state: RestorePoint | None) -> list[Effect]:
        """End the job after too many rollbacks, if possible with a state from before the spike."""
        settings = self._job.anomalies.settings
        earlier = [*filter(_counts, self._recent)][-min(settings.max_rollbacks, MAX_LISTED) :]
        evidence = ", ".join(f"from iteration {it.step + 1} to {it.resume_step}" for it in earlier)
        self._end.begin(
            "halted",
            f"{wanted.cause}, after {counted(settings.max_rollbacks, 'rollback')} within "
            f"{settings.rollback_window_steps} steps ({evidence or 'for corrupt weights'}); lower "
            "the learning rate, skip more data with `everstep rollback`, or raise "
            "rerun.rollback_steps or rerun.max_rollbacks",
        )
        if state is not None and (state.holders or state.is_on_disk):
            return self.abandon(state.step + 1, wanted.step, wanted.cause)
        self.rule_out(wanted.step, wanted.cause)
        return []

    def _record(self, entry: RollbackEntry) -> list[Effect]:
        """Put a decision into effect, unless a plan already has, and return its journal entries."""
        job = self._job
        first = entry.resume_step
        last = entry.step
        self._recent.append(entry)
        self._close_request(entry.request)
        if entry.generation == self._job.planned:
            job.pending_reruns.leave_out(entry.skipped)
            self.abandon(first, last, _explained(entry))
        if entry.only_skips:
            return [entry]
        return [StepsCorruptEntry(generation=entry.generation, step=first, last_step=last), entry]

    # The plan.

    def abandons_checkpoint(self, state: RestorePoint) -> bool:
        """Return whether going back to `state` gives up what may be the only checkpoint."""
        return self._is_decided and self._job.saves.holds(state.step)

    def annotate_plan(self, plan: Plan) -> Plan:
        """Add the recent decisions to `plan`, which is about to be published."""
        job = self._job
        before = self._job.plan
        if before is not None and not job.has_trained:
            # Its first rank may have been stopped before it had moved the checkpoints aside.
            self._abandoned = max(self._abandoned, before.megatron.abandoned)
        steps = job.anomalies.settings.rollback_window_steps
        self._recent = [it for it in self._recent if it.step >= plan.resume_step - steps]
        abandoned = self._abandoned
        self._abandoned = 0
        self._ruled_out = None
        self._forget_undone(plan)
        megatron_part = replace(plan.megatron, rollbacks=tuple(self._recent), abandoned=abandoned)
        return replace(plan, megatron=megatron_part)


def _counts(entry: RollbackEntry) -> bool:
    """Return whether a decision counts toward rerun.max_rollbacks."""
    return entry.data is not None and not (entry.only_skips or entry.request)


def _blame(proven: GpuProvenEntry) -> str:
    return f"{proven.device} has computed wrongly in iteration {proven.step + 1}"


def _kept(proven: GpuProvenEntry) -> ErrorsKeptEntry:
    return ErrorsKeptEntry(
        generation=proven.generation, device=proven.device, gpu=proven.gpu, step=proven.step
    )


def _cause_of(request: RollbackRequested) -> str:
    return f"`everstep rollback` asked for iteration {request.step}"


def _explained(entry: RollbackEntry) -> str:
    skipped = " and ".join(
        f"iterations {part.start + 1} to {part.stop}" if len(part) > 1 else f"iteration {part.stop}"
        for part in entry.skipped
    )
    return f"{entry.reason}; the job skips {skipped}" if skipped else entry.reason
