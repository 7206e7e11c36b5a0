"""What the whole replicas and the guests tell each other through the store of Megatron's world.

Rank 0 publishes an *order* for each step. Guests wait for it on the host, however long an
evaluation or a save takes, and no whole rank ever waits for the store once training has begun.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
import torch.distributed as dist

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.snapshots import Guest
from everstep.ntp.layout.guest_routes import Block, misfit
from everstep.ntp.sync.guest_link import Held, Link, Route, in_planned_order, routes
from everstep.trainer.megatron_loop.adapter.state import Progress
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.errors import GuestUnfit

WEIGHTS, FROZEN, BUFFERS, GRADIENTS, SUMS = "weights", "frozen", "buffers", "gradients", "sums"
TO_GUESTS: Final = (FROZEN, WEIGHTS, BUFFERS)
"""The flows that whole ranks give. They take the others."""
ORDERS_KEPT: Final = 3
"""No step ends before all guests have read its order, so older ones are not needed."""

Table = dict[str, list[Block]]
"""What a rank gives or takes in each flow."""


class Order(msgspec.Struct, frozen=True):
    """The guests are to compute the step that begins at `progress`; without one, to stop.

    `committed` are the steps that were reported since the order before. `pauses`: the ranks stop
    for a new plan.
    """

    progress: Progress | None
    committed: tuple[StepDone, ...] = ()
    pauses: bool = False


class Routes(NamedTuple):
    """A rank's messages: of the first step only, of the start of each step, and of its end."""

    once: list[Route]
    weights: list[Route]
    gradients: list[Route]


class GuestRendezvous:
    """One rank's side. `store` must be its own connection, as a wait blocks that for others."""

    def __init__(self, store: dist.Store, assignment: Assignment) -> None:
        self._store, self._assignment = dist.PrefixStore("everstep/guests", store), assignment
        self._orders = 0

    def publish_vocabulary(self, size: int) -> None:
        """On rank 0, when it begins to build the model."""
        self._store.set("vocabulary", str(size))

    def vocabulary(self) -> int:
        """In a guest."""
        return int(self._store.get("vocabulary"))

    def publish(self, order: Order) -> None:
        """On rank 0. The first order only says where the data loaders start."""
        self._store.set(f"order {self._orders}", msgspec.msgpack.encode(order))  # type: ignore[arg-type]
        if self._orders >= ORDERS_KEPT:
            self._store.delete_key(f"order {self._orders - ORDERS_KEPT}")
        self._orders += 1

    def next_order(self) -> Order:
        """In a guest."""
        self._orders += 1
        return msgspec.msgpack.decode(self._store.get(f"order {self._orders - 1}"), type=Order)

    def say_goodbye(self) -> None:
        """In a guest, which needs the store no longer."""
        self._store.set(f"gone {self._assignment.rank}", "")

    def await_goodbyes(self) -> None:
        """On rank 0, with which the store ends."""
        ranks = range(self._assignment.world_size, len(self._assignment.plan.placement))
        self._store.wait([f"gone {rank}" for rank in ranks])

    def connect(self, flows: Mapping[str, Sequence[Held]]) -> tuple[Link, Routes]:
        """Meet the other ranks of this pipeline stage, with what this one holds of each flow.

        Raises GuestUnfit unless each element that this rank takes comes exactly once.
        """
        plan, own = self._assignment.plan, self._assignment.place
        places = [place for place, _ in plan.placement if place.stage == own.stage]
        rank, is_guest = places.index(own), self._assignment.guest is not None
        store = dist.PrefixStore(f"stage {own.stage}", self._store)
        table = {flow: [each.block for each in held] for flow, held in flows.items()}
        store.set(f"table {rank}", msgspec.msgpack.encode(table))  # type: ignore[arg-type]

        worlds: dict[Guest | None, dict[int, Table]] = {}
        for peer, place in enumerate(places):
            if ((world := plan.guest_of(place.replica)) is None) == is_guest:
                theirs = msgspec.msgpack.decode(store.get(f"table {peer}"), type=Table)
                worlds.setdefault(world, {})[peer] = theirs
        found = {}
        for flow, held in flows.items():
            gives = (flow in TO_GUESTS) != is_guest
            for tables in () if gives else worlds.values():
                givers = [each[flow] for each in tables.values()]
                is_padded = flow in (WEIGHTS, FROZEN)
                if why := misfit(table[flow], givers, is_padded=is_padded):
                    raise GuestUnfit(f"the padded model does not fit the whole one: {why}")
            peers = {
                peer: each[flow] for tables in worlds.values() for peer, each in tables.items()
            }
            found[flow] = routes(flow, held, peers, gives)
        linked = {route.peer for each in found.values() for route in each}
        return Link(store, rank, len(places), linked), Routes(
            in_planned_order(found[FROZEN]),
            in_planned_order(found[WEIGHTS], found[BUFFERS]),
            in_planned_order(found[GRADIENTS], found[SUMS]),
        )
