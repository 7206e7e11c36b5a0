"""What a process keeps of its communicators from one run of the script to the next."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

import torch
from msgspec.structs import replace

from everstep.trainer.features.in_place.communicators.aborts import Aborts
from everstep.trainer.features.in_place.communicators.agreement import Inventory
from everstep.trainer.features.in_place.communicators.backends import Request
from everstep.trainer.features.in_place.communicators.communicator import Communicator, Key
from everstep.trainer.features.in_place.communicators.streams import Streams

UNNAMED: Final = "None"
"""The description of a group whose creator gave it none."""


@dataclass
class Pool:
    """Only the training thread uses it."""

    idle: dict[Key, Communicator] = field(default_factory=dict)
    """The communicators that serve no process group, and have no kernel left to run."""
    _uses: Inventory = field(default_factory=Inventory)
    why_gone: dict[Key, str] = field(default_factory=dict)
    streams: Streams = field(default_factory=Streams)

    def take(self, key: Key, generation: int, request: Request) -> Communicator:
        """Return the kept communicator for `request`, or else a new one."""
        if key in self.idle and self.idle[key].settings != request.settings:
            self.evict([key], "some communicators have other options")
        if key in self.idle:
            return self.idle.pop(key)
        # Its predecessor is evicted only before the first step, but the streams may run out sooner.
        for old in self.idle.values():
            if key.description != UNNAMED and old.key == key._replace(members=old.key.members):
                old.release_streams()
        return Communicator(key, generation, request, self.streams)

    def offer(self, key: Key, request: Request, descriptions: Collection[str]) -> None:
        """If none is kept for `key`, let `take` find one that had another of these descriptions."""
        fitting = [
            other
            for other, it in self.idle.items()
            if other.members == key.members
            and other.description in descriptions
            and it.settings == request.settings
        ]
        if fitting and key not in self.idle:
            communicator = self.idle[key] = self.idle.pop(min(fitting))
            communicator.key = key

    def remember_uses(self, communicators: Iterable[Communicator]) -> None:
        """Note what the groups of a run have connected, so that their successors do it early."""
        uses = [Inventory(has_trained=True, apart=self._uses.apart)]
        for it in communicators:
            if it.size > 1:
                uses += [Inventory.of_group(purpose, it.size, it.needed) for purpose in it.purposes]
            if not it.has_one_order:
                uses.append(Inventory(apart=frozenset(it.purposes.values())))
        self._uses = Inventory.merged(uses)

    def inventory(self) -> Inventory:
        """Return what the other ranks must know of this pool."""
        return replace(self._uses, shares={it.identity: it.share for it in self.idle.values()})

    def evict(self, keys: Iterable[Key], why: str) -> None:
        """Free idle communicators. Unlike a shutdown, an abort does not need the other members."""
        if not (evicted := [self.idle.pop(key) for key in list(keys)]):
            return
        gpu = torch.cuda.current_device()
        aborts = Aborts(lambda: gpu)
        for communicator in evicted:
            self.why_gone[communicator.key] = why
            aborts.start(communicator, communicator.abort, f"idle {communicator}")
        aborts.wait()
        for communicator in evicted:
            communicator.close()
