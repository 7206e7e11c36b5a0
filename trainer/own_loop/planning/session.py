"""The state machine of a worker's step, and the rule for resuming an interrupted step.

A rank passes three points in each step. It is *prepared* when it holds its reduced gradients. It
has *voted* when it holds the result of the commit vote, an all-reduce that each rank joins only
once it is prepared. It has *committed* when it has updated its parameters.

A rank that holds a vote therefore knows that every rank is prepared. If a failure interrupts the
step, each survivor reports its `StepProgress`, and `decide_resume` evaluates the reports. If any
survivor holds the vote of step s or has committed s, then all survivors are prepared for s and
apply it with that vote. Otherwise no rank has updated its parameters, and s is redone. Neither case
loses a committed step.

If the result of a vote is suspicious, no rank holds it. All ranks then compute the step again or
leave it to the controller (`trainer.own_loop.rerun`), so the step is redone if a failure occurs
meanwhile.

A layout change is decided in the same way. A worker that has received its new shards keeps the old
ones until it has passed a barrier after the exchange. A rank that has passed the barrier knows that
every rank has received everything. So if any survivor has switched to a layout, every worker in
that layout holds it, as either its current or its pending state. A worker that is leaving also
keeps its old shards until it has passed the barrier, in case the new layout is lost
(`trainer.own_loop.planning.recoverable_state`).

A rank *keeps* its gradients if it is stopped after its backward pass but before another replica's
gradients were added to them. It reports the recovery generation in which it computed them.
`trainer.own_loop.planning.kept_gradients` decides which of these gradients are used, and the rest
are discarded.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from everstep.elastic.protocol.session import StepProgress
from everstep.ntp.layout.geometry import SlotRef


class StepPoint(StrEnum):
    """The point that a rank has reached in the current step."""

    IDLE = "idle"
    COMPUTING = "computing"
    PREPARED = "prepared"
    VOTED = "voted"


class SessionError(RuntimeError):
    """An event that is not allowed at this point of a step, which means a bug in the caller."""


@dataclass(frozen=True, slots=True)
class Session:
    """One worker's progress through the training steps: its current step and its point in it."""

    committed: int = -1
    """The last step that this rank committed, or -1."""
    point: StepPoint = StepPoint.IDLE
    voted: int = -1
    """The step whose commit vote (final all-reduce) gave the result `vote`, or -1."""
    vote: tuple[float, ...] | None = None
    """The result of the latest commit vote (a step's final all-reduce), which only the trainer
    interprets. It is kept until the next vote because a peer may still need it."""
    kept: int = 0
    """The recovery generation that computed the current step's gradients, if they are complete and
    not yet reduced with those of other replicas. Otherwise 0."""

    @property
    def step(self) -> int:
        """The current step, or the next step if none is running."""
        return self.committed + 1

    def start(self) -> Session:
        """Begin the step. Gradients left from an interrupted attempt keep accumulating."""
        self._check("start", StepPoint.IDLE)
        return replace(self, point=StepPoint.COMPUTING, kept=0)

    def keep(self, generation: int) -> Session:
        """Record that the rank stopped after its backward pass, and keeps its gradients.

        `generation` is the number of the plan under which it computed them.
        """
        self._check("keep", StepPoint.COMPUTING)
        return replace(self, kept=generation)

    def prepare(self) -> Session:
        """Record that the rank holds its reduced gradients."""
        self._check("prepare", StepPoint.COMPUTING)
        return replace(self, point=StepPoint.PREPARED)

    def repeat(self) -> Session:
        """Compute the step again because its result is suspicious."""
        self._check("repeat", StepPoint.PREPARED)
        return replace(self, point=StepPoint.COMPUTING)

    def hold_vote(self, vote: tuple[float, ...]) -> Session:
        """Record the result of the commit vote, in which the ranks agree to apply a step."""
        self._check("hold_vote", StepPoint.PREPARED)
        return replace(self, point=StepPoint.VOTED, vote=vote, voted=self.step)

    def commit(self) -> Session:
        """Record that the rank has updated its parameters."""
        self._check("commit", StepPoint.VOTED)
        return replace(self, point=StepPoint.IDLE, committed=self.step)

    def drop(self, keeps_gradients: bool = False) -> Session:
        """Abandon the current step so that it is redone, keeping its gradients if asked to."""
        return replace(self, point=StepPoint.IDLE, kept=self.kept if keeps_gradients else 0)

    def _check(self, event: str, source: StepPoint) -> None:
        if self.point is not source:
            raise SessionError(
                f"Cannot call {event}() in step {self.step}, which is {self.point}, not {source}."
            )


def step_progress(
    slot: SlotRef, session: Session, layout_generation: int, pending_generation: int
) -> StepProgress:
    """Return the report of how far a worker has come in its current step."""
    holds_gradients = session.point in (StepPoint.PREPARED, StepPoint.VOTED)
    return StepProgress(
        slot=slot,
        committed=session.committed,
        begun=session.committed if session.point is StepPoint.IDLE else session.step,
        prepared=session.step if holds_gradients else session.committed,
        voted=session.voted,
        vote=session.vote,
        layout_generation=layout_generation,
        pending_generation=pending_generation,
        kept=session.kept,
    )


@dataclass(frozen=True, slots=True)
class Resume:
    """The decision on where training continues after a failure interrupted a step.

    All ranks continue with `resume_step`. A rank that has not yet applied the previous step's
    update first does so with `vote`, the result of that step's final all-reduce (the commit vote).
    `redone` means that some rank had already begun `resume_step`, and that this work is discarded.
    All surviving ranks hold their state sharded as in plan number `layout_generation`.
    """

    resume_step: int
    vote: tuple[float, ...] | None
    redone: bool
    layout_generation: int
    reason: str


class UnrecoverableStep(ValueError):
    """The surviving workers hold no consistent state to continue from.

    They have no step or no parallel layout in common. The message is worded to fit into a longer
    sentence.
    """


def decide_resume(step_progresses: Sequence[StepProgress], counts: Sequence[int] = ()) -> Resume:
    """Decide from the surviving workers' reports whether an interrupted step is applied or redone.

    The module's docstring explains the rules. There must be at least one report. Workers whose
    reports are equal apart from their TP rank may share one report, and `counts` then has the
    number of workers per report. Raises UnrecoverableStep, which only a bug or lost state can
    cause.
    """
    survivors = list(zip(step_progresses, counts or [1] * len(step_progresses), strict=True))
    layout = max(s.layout_generation for s, _ in survivors)
    if layout == 0:
        # Only newcomers are left, and none has switched, so their received shards are the state.
        layout = max(s.pending_generation for s, _ in survivors)
    # A newcomer does not count if no survivor switched to the layout of its first shards.
    survivors = [
        (s, n) for s, n in survivors if s.layout_generation or s.pending_generation == layout
    ]
    elsewhere = [
        s.slot for s, _ in survivors if layout not in (s.layout_generation, s.pending_generation)
    ]
    if elsewhere:
        raise UnrecoverableStep(
            f"generation {layout} was adopted, but {elsewhere} hold none of its state"
        )
    decided = max(max(s.committed, s.voted) for s, _ in survivors)
    redone = max(s.begun for s, _ in survivors) > decided
    uncommitted = [(s, n) for s, n in survivors if s.committed < decided]
    if not uncommitted:
        reason = f"step {decided + 1} is redone" if redone else f"step {decided + 1} follows"
        return Resume(decided + 1, None, redone, layout, reason)
    unprepared = [s.slot for s, _ in uncommitted if s.prepared != decided]
    if unprepared:
        raise UnrecoverableStep(
            f"step {decided} was decided, but {unprepared} hold no reduced gradients for it"
        )
    vote = next((s.vote for s, _ in survivors if s.voted == decided and s.vote is not None), None)
    if vote is None:
        raise UnrecoverableStep(f"step {decided} was committed, but no survivor holds its vote")
    return Resume(
        decided + 1,
        vote,
        redone,
        layout,
        f"step {decided} was decided: {_count(uncommitted)} of {_count(survivors)} survivors "
        "apply it with the vote that others hold",
    )


def _count(survivors: Iterable[tuple[StepProgress, int]]) -> int:
    return sum(number for _, number in survivors)
