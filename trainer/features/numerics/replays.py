"""Replays a step with a NaN or a spike before its update, and carries out the `verdict`.

The ranks compare their runs by votes, which also prove that no abort has spoiled these. Numbers go
into a ballot with two digits, so that the result stays small for any number of ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from typing import Final

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.proofs import ENOUGH_PROOFS
from everstep.elastic.run_files.debug_log import debug_log
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.numerics.diagnosis import RerunVerdict
from everstep.trainer.features.numerics.judging.loss_curve import Reading
from everstep.trainer.features.numerics.judging.trigger import LARGE_RISE, Trigger
from everstep.trainer.features.numerics.judging.verdict import (
    SAME_SPIKE,
    Evidence,
    Replay,
    Verdict,
    distance,
    verdict_on,
)
from everstep.trainer.features.numerics.named_ranks import NamedRanks
from everstep.trainer.features.numerics.products.products import Products
from everstep.trainer.features.numerics.replay.step import Run, Step
from everstep.trainer.features.numerics.reruns import Reruns
from everstep.trainer.votes.votes import Votes

WATCHED_STEPS: Final = 1000
"""For how long after a wrong result or a large rise each step is worth a wait for the GPU."""


class Replays:
    """A rank's `replay.taped_steps.Handler`. `newest` is the same on all ranks."""

    def __init__(
        self,
        assignment: RankContext,
        watch: RankMonitor,
        votes: Votes,
        products: Products,
        reruns: Reruns,
        newest: Callable[[], Reading | None],
    ) -> None:
        self._assignment = assignment
        self._watch = watch
        self._votes = votes
        self._products = products
        self._reruns = reruns
        self._newest = newest
        self._trigger = Trigger()
        self._rerun = assignment.plan.pending_rerun
        has_erred = self._rerun is not None or assignment.megatron.check_level.is_raised
        self._watched_until = assignment.plan.resume_step + WATCHED_STEPS if has_erred else 0

    def may_wait(self, step: int) -> bool:
        """Return whether a replay is likely to be needed, or to decide on the user's policy."""
        reading = self._newest()
        if reading and (reading.point.ruins_weights or max(reading.rise) >= LARGE_RISE):
            self._watched_until = step + WATCHED_STEPS
        return step < self._watched_until or self._assignment.config.rerun.has_policy

    def holds_everywhere(self, condition: bool) -> bool:
        """Return whether `condition` holds on all ranks."""
        return "False" not in self._vote(str(condition))

    def fires(self, step: int, rise: float, *, has_own_code: bool) -> bool:
        """Return whether a result is worth a replay."""
        # A rerun from a snapshot compares the checksums of one run of the step.
        is_rerun = self._rerun is not None and self._rerun.step == step
        return not is_rerun and self._trigger.fires(step, rise, has_own_code=has_own_code)

    def step_rose(self, step: Step) -> None:
        """Keep or redo a step. If a GPU is proven faulty, this never returns."""
        number = step.number
        rise = _largest("rise", self._vote(f"rise {step.first.rise:.2g}"))
        if not self.fires(number, rise, has_own_code=step.has_own_code):
            return
        if step.why_impossible:
            self._trigger = self._trigger.after(number, rise, 1, is_of_data=True)
            self._keep(step, rise, f"it was not replayed, because {step.why_impossible}")
            return
        runs = [step.first]
        evidence = Evidence(rise)
        while (verdict := verdict_on(evidence)) is None:
            evidence = Evidence(rise, (*evidence.replays, self._replay(step, runs)))
        debug_log.debug("step %d: %s after %s", number, verdict, evidence)
        is_kept = self._carry_out(verdict, step, evidence, runs[-1])
        is_of_data = is_kept and not evidence.is_erratic
        self._trigger = self._trigger.after(number, rise, len(runs) - 1, is_of_data=is_of_data)
        self._watched_until = number + WATCHED_STEPS

    def _replay(self, step: Step, runs: list[Run]) -> Replay:
        """Add a replay to this rank's `runs`, and return what it has shown on all ranks."""
        with self._watch.replaying(), self._products.all_checked():
            run = step.replay()
            proofs = self._products.wait_for_proofs()
        rank = self._assignment.rank
        flags = self._vote(
            f"rise {run.rise:.2g}",
            f"first {distance(runs[0].readings, run.readings):.2g}",
            f"previous {distance(runs[-1].readings, run.readings):.2g}",
            f"untracked {run.has_untracked_state:d}",
            *(f"proof {rank} {number}" for number, _ in enumerate(proofs[:ENOUGH_PROOFS])),
        )
        runs.append(run)
        return Replay(
            _largest("rise", flags),
            _largest("first", flags),
            _largest("previous", flags),
            bool(_largest("untracked", flags)),
            tuple(sorted(map(int, _values("proof", flags)))),
        )

    def _carry_out(self, verdict: Verdict, step: Step, evidence: Evidence, last: Run) -> bool:
        """Return whether the step keeps its first result."""
        if verdict not in (Verdict.FAULTY, Verdict.TRANSIENT):
            self._keep(step, evidence.rise, verdict.value, is_of_data=verdict is Verdict.DATA)
            return True
        wrong, seen = self._wrong_values(step, last)
        if verdict is Verdict.FAULTY:
            proven = NamedRanks.of([str(evidence.proofs[0])], self._assignment.plan)
            if self._rerun and proven.members[0].device in self._rerun.proven:
                # Another recovery would bring this GPU back once more.
                self._keep(step, evidence.rise, f"{verdict.value} on {proven}, which the job needs")
                return True
            reason = f"{seen}; {verdict.value} on {proven}, so the step is repeated"
            found = RerunVerdict(Diagnosis.PERSISTENT, Remedy.REDO, proven.members, reason)
            self._reruns.step_spoiled(step.number, wrong.kind, found)
        with self._watch.replaying():
            is_redone = step.redo()
        # An abort may have spoiled the comparisons of the redo.
        self._vote()
        if not is_redone:
            return True
        reason = f"{seen}; {verdict.value}, so the step was computed again"
        found = RerunVerdict(Diagnosis.TRANSIENT, Remedy.REDO, wrong.members, reason)
        self._reruns.step_redone(step.number, wrong.kind, found)
        return False

    def _keep(self, step: Step, rise: float, reason: str, *, is_of_data: bool = False) -> None:
        # Only other GPUs can show that a NaN is the data's.
        if math.isfinite(rise):
            diagnosis = Diagnosis.CORRECT if is_of_data else Diagnosis.UNDECIDED
            self._reruns.step_kept(
                step.number, RerunVerdict(diagnosis, Remedy.CONTINUE, (), reason)
            )

    def _wrong_values(self, step: Step, last: Run) -> tuple[NamedRanks, str]:
        """Return the ranks whose first run differs from the `last`, and a clause on how."""
        kind, values = _worst_of(step.first, last)
        ballot = NamedRanks.ballot(self._assignment.rank, kind)
        wrong = NamedRanks.of(self._vote(*ballot), self._assignment.plan)
        is_first = self._assignment.rank == min(wrong.workers, default=None)
        told = self._vote(values) if is_first else self._vote()
        loss = self._reruns.evidence.mean_loss(step.number)
        symptoms = [] if loss is None else [f"loss {loss:.4g}"]
        symptoms += (f"wrong values on {wrong}, such as {phrase}" for phrase in told)
        seen = f"iteration {step.number + 1} had {' and '.join(symptoms) or 'a spike'}"
        return wrong, seen

    def _vote(self, *flags: str) -> Collection[str]:
        return self._votes.cast("replay", flags).result().flags


def _worst_of(first: Run, last: Run) -> tuple[AnomalyKind | None, str]:
    """Return how a rank's first run was wrong, if it was, and a phrase with its worst value."""
    pairs = list(zip(first.readings, last.readings, strict=False))
    gaps = [distance([wrong], [right]) for wrong, right in pairs]
    if max(gaps) < SAME_SPIKE:
        return None, ""
    # Wrong outputs spoil the gradients too.
    is_in_loss = gaps[0] >= SAME_SPIKE
    wrong, right = pairs[0 if is_in_loss else gaps.index(max(gaps))]
    kind = AnomalyKind.SPIKE if is_in_loss else AnomalyKind.GRAD_NORM
    if not math.isfinite(wrong):
        kind = AnomalyKind.NAN if math.isnan(wrong) else AnomalyKind.INF
    name = "a mean output" if is_in_loss else "a gradient norm"
    return kind, f"{name} of {wrong:.4g} ({right:.4g} in the replay)"


def _values(name: str, flags: Collection[str]) -> list[str]:
    return [words[1] for words in map(str.split, flags) if words[0] == name]


def _largest(name: str, flags: Collection[str]) -> float:
    return max(map(float, _values(name, flags)))
