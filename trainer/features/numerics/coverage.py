"""Tells the controller which checks for wrong results the ranks really run.

A check may turn out to be impossible on any rank and at any time, so the ranks vote on that at
growing intervals. Training does not wait for these votes. Guests take no part.
"""

from __future__ import annotations

from collections.abc import Collection
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Protocol

from everstep.elastic.protocol.proofs import ChecksReported, ProofKind
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.numerics.products.products import PRODUCTS, Products
from everstep.trainer.features.numerics.proofs import Proofs
from everstep.trainer.features.numerics.recomputation.feature import RECOMPUTATION, Recomputations
from everstep.trainer.features.numerics.replay.feature import REPLAYS
from everstep.trainer.features.numerics.replay.taped_steps import TapedSteps
from everstep.trainer.features.numerics.sums.feature import SUMS, OptimizerSums
from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.wrapping import Call
from everstep.trainer.votes.votes import VoteResult, Votes

FIRST_REPORT: Final = 4
"""The number of steps after which every check has had its first chance."""
LONGEST_INTERVAL: Final = 256


class _Check(Protocol):
    @property
    def why_off(self) -> str:
        """A clause that says why this rank does not make the check at present, or ""."""


_CHECKS: Final[dict[str, tuple[Feature, type[_Check], ProofKind | None]]] = {
    "replays": (REPLAYS, TapedSteps, None),
    "matrix products": (PRODUCTS, Products, ProofKind.PRODUCT),
    "recomputed activations": (RECOMPUTATION, Recomputations, ProofKind.RECOMPUTATION),
    "optimizer state": (SUMS, OptimizerSums, ProofKind.FLIP),
}


class Coverage:
    """The hook that reports on the checks during one plan. All ranks must attach it."""

    def __init__(
        self, assignment: RankContext, link: AgentLink, votes: Votes, proofs: Proofs
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._votes = votes
        self._proofs = proofs
        self._steps = 0
        self._due = FIRST_REPORT

    def train_step(self, call: Call) -> Any:
        result = call()
        self._steps += 1
        if self._steps == self._due:
            self._due += min(self._due, LONGEST_INTERVAL)
            ballot = [f"{name}:{self._why_off(*check)}" for name, check in _CHECKS.items()]
            vote = self._votes.cast("checks", ballot)
            if self._assignment.rank == 0:
                self._votes.then(partial(self._report, vote))
        return result

    def _why_off(self, feature: Feature, kind: type[_Check], proof: ProofKind | None) -> str:
        if not self._assignment.config.rerun.enabled:
            return "rerun.enabled is false"
        if proof and not self._proofs.is_on(proof):
            return "the check has raised false alarms"
        if feature is REPLAYS and self._assignment.plan.guests:
            return "the job has a replica at reduced TP"
        if (check := hooks.running(kind)) is None:
            return feature.why_off() or "its hooks do not run in this job"
        return check.why_off

    def _report(self, vote: Future[VoteResult]) -> None:
        checks = states_in(vote.result().flags)
        generation = self._assignment.plan.generation
        self._link.send(ChecksReported(generation, self._assignment.spec.member, checks))


def states_in(flags: Collection[str]) -> dict[str, str]:
    """Say of each check whether it is on, given the united ballots of all ranks."""
    states = {}
    for name in _CHECKS:
        reasons = sorted(it.partition(":")[2] for it in flags if it.startswith(f"{name}:"))
        off = "off on some GPUs" if "" in reasons else "off"
        why = ", or ".join(filter(None, reasons))
        states[name] = f"{off}, because {why}" if why else "on"
    return states


COVERAGE: Final = Feature(
    "reports on the checks for wrong results",
    without="The status does not say which of them are on.",
    hooks={Coverage: {"train_step": Coverage.train_step}},
)
