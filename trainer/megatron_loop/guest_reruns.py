"""Traces a NaN in a reduced-TP guest replica to one of its GPUs.

Megatron cannot rerun a step in a guest, so the controller repeats it in a new plan, in which the
guest records checksums. If these point to one GPU, the full replicas then run the step without it.
Otherwise the reduced TP degree may be the cause, so no GPU is blamed and guests are given up.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.reruns.passes import FailedChecks
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.culprits import Culprits, Suspects
from everstep.trainer.megatron_loop.errors import GuestUnfit
from everstep.trainer.megatron_loop.votes import Votes
from everstep.trainer.megatron_loop.watch import Watch


class GuestReruns:
    """Handles Megatron's failed checks in a rank of a guest, whose ranks cast these `votes`."""

    def __init__(self, assignment: Assignment, link: AgentLink, watch: Watch, votes: Votes) -> None:
        self._assignment, self._link, self._watch, self._votes = assignment, link, watch, votes
        self._checks, self._culprits = FailedChecks(), Culprits(assignment, watch, votes)
        hooks.attach(self._checks)

    @contextmanager
    def checking(self, began: float, *, has_computed: bool) -> Iterator[None]:
        """Surround the passes of the step that `began` then. A wrong step never gets past this."""
        rerun = self._assignment.plan.pending_rerun
        # The plan may begin before the failed step, and a faulty GPU then fails earlier.
        is_repeated = rerun is not None and self._watch.step <= rerun.step
        if is_repeated:
            self._culprits.recorder.start()
        yield
        if is_repeated:
            self._culprits.recorder.stop()
            self._judge_repetition(began)
        elif self._checks.error and has_computed:
            self._report(Suspects((), "the step is repeated to find the GPU"), began)
        elif self._checks.error:
            raise self._checks.error

    def _judge_repetition(self, began: float) -> None:
        own = [str(self._assignment.spec.member)] if self._checks.error else []
        if not (words := self._votes.cast("rejected", own).result().words):
            return
        rejecting = tuple(member for member in self._assignment.world if str(member) in words)
        found = self._culprits.narrow(AnomalyKind.NAN, rejecting)
        if len(found.members) > 1:
            raise GuestUnfit(f"Megatron rejected a guest's result in a rerun; {found.evidence}")
        self._report(found, began)

    def _report(self, found: Suspects, began: float) -> NoReturn:
        spec, step = self._assignment.spec, self._watch.step
        self._watch.interruption.check()
        rejected = f"Megatron rejected a result of iteration {step + 1} in a guest"
        self._link.send(
            Anomaly(
                *(self._assignment.plan.generation, spec.member, step, 0),
                *(AnomalyKind.NAN, Diagnosis.UNDECIDED, Remedy.REDO, found.members),
                reason="; ".join(filter(None, (rejected, found.evidence))),
                began_at=began,
                at=spec.clock.now(),
                has_stopped=True,
            )
        )
        self._watch.await_end()
