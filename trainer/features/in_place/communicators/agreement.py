"""How ranks learn which communicators are in step: once when they stop, and again when they start.

The first answer only says what to abort, and members may get different ones if time runs out. The
second is the same for all, and alone decides what is used again.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from typing import Final

import msgspec

from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.trainer.base.signed_store import SignedStore, Tampered
from everstep.trainer.features.in_place.communicators.communicator import WHOLE, Channel
from everstep.trainer.features.in_place.communicators.tally import MODULUS

FAN_IN: Final = 128
"""The most inventories that one rank merges."""
MAX_STAGES: Final = 128
"""The largest group whose pairs connect early. Megatron may send messages in the default group,
whose pairs are too many to tell every rank."""


def add_share(store: RendezvousStore, key: str, share: int, members: int) -> None:
    """Add a member's share (see `tally`) to those of the others. Raises DistError."""
    store.add(f"{key}/sum", share)
    if store.add(f"{key}/members", 1) == members:
        store.set(f"{key}/rest", b"%d" % (store.add(f"{key}/sum", 0) % MODULUS))


def is_in_step(store: RendezvousStore, key: str) -> bool:
    """Wait for the shares of all members. Raises DistError."""
    return store.get(f"{key}/rest") == b"0"


class Inventory(msgspec.Struct, frozen=True, array_like=True):
    """What some processes have kept from earlier runs of the script. A new process has nothing."""

    shares: dict[int, int] = {}
    """The sum of their shares in each communicator. Those that are whole and in step drop out."""
    used: frozenset[tuple[str, int, Channel]] = frozenset()
    """The purposes and sizes of their groups, with each channel that one of them had connected."""
    unused: frozenset[str] = frozenset()
    """The purposes of the groups that had not connected as a whole."""
    has_trained: bool = False
    apart: frozenset[str] = frozenset()
    """The descriptions of the groups that must not share a communicator (see `sharing`)."""

    @classmethod
    def of_group(cls, purpose: str, size: int, channels: Collection[Channel]) -> Inventory:
        """Return the uses of one group, which has connected `channels`."""
        used = ((purpose, size, it) for it in channels if it == WHOLE or size <= MAX_STAGES)
        return cls({}, frozenset(used), frozenset(() if WHOLE in channels else [purpose]))

    @classmethod
    def merged(cls, parts: Collection[Inventory]) -> Inventory:
        """Return the inventory of all the processes of `parts`."""
        sums = Counter[int]()
        for part in parts:
            sums.update(part.shares)
        return cls(
            {identity: rest for identity, total in sums.items() if (rest := total % MODULUS)},
            frozenset(use for part in parts for use in part.used),
            frozenset(purpose for part in parts for purpose in part.unused),
            any(part.has_trained for part in parts),
            frozenset(description for part in parts for description in part.apart),
        )

    def channels(self, purpose: str, size: int) -> set[Channel]:
        """Return what a new group should connect. Any more would cost GPU memory for nothing."""
        return {
            channel
            for used, old_size, channel in self.used
            if used == purpose
            and (purpose not in self.unused if channel == WHOLE else size == old_size)
        }


def of_world(store: SignedStore, rank: int, size: int, inventory: Inventory) -> Inventory:
    """Merge the inventories of all ranks in a tree, with three requests from most of them."""
    decoder = msgspec.msgpack.Decoder(tuple[int, Inventory])
    while size > 1:
        branch = rank // FAN_IN
        key = f"inventories/{size}/{branch}"
        expected = min(FAN_IN, size - branch * FAN_IN)
        store.append(key, msgspec.msgpack.encode((rank, inventory)))
        if store.count(f"{key}/arrived") < expected:
            return msgspec.msgpack.decode(store.get("inventory"), type=Inventory)
        if len(parts := dict(map(decoder.decode, store.get_all(key)))) != expected:
            raise Tampered(key)
        rank = branch
        size = math.ceil(size / FAN_IN)
        inventory = Inventory.merged(parts.values())
    inventory = Inventory.merged([inventory])
    store.set("inventory", msgspec.msgpack.encode(inventory))
    return inventory
