"""The entry point of ``torchrun --rdzv-backend everstep``. torch loads it in every program that
imports its rendezvous, so it imports nothing until it is used."""

from collections.abc import Callable
from typing import Any


def creator() -> Callable[[Any], Any]:
    """What makes the handler from its parameters."""

    def create(parameters: Any) -> Any:
        from everstep.elastic.allocation.backend import EtcdRounds

        return EtcdRounds(parameters)

    return create
