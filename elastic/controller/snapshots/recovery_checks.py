"""Has the first recovery of each kind repeat a step whose result is known. This module is pure.

A snapshot is committed late, so after a failure the agents usually hold the states before and after
an uncommitted step, and its result. The plan then loads the earlier state. Between two snapshots,
the first rank reports the result of the step after the committed one instead.

A kind of recovery that gives another result is not used until the job's next start, and the next
safer kind repeats the same step. A recovery in place is checked with each layout, and once more
when a warm spare joins. Before the job gives up its snapshots, it checks a second step, whose
result the ranks report.

After an inconclusive check, recovery in place stays unverified until all ranks have restarted. No
check sees unregistered state that the repeated step did not change.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.repeated_steps import has_room_to_repeat, repeating
from everstep.elastic.planning.restore_points import RestorePoint, last_committed, newest_state
from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.journal.recovery import RecoveryCheckedEntry
from everstep.elastic.protocol.messages import RecoveryChecked, StepTrained
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.recovery_checks import (
    Check,
    CheckOutcome,
    RecoveryKind,
    RecoveryVerdict,
    Reentry,
    StepResult,
    why_unusable,
)
from everstep.elastic.protocol.updates import Update
from everstep.health.events import DeviceId

_SETTLED = (CheckOutcome.VERIFIED, CheckOutcome.CLOSE, CheckOutcome.NOT_VERIFIED)


class RecoveryChecks:
    """The verdicts on the recoveries of `job`, whose script was started for `world_size` ranks."""

    def __init__(self, job: Job, world_size: int) -> None:
        self._job = job
        self._world_size = world_size
        latest = job.plan.megatron if job.plan else None
        self._verdicts = {verdict.kind: verdict for verdict in latest.verdicts} if latest else {}
        self._checked_changes = set(latest.checked_changes if latest else ())
        self._command = latest.update if latest else None
        self._reported_in = self._stopped_in = 0
        self._second_step: Check | None = None
        """The check that the ranks of generation `_stopped_in` have asked for."""
        self._trained: StepTrained | None = None
        self.faulty: frozenset[DeviceId] = frozenset()
        """The GPUs that compute wrongly, whose results a correct recovery would not give."""

    def why_not(self, kind: RecoveryKind) -> str:
        """Return why the job may not use this kind of recovery, or "" if it may."""
        return why_unusable(kind, self._verdicts.values())

    @property
    def has_stopped(self) -> bool:
        """Whether a check has stopped the ranks of the latest plan."""
        return self._job.plan is not None and self._job.plan.generation == self._stopped_in

    @property
    def why_new_processes(self) -> str:
        """The reason why the next plan may use no process that has run the script, or ""."""
        # Without snapshots, no step could be repeated to check such processes.
        if why := self.why_not(RecoveryKind.SAME_LAYOUT):
            return why
        is_open = self.has_stopped or self._doubts_in_place
        return "new processes repeat a step that did not pass its check" if is_open else ""

    @property
    def _doubts_in_place(self) -> bool:
        verdict = self._verdicts.get(RecoveryKind.IN_PLACE)
        return verdict is not None and verdict.outcome is CheckOutcome.RETRIED

    def doubts_layout_of(self, plan: Plan) -> bool:
        """Return whether a layout like that of `plan` has failed a check that is not settled."""
        verdict = self._verdicts.get(self._layout_of(plan) or RecoveryKind.SAME_LAYOUT)
        return verdict is not None and verdict.stops_ranks

    @property
    def mismatches(self) -> dict[RecoveryKind, str]:
        """The kinds of recovery that have failed their checks, with what differed."""
        return {
            k: it.reason for k, it in self._verdicts.items() if it.outcome is CheckOutcome.MISMATCH
        }

    def record(self, checked: RecoveryChecked) -> list[Effect]:
        """Record the verdicts of the latest plan's ranks, several of which report them."""
        own, *others = checked.verdicts
        # A layout that has passed its check may still have wrong samples in a later step.
        if checked.generation == (self._stopped_in if own.stops_ranks else self._reported_in):
            return []
        self._reported_in = generation = checked.generation
        own = self._blaming_layout(own)
        if own.stops_ranks:
            self._stopped_in = generation
            self._second_step = checked.second_step
        if own.outcome in _SETTLED and self._job.plan is not None:
            self._checked_changes |= _changes(self._job.plan)
        if any(it.kind is not RecoveryKind.IN_PLACE for it in others):
            self._job.members.reconsider()
        self._verdicts |= {verdict.kind: verdict for verdict in (own, *others)}
        return [
            RecoveryCheckedEntry(
                generation=generation, kind=it.kind, outcome=it.outcome, reason=it.reason
            )
            for it in (own, *others)
        ]

    def _blaming_layout(self, verdict: RecoveryVerdict) -> RecoveryVerdict:
        """Suspect the layout instead of the kept processes, if the job had shrunk by choice.

        The new processes that follow have all replicas, so their result would clear neither.
        """
        plan = self._job.plan
        layout = self._layout_of(plan) if plan and plan.megatron.awaited else None
        if layout and verdict.kind is RecoveryKind.IN_PLACE and verdict.stops_ranks:
            return RecoveryVerdict(layout, CheckOutcome.RETRIED, verdict.reason)
        return verdict

    def overrule(self) -> list[Effect]:
        """Withdraw the mismatches that a job would not have found, had it been trusted sooner."""
        entries: list[Effect] = []
        for kind, found in self.mismatches.items():
            if kind is not RecoveryKind.IN_PLACE:
                reason = f"{found}; that is overruled, because megatron.protection is trusted"
                outcome = CheckOutcome.NOT_VERIFIED
                self._verdicts[kind] = RecoveryVerdict(kind, outcome, reason)
                entries.append(
                    RecoveryCheckedEntry(
                        generation=max(self._job.plans), kind=kind, outcome=outcome, reason=reason
                    )
                )
                self._job.members.reconsider()
        return entries

    def record_step(self, trained: StepTrained) -> None:
        """Record the latest plan's report of a step between two snapshots."""
        self._trained = trained

    def follow_command(self, command: Update | None) -> None:
        """Check every kind again once `everstep update` has changed the script or its flags."""
        if command != self._command:
            self._command = command
            self._checked_changes = set()
            self._verdicts = {
                kind: replace(verdict, is_deterministic=False)
                for kind, verdict in self._verdicts.items()
                if self.why_not(kind)
            }

    def choose(
        self,
        plan: Plan,
        state: RestorePoint,
        loadable: Sequence[RestorePoint],
        committed: int,
        *,
        has_warm_spare: bool = False,
    ) -> tuple[Check | None, RestorePoint]:
        """Return the check that a plan needs, and the state to load for it instead of `state`."""
        if (before := self._job.plan) is None:
            return self.without_repeat(plan), state
        last = self._open_check(before, state)
        check = self._wanted(plan, state, last, self._reentry(plan, has_warm_spare))
        if check is None:
            return None, state
        if last is None:
            repeat, loaded = self._with_known(check, before, plan, state, loadable, committed)
        else:
            has_moved = last.has_other_layout or _ranks(before) != _ranks(plan)
            repeat = replace(
                last, kind=check.kind, reentry=check.reentry, has_other_layout=has_moved
            )
            loaded = state
        known = repeat.known
        if known and has_room_to_repeat(self._job.shape, plan, _deferral(before), known.step):
            return repeat, loaded
        says_nothing_new = check.kind is RecoveryKind.IN_PLACE and check.kind in self._verdicts
        return None if says_nothing_new else check, state

    def _wanted(
        self, plan: Plan, state: RestorePoint, last: Check | None, reentry: Reentry | None
    ) -> Check | None:
        """Return what `plan` has yet to prove, if anything."""
        kind = self._layout_of(plan) or (RecoveryKind.SAME_LAYOUT if state.snapshot else None)
        if last is not None and self.why_not(RecoveryKind.SAME_LAYOUT):
            kind = RecoveryKind.CHECKPOINT
        if kind is None:
            return None
        # Even a verified kind must show whether the known result or a mismatch was right.
        is_disputed = self._doubts_in_place or (last is not None and self.why_not(last.kind))
        if is_disputed or not self._is_settled(kind, plan):
            return Check(kind, reentry=reentry)
        if reentry is not None and reentry not in self._checked_reentries:
            return Check(RecoveryKind.IN_PLACE, reentry=reentry)
        return None

    def _with_known(
        self,
        check: Check,
        before: Plan,
        plan: Plan,
        state: RestorePoint,
        loadable: Sequence[RestorePoint],
        committed: int,
    ) -> tuple[Check, RestorePoint]:
        """Give `check` an uncommitted step to repeat, if any, and return the state before it."""
        committed = last_committed(committed, loadable)
        origin = self._job.plans.get(state.snapshot.generation) if state.snapshot else None
        if origin is None or not state.holders or not self._is_reliable(origin):
            return check, state
        # Every check that dropout did not blur covers the same layout too.
        has_proof = Reentry(RecoveryKind.SAME_LAYOUT) in self._checked_reentries
        is_unproven = origin.megatron.in_place and not has_proof
        if is_unproven and check.reentry is None:
            return check, state
        known = {result.step: result for result in self._results_of(origin)}
        doubt = self._verdicts.get(RecoveryKind.SAME_LAYOUT)
        if doubt and doubt.stops_ranks and doubt.result:
            # The ranks failed on their way to a second step. The disputed one would verify itself.
            known.pop(doubt.result.step, None)
        earlier = newest_state(
            it
            for it in loadable
            if it.holders and it.snapshot
            if it.snapshot.generation == origin.generation or it.snapshot == origin.megatron.restore
            if it.step >= committed and it.step + 1 in known and not plan.skips(it.step + 1)
            # A repeated step gets its batch from the latest plan.
            if _deferral(origin).at(it.step + 1) == _deferral(before).at(it.step + 1)
        )
        if earlier is None:
            return check, state
        result = known[earlier.step + 1]
        has_moved = _ranks(origin) != _ranks(plan)
        return Check(check.kind, result, has_moved, check.reentry, is_unproven), earlier

    def without_repeat(self, plan: Plan, *, is_trial: bool = False) -> Check | None:
        """Return the check of a plan that may repeat no step, but can count its microbatches."""
        kind = self._layout_of(plan)
        if kind is None or (self._is_settled(kind, plan) and not is_trial):
            return None
        return Check(kind, reentry=self._reentry(plan))

    def annotate_plan(self, plan: Plan, check: Check | None) -> Plan:
        """Add a check, the verdicts so far and the batches of repeated steps to a plan."""
        megatron_part = replace(
            plan.megatron,
            check=check,
            verdicts=tuple(self._verdicts.values()),
            checked_changes=tuple(sorted(self._checked_changes)),
        )
        plan = self._with_earlier_batches(replace(plan, megatron=megatron_part), check)
        if check is None or check.known is None:
            return plan
        why = f"iteration {check.known.step + 1} is repeated to check the recovery"
        return replace(plan, reason=f"{plan.reason}; {why}")

    def _with_earlier_batches(self, plan: Plan, check: Check | None) -> Plan:
        """Let a step that `plan` checks or reruns keep its samples."""
        before = self._job.plan
        if before is None or before.megatron.command != self._command:
            return plan
        rerun = self._job.pending_reruns.open or before.pending_rerun
        last = max((it.step for it in (check.known if check else None, rerun) if it), default=-1)
        return repeating(plan, _deferral(before), last)

    def _layout_of(self, plan: Plan) -> RecoveryKind | None:
        if plan.guests:
            return RecoveryKind.REDUCED_TP
        return RecoveryKind.FEWER_REPLICAS if len(plan.placement) != self._world_size else None

    def _reentry(self, plan: Plan, has_warm_spare: bool = False) -> Reentry | None:
        layout = self._layout_of(plan) or RecoveryKind.SAME_LAYOUT
        return Reentry(layout, has_warm_spare) if plan.megatron.in_place else None

    @property
    def _checked_reentries(self) -> tuple[Reentry, ...]:
        verdict = self._verdicts.get(RecoveryKind.IN_PLACE)
        return verdict.covers if verdict else ()

    def _is_settled(self, kind: RecoveryKind, plan: Plan) -> bool:
        if not self._checked_changes >= _changes(plan):
            return False
        outcomes = {each: verdict.outcome for each, verdict in self._verdicts.items()}
        if kind is RecoveryKind.SAME_LAYOUT and outcomes.get(kind) in (
            None,
            CheckOutcome.POSTPONED,
        ):
            # The other layouts load a snapshot too.
            outcomes.pop(RecoveryKind.IN_PLACE, None)
            return any(outcome.has_passed for outcome in outcomes.values())
        return outcomes.get(kind) in _SETTLED

    def _open_check(self, plan: Plan, state: RestorePoint) -> Check | None:
        """Return the check of `plan`, if its step is still to be repeated after `state`."""
        check = plan.megatron.check
        if self._second_step is not None and plan.generation == self._stopped_in:
            check = self._second_step
        if check is None or check.known is None or plan.megatron.command != self._command:
            return None
        known = check.known
        is_last_resort = bool(self.why_not(RecoveryKind.SAME_LAYOUT))
        if is_last_resort and check.dispute is not None:
            # The second step followed a wrong one, so a checkpoint can only reproduce the first.
            known = check.dispute.old
            check = replace(check, known=known, dispute=None)
        if state.step >= known.step:
            return None
        # Other steps before it would blur the result, so only the last resort may train them.
        is_next = all(plan.skips(step) for step in range(state.step + 1, known.step))
        return check if is_next or is_last_resort else None

    def _is_reliable(self, plan: Plan) -> bool:
        """Return whether a plan's results are those of the present command under torchrun."""
        if any(member.device in self.faulty for member in plan.members):
            return False
        layout = self._layout_of(plan)
        verified = {it.kind for it in self._verdicts.values() if it.outcome.has_passed}
        return plan.megatron.command == self._command and (layout is None or layout in verified)

    def _results_of(self, plan: Plan) -> Iterable[StepResult]:
        results = [
            result
            for node in self._job.quiescence.snapshots.values()
            for held in node
            for result in held.results
            if held.snapshot.generation == plan.generation
        ]
        trained = self._trained
        if trained and trained.generation == plan.generation and trained.first_result:
            results.append(trained.first_result)
        return (result for result in results if math.isfinite(result.grad_norm))


def _changes(plan: Plan) -> set[str]:
    """Return how a plan changes the script's model. Each change can go wrong in its own way."""
    megatron_part = plan.megatron
    layout = plan.layout
    changes = set()
    for guest in plan.guests:
        if guest.stages:
            changes.add("fewer stages")
        if not guest.stages or layout.replica(guest.replicas[0]).degree < layout.tp_base:
            changes.add("other shards")
    of_guests = (guest.recomputed for guest in plan.guests)
    recomputed = max(megatron_part.recomputed, megatron_part.catch_up_recomputed, *of_guests)
    changes |= {f"recomputed {name}" for name, amount in recomputed._asdict().items() if amount}
    return changes


def _deferral(plan: Plan) -> Deferral:
    return Deferral.of(plan.megatron)


def _ranks(plan: Plan) -> tuple[int, int]:
    """Return a value that two plans share if their ranks draw the same random numbers."""
    # A guest's random state is in no snapshot.
    return len(plan.whole_placement), plan.generation if plan.guests else 0
