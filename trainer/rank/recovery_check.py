"""A rank's part in the check of a recovery, which comes before Megatron logs or saves the step.

`elastic.controller.snapshots.recovery_checks` chooses the step, and
`elastic.planning.verdicts` judges its result. On a changed layout, every other step must
pass the `audit` of its samples too.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from everstep.elastic.planning.verdicts import (
    CheckEvidence,
    ask_for_second_step,
    find_dispute,
    judge,
    must_repeat_exactly,
)
from everstep.elastic.protocol.messages import RecoveryChecked
from everstep.elastic.protocol.recovery_checks import (
    Check,
    CheckOutcome,
    Dispute,
    RecoveryKind,
    RecoveryVerdict,
    StepResult,
    why_ruled_out,
    why_unusable,
)
from everstep.elastic.run_files.output import say
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.fewer_replicas import audit
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.snapshots.training_state.state import TrainingState
from everstep.trainer.hooks import library, repeatability
from everstep.trainer.votes.votes import Votes


class RecoveryCheck:
    """Carries out the check that a plan asks for, if any. Create it before the data loaders."""

    def __init__(
        self, assignment: RankContext, link: AgentLink, watch: RankMonitor, votes: Votes
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._votes = votes
        self._check = assignment.megatron.check
        self._verdicts = {verdict.kind: verdict for verdict in assignment.megatron.verdicts}
        self._dispute: Dispute | None = None
        self._withheld: tuple[RecoveryVerdict, ...] = ()
        """The verdicts on the disputed step, which wait for the second step."""
        self._defect = ""
        """What this rank's audit has found in the first step that failed it."""
        job = assignment.config.megatron
        self._has_other_masks = bool(assignment.plan.guests or job.modules or job.cuda_graphs)
        """Whether the GPUs of another layout are known not to draw the same random numbers."""
        self._data = repeatability.TrainingData()
        if self._check is not None:
            self._data.find()

    @property
    def awaits_second_step(self) -> bool:
        """Whether new ranks will repeat the next step, and need a snapshot of this one for it."""
        return self._dispute is not None

    @property
    def doubts_snapshots(self) -> bool:
        """Whether the next ranks would not load a snapshot, so that a pause needs a checkpoint."""
        return bool(why_ruled_out(RecoveryKind.SAME_LAYOUT, self._verdicts.values()))

    @property
    def may_repeat_last_step(self) -> bool:
        """Whether a pause leaves its step uncommitted, for the next plan to check itself by."""
        return self._assignment.has_all_replicas

    @property
    def why_no_snapshots(self) -> str:
        """The reason why snapshots are useless, once no check can clear them any more, or ""."""
        if self._check is not None:
            return ""
        return why_unusable(RecoveryKind.SAME_LAYOUT, self._verdicts.values())

    def training_begins(self, *, has_shared_generators: bool) -> None:
        """Give a second attempt other random numbers, where the layout has changed them anyway.

        The two attempts then differ if the step is random in a way that no flag shows.
        `has_shared_generators` is whether the rank has loaded the random state of all replicas.
        """
        self._has_other_masks |= not has_shared_generators
        check = self._check
        earlier = self._verdicts.get(check.kind) if check and check.has_other_layout else None
        if earlier and earlier.outcome is CheckOutcome.RETRIED:
            repeatability.advance_generators(on_gpu=self._has_other_masks)

    def check_samples(self, step: int, counted: int) -> None:
        """Give up the layout and never return, unless the step has had the plan's samples.

        This takes no vote, since nothing is committed or saved without this rank's next ballot.
        """
        defect = audit.end_step(counted)
        if self._defect or not defect:
            return
        self._defect = defect
        assignment = self._assignment
        check = self._check
        if check is not None and (check.known is None or check.known.step <= step):
            return  # All ranks judge this step together.
        is_full = assignment.has_all_replicas and not assignment.plan.guests
        if is_full or assignment.config.megatron.is_trusted:
            say(f"WARNING: Training continues, although {defect.partition('; ')[0]}.")
            return
        kind = RecoveryKind.REDUCED_TP if assignment.plan.guests else RecoveryKind.FEWER_REPLICAS
        verdicts = (RecoveryVerdict(kind, CheckOutcome.MISMATCH, defect),)
        generation = assignment.plan.generation
        self._link.send(RecoveryChecked(generation, assignment.spec.member, verdicts))
        self._watch.await_end()

    def step_computed(
        self,
        step: int,
        result_of: Callable[[int], StepResult],
        state: TrainingState,
        *,
        takes_snapshots: bool,
    ) -> None:
        """Judge the step if it is the one to check. If it must be abandoned, this never returns."""
        if self._dispute is not None and takes_snapshots:
            result = self._share("second step", lambda: result_of(step)).result
            verdict, second_step = ask_for_second_step(self._dispute, result)
            self._report((verdict, *self._withheld[1:]), second_step)
        elif self._dispute is not None:
            # No snapshot is there to repeat this step from, so the mismatch stands.
            self._report(self._withheld)
        check = self._check
        earlier = self._assignment.megatron.verdicts
        if check is None or (check.known is not None and step < check.known.step):
            return
        self._check = None
        if check.known is not None and step > check.known.step:
            check = Check(check.kind, reentry=check.reentry)
        seen = self._gather(check, lambda: result_of(step), state)
        is_trusted = self._assignment.config.megatron.is_trusted
        verdicts = judge(check, seen, earlier, is_trusted=is_trusted)
        if takes_snapshots and (dispute := find_dispute(check, seen, earlier, verdicts[0])):
            self._dispute = dispute
            self._withheld = verdicts
        else:
            self._report(verdicts)

    def _report(
        self, verdicts: tuple[RecoveryVerdict, ...], second_step: Check | None = None
    ) -> None:
        assignment = self._assignment
        self._verdicts |= {verdict.kind: verdict for verdict in verdicts}
        if assignment.reports_for_all:
            generation = assignment.plan.generation
            member = assignment.spec.member
            self._link.send(RecoveryChecked(generation, member, verdicts, second_step))
        if verdicts[0].stops_ranks:
            self._watch.await_end()

    def _share(self, name: str, own_result: Callable[[], StepResult]) -> CheckEvidence:
        """Share the last rank's result, and what any rank knows against it, among all ranks."""
        ballot = [self._defect], lambda: msgspec.msgpack.encode(own_result())
        vote = self._votes.cast(name, *ballot).result()
        result = msgspec.msgpack.decode(vote.metrics, type=StepResult)
        return CheckEvidence(result, repeatability.precision(), defect=max(vote.flags))

    def _gather(
        self, check: Check, own_result: Callable[[], StepResult], state: TrainingState
    ) -> CheckEvidence:
        """Return the shared result, with any rank's reasons why it may differ."""
        is_asked = getattr(library.current().arguments(), "deterministic_mode", False)
        is_exact = must_repeat_exactly(check, self._assignment.megatron.verdicts, is_asked=is_asked)
        seen = self._share("check", own_result)._replace(is_deterministic=is_exact)
        if check.has_other_layout:
            is_same = audit.has_same_masks() and not self._has_other_masks
            why = "" if is_same else repeatability.why_model_is_random(state.model)
            seen = seen._replace(why_other_masks=self._any_reason("other masks", why))
        elif check.known is not None and not seen.repeats(check.known):
            why = repeatability.why_start_is_random(state.model)
            seen = seen._replace(why_other_masks=self._any_reason("other masks", why))
        differs = check.known is not None and not seen.agrees_with(check.known)
        why = self._data.why_random() if differs else ""
        return seen._replace(why_other_data=self._any_reason("other data", why))

    def _any_reason(self, name: str, own: str) -> str:
        return max(self._votes.cast(name, [own]).result().flags)
