"""Adds up what a recovery has kept and where its time went, for the journal. Pure."""

from __future__ import annotations

from collections import Counter

from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.recovery import RanksKeptEntry
from everstep.elastic.protocol.messages import Origin, PhaseDone, RankStarted, StepDone
from everstep.elastic.protocol.plan import Plan

MAX_REASONS = 4


class RanksKept:
    """The account of the recovery that `plan` ends. Create it just before the plan is published.

    `why_not` is the reason why the plan may keep no process at all, if any.
    """

    def __init__(self, job: Job, plan: Plan, why_not: str, now: float) -> None:
        self._job = job
        self._plan = plan
        self._planned_at = now
        self._reasons = [why_not] if why_not else _why_new(job, plan)
        self._started: list[RankStarted] = []
        self._ended_at: dict[str, float] = {}
        self._first_step_at: float | None = None

    def record(self, report: RankStarted | PhaseDone | StepDone) -> None:
        """Record a rank's progress."""
        if report.generation != self._plan.generation:
            return
        if isinstance(report, RankStarted):
            self._started.append(report)
        elif isinstance(report, PhaseDone):
            self._ended_at[report.phase] = max(report.at, self._ended_at.get(report.phase, 0.0))
        elif self._first_step_at is None and report.step >= self._plan.resume_step:
            self._first_step_at = report.at

    def entry(self) -> RanksKeptEntry | None:
        """Return the journal entry, once all ranks have started and a step is committed."""
        if self._first_step_at is None or self._job.ran != self._plan.generation:
            return None
        origins = Counter(rank.origin for rank in self._started)
        counts = [rank.communicators for rank in self._started]
        why_not_more = Counter(it.why_not_more for it in counts if it.why_not_more)
        if not self._plan.is_in_place:
            why_not_more.clear()
        seconds = {"leave": max((rank.leave_seconds for rank in self._started), default=0.0)}
        began = self._planned_at
        for stage, at in (*self._ended_at.items(), ("first_step", self._first_step_at)):
            seconds[str(stage)] = max(0.0, at - began)
            began = max(at, began)
        return RanksKeptEntry(
            generation=self._plan.generation,
            ranks=len(self._plan.placement),
            kept_ranks=origins[Origin.KEPT],
            warm_spares=origins[Origin.WARM_SPARE],
            communicators=sum(it.kept + it.new for it in counts),
            kept_communicators=sum(it.kept for it in counts),
            reasons=self._reasons + [why for why, _ in why_not_more.most_common(2)],
            seconds={stage: round(value, 3) for stage, value in seconds.items()},
        )


def _why_new(job: Job, plan: Plan) -> list[str]:
    """Explain the new processes of a plan that could have kept all."""
    answers = job.quiescence.answers
    neighbors = set(job.announced.replaced if job.announced else ())
    devices: dict[str, list[str]] = {}
    gave_up = {member for member, answer in answers.items() if answer.why_new}
    for member in sorted(plan.members.difference(job.quiescence.resting) | gave_up):
        if member in neighbors:
            why = "DeepEP, NCCL EP or Userbuffers lost a neighbor"
        elif member in answers:
            why = answers[member].why_new or "it was not in a step that it could leave"
        else:
            why = "no warm spare could take its rank"
        devices.setdefault(why, []).append(str(member.device))
    clauses = (
        f"{', '.join(few(names))} needed a new process, because {why}"
        for why, names in devices.items()
    )
    return list(clauses)[:MAX_REASONS]
