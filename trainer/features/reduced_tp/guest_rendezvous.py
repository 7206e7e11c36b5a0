"""Coordinates full-TP replicas and reduced-TP guest replicas through Megatron's TCPStore.

Rank 0 publishes an instruction (an *order*) for each step. Guests wait for the order on the CPU,
however long an evaluation or a save takes. Once training has begun, a full-TP rank waits for the
store only after a suspect step.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.snapshots import Guest
from everstep.ntp.padded.guest_link import Held, Link, Route, in_planned_order, routes
from everstep.ntp.padded.guest_routes import Block, coverage_error
from everstep.ntp.padded.pipelines import linked_places
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.features.in_place.communicators import keeper
from everstep.trainer.features.numerics.judging.rank_result import RankResult
from everstep.trainer.features.reduced_tp.guest_tables import Table, await_tables, publish_table
from everstep.trainer.features.snapshots.training_state.state import Progress

WEIGHTS = "weights"
FROZEN = "frozen"
BUFFERS = "buffers"
GRADIENTS = "gradients"
SUMS = "sums"
TO_GUESTS: Final = (FROZEN, WEIGHTS, BUFFERS)
"""The kinds of tensors (flows) that full-TP replicas send to reduced-TP guest replicas. The guests
send all other kinds."""
ORDERS_KEPT: Final = 3
"""The number of rank 0's latest instructions (`Order`) that stay in the TCPStore. No step ends
before all reduced-TP guest replicas have read its instruction."""


class Order(msgspec.Struct, frozen=True):
    """Rank 0's instruction to the reduced-TP guest replicas to compute a step, or to stop."""

    progress: Progress | None
    """The iteration and sample counters at the start of the step to compute. None tells the
    reduced-TP guest replicas to stop."""
    committed: tuple[StepDone, ...] = ()
    """The steps that were reported as committed since the previous instruction."""
    pauses: bool = False
    """Whether the ranks stop to wait for a new plan from the controller."""
    asks_about: int | None = None
    """A suspect step. The guests only publish their results of it, and await the next order."""


class Routes(NamedTuple):
    """The tensor transfers of one rank between full-TP and reduced-TP replicas.

    The transfers in `once` run before the first step. Those in `weights` run at the start of each
    step, and those in `gradients` at its end.
    """

    once: list[Route]
    weights: list[Route]
    gradients: list[Route]


class GuestRendezvous:
    """One rank's access to the TCPStore keys that coordinate reduced-TP guest replicas.

    `store` must be a separate connection, because a wait blocks the connection for all other users.
    """

    def __init__(self, store: SignedStore, assignment: RankContext) -> None:
        self._store = store
        self._assignment = assignment
        self._orders = 0
        self._changes = 0
        self._questions = 0
        self.spans_stages = bool(assignment.plan.shorter_replicas)
        """Whether one link joins all pipeline stages, because a guest has its layers in others."""

    def publish_vocabulary(self, size: int) -> None:
        """Publish the vocabulary size. Rank 0 calls this when it begins to build the model."""
        self._store.set("vocabulary", b"%d" % size)

    def vocabulary(self) -> int:
        """Wait for the vocabulary size that rank 0 publishes, and return it."""
        return int(self._store.get("vocabulary"))

    def publish(self, order: Order) -> None:
        """Publish rank 0's next instruction to the reduced-TP guest replicas.

        The first instruction only says where the data loaders start.
        """
        self._store.set(f"order {self._orders}", msgspec.msgpack.encode(order))
        if self._orders >= ORDERS_KEPT:
            self._store.delete([f"order {self._orders - ORDERS_KEPT}"])
        self._orders += 1

    def next_order(self) -> Order:
        """Wait for rank 0's next instruction to compute a step or to stop, and return it."""
        self._orders += 1
        return msgspec.msgpack.decode(self._store.get(f"order {self._orders - 1}"), type=Order)

    def publish_changes(self, changes: bytes) -> None:
        """Publish what the loop has changed before a step. One rank of each stage calls this."""
        stage = self._assignment.place.stage
        self._store.set(f"changes {self._changes} in {stage}", changes)
        if self._changes >= ORDERS_KEPT:
            self._store.delete([f"changes {self._changes - ORDERS_KEPT} in {stage}"])
        self._changes += 1

    def next_changes(self) -> list[bytes]:
        """Wait for the changes in the stages that may have this rank's layers, the nearest last."""
        plan = self._assignment.plan
        place = self._assignment.place
        stages = [place.stage]
        if (own := plan.stages_of(place.replica)) != plan.stages:
            nearest = place.stage * (plan.stages - 1) / max(own - 1, 1)
            stages = sorted(range(plan.stages), key=lambda stage: -abs(stage - nearest))
        self._changes += 1
        return [self._store.get(f"changes {self._changes - 1} in {stage}") for stage in stages]

    def publish_results(self, results: list[RankResult]) -> None:
        """Answer an order that asks about a step, with the result of each rank of this guest."""
        plan = self._assignment.plan
        place = self._assignment.place
        self._questions += 1
        if plan.rank_in_world(place) == 0:
            key = f"results {self._questions} of {place.replica}"
            self._store.set(key, msgspec.msgpack.encode(results))

    def results(self) -> list[RankResult]:
        """Wait until each guest has called `publish_results`, and return those of all ranks."""
        self._questions += 1
        results = []
        for guest in self._assignment.plan.guests:
            answer = self._store.get(f"results {self._questions} of {guest.replicas[0]}")
            results += msgspec.msgpack.decode(answer, type=list[RankResult])
        return results

    def acknowledge_stop(self) -> None:
        """Tell rank 0 that this rank of a reduced-TP replica has finished using the TCPStore."""
        self._store.set(f"gone {self._assignment.rank}", b"")

    def await_acknowledgments(self) -> None:
        """Wait on rank 0, the TCPStore's host, until reduced-TP ranks are done with the store."""
        for rank in range(self._assignment.world_size, len(self._assignment.plan.placement)):
            self._store.get(f"gone {rank}")

    def connect(self, flows: Mapping[str, Sequence[Held]]) -> tuple[Link, Routes]:
        """Connect the full replicas' and the guests' ranks of a link, and plan their transfers.

        `flows` has this rank's tensor slices for each kind of transfer, such as weights or
        gradients. Raises GuestUnfit unless every element that this rank receives arrives exactly
        once.
        """
        plan = self._assignment.plan
        own = self._assignment.place
        workers = dict(plan.placement)
        places = linked_places(workers, None if self.spans_stages else own.stage)
        rank = places.index(own)
        is_guest = self._assignment.guest is not None
        store = self._store
        stage = f"stage {places[0].stage}"
        table = {flow: [local.block for local in held] for flow, held in flows.items()}
        own_side, other_side = ("guests", "full") if is_guest else ("full", "guests")
        size = sum((plan.guest_of(place.replica) is not None) == is_guest for place in places)
        publish_table(store, f"{stage}/{own_side}", size, rank, table)

        others = await_tables(store, f"{stage}/{other_side}")
        worlds: dict[Guest | None, list[Table]] = {}
        for peer, peer_table in others.items():
            worlds.setdefault(plan.guest_of(places[peer].replica), []).append(peer_table)
        found = {}
        for flow, held in flows.items():
            gives = (flow in TO_GUESTS) != is_guest
            for tables in () if gives else worlds.values():
                givers = [peer_table[flow] for peer_table in tables]
                is_padded = flow in (WEIGHTS, FROZEN)
                if why := coverage_error(table[flow], givers, is_padded=is_padded):
                    raise GuestUnfit(f"the padded model does not match the full model: {why}")
                if is_padded and (norm := resized_norm(table[flow], givers)):
                    raise GuestUnfit(f"{norm} would normalize over other columns in a guest")
            peers = {peer: peer_table[flow] for peer, peer_table in others.items()}
            found[flow] = routes(flow, held, peers, gives)
        linked = {route.peer for flow_routes in found.values() for route in flow_routes}
        members = [workers[place] for place in places]
        link = Link(
            keeper.private_group("the link to guests", store.for_torch(stage), rank, members)
        )
        link.connect(linked)
        return link, Routes(
            in_planned_order(found[FROZEN]),
            in_planned_order(found[WEIGHTS], found[BUFFERS]),
            in_planned_order(found[GRADIENTS], found[SUMS]),
        )


def resized_norm(takes: Sequence[Block], givers: Sequence[Sequence[Block]]) -> str:
    """Return the name of a norm's parameter that has another size in a guest, or "".

    Some forks normalize over all heads or all columns of an MLP, with Megatron's own norm classes.
    """
    wholes = {block.name: block.whole for blocks in givers for block in blocks}
    norms = (block for block in takes if "norm" in block.name)
    return next((it.name for it in norms if wholes.get(it.name, it.whole) != it.whole), "")
