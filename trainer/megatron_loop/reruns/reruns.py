"""Carries out the `diagnosis` of a NaN or a spike, and reports it to the controller.

To rerun a step, the ranks report the anomaly and wait. The controller replaces any suspect GPUs if
it has others, and resumes from a snapshot before the step. The ranks then learn from
`Plan.pending_rerun` that the step is a rerun.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NoReturn, Protocol

from everstep.elastic.planning.verdicts import tolerance_for
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, KnownStep, Remedy, WrongRun
from everstep.elastic.protocol.messages import Anomaly, StepDone
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.elastic.worker.link import AgentLink
from everstep.ntp.layout.ranges import Range, merged, subtract
from everstep.trainer.megatron_loop.adapter import hooks, repeatability
from everstep.trainer.megatron_loop.adapter.reruns.machine import Checked, Finding, RerunMachine
from everstep.trainer.megatron_loop.base.assignment import RankContext
from everstep.trainer.megatron_loop.reruns.control import Control
from everstep.trainer.megatron_loop.reruns.culprits import Culprits
from everstep.trainer.megatron_loop.reruns.decision import decide
from everstep.trainer.megatron_loop.reruns.diagnosis import NOT_FINITE, RerunVerdict, Run
from everstep.trainer.megatron_loop.reruns.evidence import GuestResults, ReplicaEvidence
from everstep.trainer.megatron_loop.reruns.policy import Policy
from everstep.trainer.megatron_loop.reruns.replica_results import ReplicaResult
from everstep.trainer.megatron_loop.votes.votes import Votes
from everstep.trainer.megatron_loop.watch.watch import RankMonitor
from everstep.trainer.numerics.loss_curve import Reading

_KINDS: Final = (*NOT_FINITE, AnomalyKind.SPIKE, AnomalyKind.GRAD_NORM)
MAX_RANKS_NAMED: Final = 8
ALWAYS_WRONG: Final = 3
"""So many huge results in a row are rerun despite a failed control, which such a GPU fails too."""
BY_CHECKS, BY_WEIGHT_HASHES, BY_LOSS_CURVE = range(3)
"""The numbers of a step's anomalies. The controller keeps the first report with each number."""
_ADVICE: Final = (
    "; it is trained on, and `--set rerun.on_correct_result=continue` would rerun such spikes to "
    "check the GPUs"
)


class Progress(Protocol):
    """What a rerun needs from the rank's steps. All ranks must call its methods together."""

    votes: Votes
    step_began: float

    def newest_reading(self) -> Reading | None:
        """Wait for the loss of the newest step that is done."""

    @property
    def takes_snapshots(self) -> bool:
        """Whether the ranks take snapshots at present."""

    def uncommitted(self) -> list[Reading]:
        """Return the accepted steps that a recovery may still repeat."""

    def commit_pending(self) -> None:
        """Wait until all ranks have completed their pending in-memory snapshots."""

    def complete_snapshots(self) -> None:
        """Wait until the agents have all snapshots before a suspect step."""


class Reruns:
    """Handles the anomalies that Megatron's checks and the loss curve show.

    It implements `adapter.reruns.machine.Judge`. Create it before the script runs.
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
        repeated = rerun.step if rerun and (rerun.tests_gpus or rerun.is_counted) else None
        self._control = Control(assignment.megatron.is_repeatable, assignment.megatron.known_step)
        self._culprits = Culprits(assignment, watch, steps.votes)
        hooks.attach(RerunMachine(self, is_recovery, repeated))
        config = assignment.config
        listed = merged(Range(step, step + 1) for step in config.data.leave_out)
        skipped = [part for whole in plan.left_out for part in subtract(whole, listed)]
        self.policy = Policy(config.rerun, config.spike.patience, skipped)
        self._judges_losses = config.rerun.judges_losses
        self.why_inexact: Callable[[bool | None], str] = lambda _: ""
        """This rank's `Vetoes.why_inexact`."""
        self.evidence = ReplicaEvidence(assignment, guest_results)
        self._tolerated: set[int] = set()
        """The steps that the script's own checks have rerun in place, without ending the job."""
        self._advice = "" if config.rerun.has_policy or not config.rerun.enabled else _ADVICE

    def _pending_at(self, step: int) -> PendingRerun | None:
        pending_rerun = self._assignment.plan.pending_rerun
        return pending_rerun if pending_rerun and pending_rerun.step == step else None

    def _as_rerun(self, run: Run, step: int) -> Run:
        """Add how far a run can be compared with the earlier ones. All ranks must call this."""
        control = self._control.for_wrong_run(step) if run.kind else self._control
        # Each rank knows only its own layers and loader.
        own = []
        if self.why_inexact(control.is_repeatable):
            own.append("varies")
        if self.why_inexact(None):
            own.append("doubtful")
        flags = self._steps.votes.cast(f"random {step}", own).result().flags
        return run._replace(
            control=control,
            takes_snapshots=self._steps.takes_snapshots,
            knows_history=self._has_snapshot,
            may_vary="varies" in flags,
            has_doubtful_data="doubtful" in flags,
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

    # The control.

    def _is_past_rerun(self, step: int) -> bool:
        rerun = self._assignment.plan.pending_rerun
        return rerun is None or step > rerun.step

    def may_trust_rerun(self, reading: Reading) -> bool | None:
        """Return whether a rerun is worth the state that it may reset, or None if unknown."""
        # On the way to a rerun, the script has just been started again anyway.
        if reading.huge_in_a_row >= ALWAYS_WRONG or not self._is_past_rerun(reading.point.step):
            return True
        return self._control.is_repeatable

    def _known_steps(self, step: int) -> tuple[KnownStep, ...]:
        """Return the steps that can be the control when `step` is rerun."""
        plan = self._assignment.plan
        if self._control.known and self._control.is_at(step):
            return (self._control.known,) if self._has_same_layout else ()
        return tuple(
            KnownStep(*reading.point)
            for reading in self._steps.uncommitted()
            if reading.kind is None and math.isfinite(reading.point.grad_norm)
            # A plan's first step would pass in any case, since every start resets the same state.
            if plan.resume_step < reading.point.step < step
            # Going back behind a finished diagnosis would begin it anew.
            if self._is_past_rerun(reading.point.step)
        )

    @property
    def _has_same_layout(self) -> bool:
        rerun = self._assignment.plan.pending_rerun
        return rerun is not None and rerun.has_same_layout

    def _judge_control(self) -> None:
        reading = self._steps.newest_reading()
        assert reading is not None
        if not math.isfinite(reading.point.grad_norm):
            # An overflow in float16 proves nothing, and any other gets its own diagnosis.
            return
        # A guest's random state is in no snapshot.
        is_same = self._has_same_layout and not self._assignment.plan.guests
        tolerance = tolerance_for(repeatability.precision(), has_other_layout=not is_same)
        result = KnownStep(*reading.point)
        self._control = self._control.after(result, tolerance, has_same_layout=is_same)

    # The loss curve.

    def objection_to(self, reading: Reading, *, can_repeat: bool) -> RerunVerdict | None:
        """Return why a step must be abandoned, if it must. Any thread may ask."""
        plan = self._assignment.plan
        step = reading.point.step
        # `step_logged` judges a repeated step. Those between the snapshot and it may go wrong anew.
        if step < plan.resume_step or self._pending_at(step):
            return None
        # From a checkpoint, the way may lead through spikes that earlier ranks have accepted.
        is_on_the_way = plan.pending_rerun is not None and step < plan.pending_rerun.step
        if is_on_the_way and not (self._has_snapshot or reading.unexplained_rise):
            return None
        is_suspect = step in self._tolerated or self._control.is_at(step)
        return self.policy.at_first_sight(reading, can_repeat=can_repeat, is_suspect=is_suspect)

    def step_logged(self, step: int) -> None:
        """Judge a step if it is a rerun. If it must be abandoned, this never returns."""
        if self._control.is_at(step):
            self._judge_control()
        if not self._judges_losses or (pending_rerun := self._pending_at(step)) is None:
            return
        reading = self._steps.newest_reading()
        assert reading is not None
        run = self._as_rerun(Run(reading.kind, self.evidence.of(step), reading), step)
        if found := decide(run, step, pending_rerun, self.policy):
            kind = reading.kind or pending_rerun.kind
            self._conclude(self._narrowed(found, kind), reading._replace(kind=kind), run)

    def carry_out(self, found: RerunVerdict, reading: Reading) -> None:
        """Abandon a step that has run once. All ranks must call this, and it never returns."""
        run = Run(reading.kind, self.evidence.of(reading.point.step), reading)
        self._conclude(found, reading, run)

    def _conclude(self, found: RerunVerdict, reading: Reading, run: Run) -> None:
        """Report a verdict. If it stops the ranks, this never returns."""
        assert reading.kind is not None
        if found.stops_ranks:
            self._steps.complete_snapshots()
        if self._assignment.reports_for_all:
            told = found.after(str(reading))
            step = reading.point.step
            self._report(step, BY_LOSS_CURVE, reading.kind, told, reading.first, run.seen)
        if found.stops_ranks:
            self._watch.await_end()

    def step_committed(self, done: StepDone, reading: Reading) -> None:
        """Report a spike that begins with this step, unless a diagnosis has."""
        if not (reading.kind and reading.begins_spike and self._assignment.reports_for_all):
            return
        if self._pending_at(done.step) and self._judges_losses:
            return
        advice = self._advice if self._steps.takes_snapshots else ""
        found = RerunVerdict(Diagnosis.UNDECIDED, Remedy.CONTINUE, (), f"{reading}{advice}")
        self._advice = ""
        which = done.generation, done.member, done.step, BY_LOSS_CURVE
        self._link.send(Anomaly(*which, reading.kind, *found, done.at, done.at))

    # Megatron's checks.

    def step_checked(self, checked: Checked) -> None:
        """Report the anomaly of a step, if any. If Megatron would exit, this never returns."""
        step, finding, _ = checked
        pending_rerun = self._pending_at(step)
        sound_before = step
        # A rerun has passed only once `step_logged` has seen its loss.
        if finding is Finding.PASSED and (pending_rerun is None or self._judges_losses):
            return
        if finding is Finding.TOLERATED:
            self._tolerated.add(step)
        ends = finding in (Finding.TRANSIENT, Finding.REPEATED)
        if ends:
            if (before := self._steps.newest_reading()) and before.kind:
                sound_before = before.first
            if finding is Finding.REPEATED and pending_rerun is None:
                # The previous step stays uncommitted, to be the rerun's control.
                self._steps.complete_snapshots()
            else:
                self._steps.commit_pending()
        # Even a step that has passed needs the vote, which proves that no abort has spoiled it.
        kind, ranks = self._agree(checked)
        if pending_rerun is not None and finding is Finding.PASSED:
            kind = pending_rerun.kind
        run = Run(
            kind if ends else None,
            self._replicas(),
            finding=finding,
            rejecting=tuple(ranks.values()),
        )
        if pending_rerun is not None:
            run = self._as_rerun(run, step)
        found = decide(run, step, pending_rerun, self.policy)
        if found is not None:
            found = self._narrowed(found, kind)
        if found is not None and self._assignment.reports_for_all:
            if ranks:
                found = found.after(
                    f"Megatron rejected a result of iteration {step + 1} on {_listed(ranks)}"
                )
            self._report(step, BY_CHECKS, kind, found, sound_before, run.seen)
        if ends:
            self._watch.await_end()

    def _replicas(self) -> list[ReplicaResult]:
        """Return the replicas without their results, which Megatron has checked itself."""
        rows = self._assignment.plan.rows
        return [
            ReplicaResult(tuple(it.member for replica in group for it in rows[replica]), 0.0, 0.0)
            for group in self._assignment.replica_groups
        ]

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

    def _agree(self, checked: Checked) -> tuple[AnomalyKind, dict[int, Member]]:
        """Poll all ranks, and return the worst kind of anomaly and the ranks that reported one."""
        assignment = self._assignment
        plan = self._assignment.plan
        # Guests do not run Megatron's checks, and cast no votes.
        members = dict(
            sorted((plan.megatron_rank(at), worker) for at, worker in plan.whole_placement)
        )
        own = [checked.rejected.value, str(assignment.rank)] if checked.rejected else []
        flags = self._steps.votes.cast(f"rerun {checked.step}", own).result().flags
        kind = next((kind for kind in _KINDS if kind.value in flags), AnomalyKind.SPIKE)
        return kind, {rank: member for rank, member in members.items() if str(rank) in flags}

    def _report(
        self,
        step: int,
        number: int,
        kind: AnomalyKind,
        found: RerunVerdict,
        sound_before: int,
        seen: WrongRun | None = None,
    ) -> None:
        spec = self._assignment.spec
        generation = self._assignment.plan.generation
        control = self._control.for_wrong_run(step) if seen else self._control
        if self._is_past_rerun(step):
            control = Control()
        if control.failure:
            found = found._replace(reason=f"{found.reason}; {control.failure}")
        anomaly = Anomaly(
            *(generation, spec.member, step, number, kind, *found),
            began_at=self._steps.step_began,
            at=spec.clock.now(),
            sound_before=sound_before,
            has_stopped=found.stops_ranks,
            seen=seen,
            known_steps=self._known_steps(step) if found.remedy is Remedy.REDO else (),
            passed_control=control.has_passed,
        )
        self._link.send(anomaly)


def _listed(ranks: dict[int, Member]) -> str:
    named = [f"rank {rank} ({member.device})" for rank, member in ranks.items()]
    more = [f"{len(named) - MAX_RANKS_NAMED} more"] if len(named) > MAX_RANKS_NAMED else []
    return ", ".join([*named[:MAX_RANKS_NAMED], *more])
