"""What a process keeps of its communicators from one run of the script to the next."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from everstep.trainer.megatron_loop.communicators.aborts import Aborts
from everstep.trainer.megatron_loop.communicators.agreement import Inventory
from everstep.trainer.megatron_loop.communicators.communicator import (
    WHOLE,
    Channel,
    Communicator,
    Key,
)


@dataclass
class Pool:
    """Only the training thread uses it."""

    idle: dict[Key, Communicator] = field(default_factory=dict)
    """The communicators that serve no process group, and have no kernel left to run."""
    uses: list[tuple[str, set[Channel]]] = field(default_factory=list)
    """The purpose of each group of the last run that reached a step, and what it had connected."""
    why_gone: dict[Key, str] = field(default_factory=dict)

    def inventory(self) -> Inventory:
        """Return what the other ranks must know of this pool."""
        return Inventory(
            {it.identity: it.share for it in self.idle.values()},
            frozenset((purpose, it) for purpose, channels in self.uses for it in channels),
            frozenset(purpose for purpose, channels in self.uses if WHOLE not in channels),
        )

    def evict(self, keys: Iterable[Key], why: str) -> None:
        """Free idle communicators. Unlike a shutdown, an abort does not need the other members."""
        aborts = Aborts()
        for key in list(keys):
            communicator, self.why_gone[key] = self.idle.pop(key), why
            aborts.start(communicator, communicator.backend.abort)
        aborts.wait()
