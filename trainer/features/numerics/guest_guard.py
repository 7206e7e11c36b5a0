"""What a rank of a guest does about wrong results: it checks products, and traces a NaN to a GPU.

Megatron cannot rerun a step in a guest, so the controller repeats it in a new plan, in which the
guest records checksums. If these point to one GPU, and again in a third run, the full replicas run
the step without it. If they point to several, the reduced TP degree may be the cause, so no GPU is
blamed and guests are given up.
The full replicas diagnose a NaN that no check rejects, for which the guest tells them its result.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn, TypeVar

from torch import nn

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.worker.link import AgentLink, Received
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.numerics.culprits import Culprits, Suspects
from everstep.trainer.features.numerics.judging.rank_result import RankResult
from everstep.trainer.features.numerics.products.products import Products
from everstep.trainer.features.numerics.proofs import Proofs
from everstep.trainer.features.numerics.rerun_hooks.local_results import LocalResults
from everstep.trainer.votes.votes import Votes

T = TypeVar("T")


class GuestGuard:
    """Handles the failed checks in a rank of a guest, whose ranks cast these `votes`."""

    def __init__(
        self, assignment: RankContext, link: AgentLink, watch: RankMonitor, votes: Votes
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._votes = votes
        self._proofs = Proofs(assignment, link, watch.interruption)
        self._products = Products(self._proofs)
        self._culprits = Culprits(assignment, watch, votes)
        rerun = assignment.plan.pending_rerun
        self._repeated = rerun.step if rerun else -1
        self._is_second_run = rerun is not None and rerun.is_second_run
        # A guest does not know when the full replicas need its norms, and they cost it little.
        self._local = LocalResults(is_measured=lambda _: True)
        self._began = 0.0

    def receive(self, message: Received) -> None:
        """Follow the controller's orders on how much to check. Any thread may call this."""
        self._proofs.receive(message)

    def close(self) -> None:
        """Free the checks' GPU memory."""
        self._products.close()

    def checked(self, passes: Callable[[], T], model: list[nn.Module], *, has_computed: bool) -> T:
        """Run a step's `passes`. If Megatron rejects a result, this never returns."""
        with self._products.sampled(self._watch.step):
            return self._judged(passes, model, has_computed=has_computed)

    def _judged(self, passes: Callable[[], T], model: list[nn.Module], *, has_computed: bool) -> T:
        step = self._watch.step
        local = self._local
        self._began = self._assignment.spec.clock.now()
        # The plan may begin before the failed step, and a faulty GPU then fails earlier.
        if is_repeated := step <= self._repeated:
            self._culprits.recorder.start()
        with local.watching(step):
            reports: T = local.run_passes(passes)
        if local.error and not _has_finite_weights(model):
            # The previous update has spoiled them, as the full replicas are about to learn.
            local.error = None
        if is_repeated:
            self._culprits.recorder.stop()
            self._judge_repetition()
        elif local.error and has_computed:
            self._report(Suspects((), "the step is repeated to find the GPU"))
        elif local.error:
            # This layout has never worked, so it is likelier at fault than a GPU.
            raise local.error
        return reports

    def results_of(self, step: int) -> list[RankResult]:
        """Return what this guest's ranks have computed. All of them must call this."""
        return self._local.of_ranks(step)

    def _judge_repetition(self) -> None:
        own = [str(self._assignment.spec.member)] if self._local.error else []
        if not (flags := self._votes.cast("rejected", own).result().flags):
            return
        rejecting = tuple(member for member in self._assignment.world if str(member) in flags)
        found = self._culprits.narrow(AnomalyKind.NAN, rejecting)
        if len(found.members) > 1:
            raise GuestUnfit(f"Megatron rejected a guest's result in a rerun; {found.evidence}")
        if self._is_second_run and self._watch.step == self._repeated:
            # Noise that no snapshot has may cause a NaN twice.
            self._report(Suspects((), "the rerun was wrong too, so the step is repeated"))
        self._report(found)

    def _report(self, found: Suspects) -> NoReturn:
        spec = self._assignment.spec
        step = self._watch.step
        self._watch.interruption.check()
        rejected = f"Megatron rejected a result of iteration {step + 1} in a guest"
        self._link.send(
            Anomaly(
                *(self._assignment.plan.generation, spec.member, step, 0),
                *(AnomalyKind.NAN, Diagnosis.UNDECIDED, Remedy.REDO, found.members),
                reason="; ".join(filter(None, (rejected, found.evidence))),
                began_at=self._began,
                at=spec.clock.now(),
                has_stopped=True,
            )
        )
        self._watch.await_end()


def _has_finite_weights(model: list[nn.Module]) -> bool:
    return all(weight.isfinite().all() for chunk in model for weight in chunk.parameters())
