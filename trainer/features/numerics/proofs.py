"""Tells a rank's checks how much to check, and passes their proofs on to the controller.

A rank never acts on its own proofs. Only the controller can see whether other GPUs fail the same
check (`elastic.controller.results.proofs`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from everstep.elastic.protocol.proofs import (
    ENOUGH_PROOFS,
    CheckLevelChanged,
    Proof,
    ProofKind,
    ProofsFound,
)
from everstep.elastic.worker.link import AgentLink, Received
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import Interruption

USUAL_SHARE: Final = 0.01
RAISED_SHARE: Final = 0.1


class Proofs:
    """The proofs against one rank's GPU during one plan. One thread at a time may `report`."""

    def __init__(
        self, assignment: RankContext, link: AgentLink, interruption: Interruption
    ) -> None:
        self._link = link
        self._interruption = interruption
        self._generation = assignment.plan.generation
        self._member = assignment.spec.member
        self._is_enabled = assignment.config.rerun.enabled
        self._check_level = assignment.megatron.check_level
        self._ordered_at = 0.0
        self._latest: dict[int, Proof] = {}
        self._first_step: int | None = None
        self._first_of_ranks: list[int] = []

    def is_on(self, kind: ProofKind) -> bool:
        """Return whether to make a check. The answer may change at any time, and differ by rank."""
        return self._is_enabled and kind not in self._check_level.off

    @property
    def share(self) -> float:
        """The share of matrix products to check at present, which is 0 if that check is off."""
        if not self.is_on(ProofKind.PRODUCT):
            return 0.0
        return RAISED_SHARE if self._check_level.is_raised else USUAL_SHARE

    @property
    def doubtful_since(self) -> int | None:
        """The first step in which any GPU of the job was recently proven wrong."""
        known = self._check_level.doubtful_since, *self._first_of_ranks
        return max((step for step in known if step is not None), default=None)

    def share_doubts(self, cast: Callable[[list[str]], Iterable[str]]) -> None:
        """Learn of the other ranks' proofs by a vote, before the controller has passed them on."""
        own = [] if self._first_step is None else [str(self._first_step)]
        self._first_of_ranks = [*map(int, cast(own))]

    def report(self, proof: Proof) -> None:
        """Send a proof to the controller, unless its step has had enough of its kind."""
        # After an abort, a kernel's operands may change under it.
        if self._interruption.has_come or not self.is_on(proof.kind):
            return
        if self._first_step is None:
            self._first_step = proof.step
        alike = [number for number, it in self._latest.items() if it.kind is proof.kind]
        if len(alike) == ENOUGH_PROOFS and self._latest[alike[0]].step == proof.step:
            return
        self._latest[max(self._latest, default=0) + 1] = proof
        if len(alike) == ENOUGH_PROOFS:
            del self._latest[alike[0]]
        self._link.send(ProofsFound(self._generation, self._member, dict(self._latest)))

    def receive(self, message: Received) -> None:
        """Follow the controller's orders. This runs in the connection's thread."""
        if not isinstance(message, CheckLevelChanged) or message.generation != self._generation:
            return
        if message.at >= self._ordered_at:
            self._ordered_at = message.at
            self._check_level = message.check_level
