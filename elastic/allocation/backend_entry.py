"""The entry point of ``torchrun --rdzv-backend everstep``.

torch loads this module in every program that imports its rendezvous package, so all other imports
are deferred until the backend is used.
"""

from collections.abc import Callable
from typing import Any


def creator() -> Callable[[Any], Any]:
    """Return the function that creates the rendezvous handler from its parameters."""

    def create(parameters: Any) -> Any:
        from everstep.elastic.allocation.backend import EtcdRounds

        return EtcdRounds(parameters)

    return create
