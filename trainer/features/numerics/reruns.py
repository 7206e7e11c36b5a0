"""Carries out the `diagnosis` of a NaN or a spike, and reports it to the controller.

To rerun a step, the ranks report the anomaly and wait. The controller replaces any suspect GPUs if
it has others, and resumes from a snapshot before the step. The ranks then learn from
`Plan.pending_rerun` that the step is a rerun.
"""

from __future__ import annotations

from typing import NoReturn, Protocol

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy, WrongRun
from everstep.elastic.protocol.messages import Anomaly, StepDone
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.link import AgentLink
from everstep.ntp.layout.ranges import Range, merged, subtract
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.numerics.culprits import Culprits
from everstep.trainer.features.numerics.diagnosis import NOT_FINITE, RerunVerdict, Run, diagnose
from everstep.trainer.features.numerics.evidence import GuestResults, ReplicaEvidence
from everstep.trainer.features.numerics.judging.loss_curve import Reading
from everstep.trainer.features.numerics.judging.trigger import HUGE_RISE
from everstep.trainer.features.numerics.named_ranks import NamedRanks
from everstep.trainer.features.numerics.policy import Policy
from everstep.trainer.features.numerics.rerun_hooks.machine import Checked, Finding, RerunMachine
from everstep.trainer.hooks import hooks
from everstep.trainer.votes.votes import Votes

BY_CHECKS, BY_WEIGHT_HASHES, BY_LOSS_CURVE, BY_REPLAYS, BY_RERUN = range(5)
"""The numbers of a step's anomalies. The controller keeps the first report with each number."""


class Progress(Protocol):
    """What a rerun needs from the rank's steps. All ranks must call its methods together."""

    votes: Votes
    step_began: float

    def newest_reading(self) -> Reading | None:
        """Wait for the loss of the newest step that is done."""

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots at present."""

    def commit_pending(self) -> None:
        """Wait until all ranks have completed their pending in-memory snapshots."""

    def complete_snapshots(self) -> None:
        """Wait until the agents have all snapshots before a suspect step."""


class Reruns:
    """Handles the anomalies that replays, Megatron's checks and the loss curve show.

    It implements `rerun_hooks.machine.Judge`. Create it before the script runs.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        steps: Progress,
        guest_results: GuestResults,
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._steps = steps
        plan = assignment.plan
        self._has_snapshot = assignment.megatron.restore is not None
        rerun = plan.pending_rerun
        is_recovery = self._has_snapshot or plan.checkpoint is not None or rerun is not None
        repeated = rerun.step if rerun and (rerun.tests_gpus or rerun.is_explained) else None
        self._culprits = Culprits(assignment, watch, steps.votes)
        hooks.attach(RerunMachine(self, is_recovery, repeated))
        config = assignment.config
        listed = merged(Range(step, step + 1) for step in config.data.leave_out)
        self._skipped = [part for whole in plan.left_out for part in subtract(whole, listed)]
        self.evidence = ReplicaEvidence(assignment, guest_results)
        self._replayed: dict[int, RerunVerdict] = {}
        """What replays have found about the steps that are kept, until these are committed."""

    @property
    def _policy(self) -> Policy:
        """The user's choices, which an update may change between two steps."""
        config = self._assignment.config
        return Policy(config.rerun, config.spike.patience, self._skipped)

    @property
    def _judges_losses(self) -> bool:
        return self._assignment.config.rerun.judges_losses

    def _pending_at(self, step: int) -> PendingRerun | None:
        pending_rerun = self._assignment.plan.pending_rerun
        return pending_rerun if pending_rerun and pending_rerun.step == step else None

    def _run(self, kind: AnomalyKind | None, rejecting: tuple[Member, ...]) -> Run:
        plan = self._assignment.plan
        replicas = [
            tuple(it.member for replica in group for it in plan.rows[replica])
            for group in self._assignment.replica_groups
        ]
        return Run(
            kind,
            replicas,
            rejecting=rejecting,
            takes_snapshots=self._steps.takes_snapshots,
            knows_history=self._has_snapshot,
        )

    def _narrowed(self, found: RerunVerdict, kind: AnomalyKind) -> RerunVerdict:
        """Reduce a verdict's suspects to one GPU, if possible. All ranks must call this."""
        if found.remedy is Remedy.FENCE:
            suspects, evidence = self._culprits.confirm(found.suspects)
        elif found.diagnosis is Diagnosis.UNDECIDED and found.suspects:
            suspects, evidence = self._culprits.narrow(kind, found.suspects)
        else:
            return found
        reason = "; ".join(filter(None, (found.reason, evidence)))
        return found._replace(suspects=suspects, reason=reason)

    def _commit_before(self, step: int) -> int:
        """Commit what precedes the running step, and return the first step that may be corrupt."""
        before = self._steps.newest_reading()
        self._steps.commit_pending()
        return before.first if before and before.kind else step

    # Replays. All ranks must call these, before the step's update.

    def step_kept(self, step: int, found: RerunVerdict) -> None:
        """Note why a spike stays, for the policy and for its report."""
        self._replayed[step] = found

    def step_redone(self, step: int, kind: AnomalyKind, found: RerunVerdict) -> None:
        """Report an error that has been corrected."""
        if self._assignment.reports_for_all:
            self._report(step, BY_REPLAYS, kind, found, step, stops=False)

    def step_spoiled(self, step: int, kind: AnomalyKind, found: RerunVerdict) -> NoReturn:
        """Abandon a step that a faulty GPU has computed."""
        sound_before = self._commit_before(step)
        if self._assignment.reports_for_all:
            self._report(step, BY_REPLAYS, kind, found, sound_before)
        self._watch.await_end()

    # The loss curve.

    def objection_to(self, reading: Reading) -> RerunVerdict | None:
        """Return why a step must be abandoned, if it must. Any thread may ask."""
        step = reading.point.step
        # `step_logged` judges a repeated step. Those between the snapshot and it may go wrong anew.
        if step < self._assignment.plan.resume_step or self._pending_at(step):
            return None
        return self._policy.at_first_sight(
            reading, can_repeat=self._steps.takes_snapshots, replayed=self._replayed.get(step)
        )

    def step_logged(self, step: int) -> None:
        """Judge a step if it is a rerun. If it must be abandoned, this never returns."""
        if not self._judges_losses or (rerun := self._pending_at(step)) is None:
            return
        reading = self._steps.newest_reading()
        assert reading is not None
        is_finite = reading.kind not in NOT_FINITE
        # What has overflowed once may stay just below the limit the next time.
        is_as_bad = rerun.kind in NOT_FINITE and max(reading.rise) >= HUGE_RISE
        kind = reading.kind if is_as_bad or not is_finite else None
        run = self._run(kind, self.evidence.not_finite_on(step))._replace(reading=reading)
        if found := diagnose(run, rerun):
            kind = kind or rerun.kind
            found = self._narrowed(self._policy.after_rerun(found, reading), kind)
            self._conclude(BY_RERUN, found, reading._replace(kind=kind), run.seen)
        if is_finite and (found := self._policy.at_first_sight(reading, can_repeat=False)):
            self.carry_out(found, reading)

    def carry_out(self, found: RerunVerdict, reading: Reading) -> None:
        """Abandon a step for an objection. All ranks must call this, and it never returns."""
        step = reading.point.step
        seen = None
        if reading.kind in NOT_FINITE:
            run = self._run(reading.kind, self.evidence.not_finite_on(step))
            seen = run._replace(reading=reading).seen
        self._conclude(BY_LOSS_CURVE, found, reading, seen)

    def _conclude(
        self, number: int, found: RerunVerdict, reading: Reading, seen: WrongRun | None
    ) -> None:
        """Report a verdict. If it stops the ranks, this never returns."""
        assert reading.kind is not None
        if found.stops_ranks:
            self._steps.complete_snapshots()
        if self._assignment.reports_for_all:
            told = found.after(str(reading))
            self._report(reading.point.step, number, reading.kind, told, reading.first, seen)
        if found.stops_ranks:
            self._watch.await_end()

    def step_committed(self, done: StepDone, reading: Reading) -> None:
        """Report a spike that begins with this step or was replayed, unless a rerun has."""
        replayed = self._replayed.pop(done.step, None)
        is_news = reading.begins_spike or replayed is not None
        if not (reading.kind and is_news and self._assignment.reports_for_all):
            return
        if self._pending_at(done.step) and self._judges_losses:
            return
        found = RerunVerdict(Diagnosis.UNDECIDED, Remedy.CONTINUE, (), str(reading))
        if replayed:
            found = replayed.after(str(reading))
        which = done.generation, done.member, done.step, BY_LOSS_CURVE
        self._link.send(Anomaly(*which, reading.kind, *found, done.at, done.at))

    # Megatron's checks.

    def step_checked(self, checked: Checked) -> None:
        """Report the anomaly of a step, if any. If Megatron would exit, this never returns."""
        step, finding, _ = checked
        pending_rerun = self._pending_at(step)
        # A rerun has passed only once `step_logged` has seen its loss.
        if finding is Finding.PASSED and (pending_rerun is None or self._judges_losses):
            return
        ends = finding in (Finding.TRANSIENT, Finding.REPEATED)
        sound_before = self._commit_before(step) if ends else step
        # Even a step that has passed needs the vote, which proves that no abort has spoiled it.
        ballot = NamedRanks.ballot(self._assignment.rank, checked.rejected)
        flags = self._steps.votes.cast(f"rerun {step}", ballot).result().flags
        ranks = NamedRanks.of(flags, self._assignment.plan)
        kind = ranks.kind
        if pending_rerun is not None and finding is Finding.PASSED:
            kind = pending_rerun.kind
        run = self._run(kind if ends else None, ranks.members)._replace(finding=finding)
        if (found := diagnose(run, pending_rerun)) is not None:
            found = self._narrowed(self._policy.applied_to(found, step, may_apply=False), kind)
        if found is not None and self._assignment.reports_for_all:
            if ranks.workers:
                found = found.after(
                    f"Megatron rejected a result of iteration {step + 1} on {ranks}"
                )
            self._report(step, BY_CHECKS, kind, found, sound_before, run.seen)
        if ends:
            self._watch.await_end()

    def weights_differ(self, step: int, sound_before: int) -> NoReturn:
        """Request a rollback because the weights differ between replicas.

        The ranks that saw no difference wait in Megatron's barrier.
        """
        assignment = self._assignment
        self._watch.interruption.check()
        if not self._has_snapshot:
            # Megatron also checked the state that it started from.
            sound_before = max(sound_before, assignment.plan.resume_step)
        reason = (
            f"Megatron found different weight hashes in the replicas of rank {assignment.rank} "
            f"after iteration {step + 1}; they were the same after iteration {sound_before}"
        )
        found = RerunVerdict(Diagnosis.UNDECIDED, Remedy.ROLLBACK, (), reason)
        self._report(step, BY_WEIGHT_HASHES, AnomalyKind.WEIGHTS, found, sound_before)
        self._watch.await_end()

    def _report(
        self,
        step: int,
        number: int,
        kind: AnomalyKind,
        found: RerunVerdict,
        sound_before: int,
        seen: WrongRun | None = None,
        *,
        stops: bool = True,
    ) -> None:
        spec = self._assignment.spec
        generation = self._assignment.plan.generation
        anomaly = Anomaly(
            *(generation, spec.member, step, number, kind, *found),
            began_at=self._steps.step_began,
            at=spec.clock.now(),
            sound_before=sound_before,
            has_stopped=stops and found.stops_ranks,
            seen=seen,
        )
        self._link.send(anomaly)
