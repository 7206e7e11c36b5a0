"""What a process keeps of its communicators from one run of the script to the next."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec.structs import replace

from everstep.trainer.megatron_loop.communicators.aborts import Aborts
from everstep.trainer.megatron_loop.communicators.agreement import Inventory
from everstep.trainer.megatron_loop.communicators.communicator import (
    Communicator,
    Key,
)


@dataclass
class Pool:
    """Only the training thread uses it."""

    idle: dict[Key, Communicator] = field(default_factory=dict)
    """The communicators that serve no process group, and have no kernel left to run."""
    _uses: Inventory = field(default_factory=Inventory)
    why_gone: dict[Key, str] = field(default_factory=dict)

    def remember_uses(self, communicators: Iterable[Communicator]) -> None:
        """Note what the groups of a run have connected, so that their successors do it early."""
        shared = (it for it in communicators if it.size > 1)
        uses = [Inventory.of_group(it.purpose, it.size, it.connected) for it in shared]
        self._uses = Inventory.merged(uses)

    def inventory(self) -> Inventory:
        """Return what the other ranks must know of this pool."""
        return replace(self._uses, shares={it.identity: it.share for it in self.idle.values()})

    def evict(self, keys: Iterable[Key], why: str) -> None:
        """Free idle communicators. Unlike a shutdown, an abort does not need the other members."""
        aborts = Aborts()
        for key in list(keys):
            communicator, self.why_gone[key] = self.idle.pop(key), why
            aborts.start(communicator, communicator.backend.abort)
        aborts.wait()
