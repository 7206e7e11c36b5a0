"""Mocks of a worker's link and of what it trains."""

from __future__ import annotations

from typing import Any

from everstep.elastic.protocol.messages import StepMetrics
from everstep.trainer.own_loop.worker.trainable import StepOutcome

VOTE = (1.0, 2.0)


class Wire:
    """A link that keeps what is sent."""

    def __init__(self) -> None:
        self.sent: list[Any] = []
        self.kept: list[Any] = []

    def send(self, message: Any) -> None:
        self.sent.append(message)

    def send_later(self, message: Any) -> None:
        self.kept.append(message)


class Nothing:
    """A trainable whose steps are empty."""

    def __init__(self, sharded_digest: int | None) -> None:
        self._sharded_digest = sharded_digest

    def apply(self, step: int, vote: tuple[float, ...]) -> None:
        assert vote == VOTE

    def describe(self, step: int, vote: tuple[float, ...]) -> StepOutcome:
        return StepOutcome(StepMetrics(2.0, 1.0, 64, "cafe"), self._sharded_digest, None)
