"""Gives the process groups of one run of the script their backends, kept ones where possible."""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Sequence
from functools import cached_property, partial
from typing import Any, Final

import torch.distributed as dist

from everstep.elastic.protocol.messages import CommunicatorCounts
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.base.variables import FOREVER
from everstep.trainer.features.in_place.communicators import (
    agreement,
    backends,
    c10d,
    hierarchical,
    sharing,
)
from everstep.trainer.features.in_place.communicators.communicator import Communicator, Key
from everstep.trainer.features.in_place.communicators.connections import Connections
from everstep.trainer.features.in_place.communicators.gate import Gate
from everstep.trainer.features.in_place.communicators.graphs import Graphs
from everstep.trainer.features.in_place.communicators.pool import Pool
from everstep.trainer.features.in_place.communicators.private_group import PrivateGroup
from everstep.trainer.hooks.wrapping import Call
from everstep.trainer.model.job_shape import is_deterministic

NEW_MEMBER: Final = "some communicators have a new member"


class Groups:
    """The script's process groups. Only those on plain NCCL have a `Communicator`, and are kept."""

    def __init__(self, assignment: RankContext, pool: Pool) -> None:
        self._assignment = assignment
        self._pool = pool
        self.communicators: dict[Any, Communicator] = {}
        self.gate = Gate(self.communicators)
        self.connections = Connections()
        self.launch = self.gate.launch
        self.graphs = Graphs(self.gate, self.communicators)
        self.private: set[Communicator] = set()
        """Those of the communicators that serve a `PrivateGroup`, which are never kept."""
        self.why_cannot_stay = c10d.what_torch_lacks()
        self.has_reached_steps = False
        self._why_none_are_kept = ""
        self._registering = threading.Lock()
        self._agreed: agreement.Inventory | None = None
        self._may_share = frozenset[str]()
        self._shared: dict[tuple[object, ...], Communicator] = {}
        self._hierarchical: hierarchical.HierarchicalCollectives | None = None
        self._created = Counter[tuple[str, tuple[int, ...]]]()

    def create(self, call: Call) -> Any:
        """Create a process group. torch calls this on all ranks, even for the groups of others."""
        group, store = self.gate.create(partial(self._create, call))
        if isinstance(group, dist.ProcessGroup):
            c10d.intercept_launches(type(group))
        communicator = self.communicators.get(group)
        generation = self._assignment.plan.generation
        if self._hierarchical and group in self._hierarchical.job_wide:
            return group, store
        if self._agreed and communicator and communicator.generation == generation:
            purpose = next(reversed(communicator.purposes))
            channels = self._agreed.channels(purpose, communicator.size)
            communicator.connect(group, channels if communicator.size > 1 else set())
        return group, store

    def create_private(self, key: Key, request: backends.Request) -> PrivateGroup:
        """Create a group that torch does not know, whose members may be of several worlds."""

        def make() -> PrivateGroup:
            communicator = self._pool.take(key, self._assignment.plan.generation, request)
            self.private.add(communicator)
            group = PrivateGroup(communicator.backend, self.launch)
            self.communicators[group] = communicator
            return group

        return self.gate.create(make)

    def distinct(self) -> dict[Communicator, Any]:
        """Return each communicator once, with one of its groups. Any thread may call this."""
        return {it: group for group, it in list(self.communicators.items())}

    def others(self) -> list[Any]:
        """Return the process groups that have no `Communicator`."""
        with self._registering:
            return [group for group in c10d.all_groups() if group not in self.communicators]

    def evict(self) -> None:
        """Free the kept communicators that the script has not asked for before its first step."""
        self.has_reached_steps = True
        self._pool.evict(self._pool.idle, "some groups were created after the first step")

    def counts(self) -> CommunicatorCounts:
        """Count the connected communicators of which this rank is the first of several members."""
        own = [it for it in self.distinct() if it.rank == 0 and it.size > 1]
        own = [it for it in own if it.connected and it not in self.private]
        new = [it for it in own if it.generation == self._assignment.plan.generation]
        reasons = [self._pool.why_gone.get(it.key, NEW_MEMBER) for it in new]
        # Some other rank will give the usual reason.
        why = min(reasons, key=NEW_MEMBER.__eq__, default=self._why_none_are_kept)
        return CommunicatorCounts(len(own) - len(new), len(new), why)

    def _create(self, call: Call) -> Any:
        arguments = call.arguments
        if not (ranks := arguments["global_ranks_in_group"]):
            self._enter_world(arguments)
            ranks = range(arguments["group_size"])
        c10d.set_environment()
        if not (self._why_none_are_kept or backends.why_not_kept(arguments)):
            return self._create_on_nccl(call, ranks)
        if arguments["group_rank"] is None or arguments["backend"] == "nccl":
            return call()
        with self.connections.of_gloo():
            return call()

    def _enter_world(self, arguments: dict[str, Any]) -> None:
        """Agree with all ranks on what is kept, as the script creates the default group."""
        assignment = self._assignment
        plan = self._assignment.plan
        pool = self._pool
        self.connections.add_server(f"{os.getenv('MASTER_ADDR')}:{os.getenv('MASTER_PORT')}")
        rank = arguments["group_rank"]
        size = arguments["group_size"]
        if (rank, size) != (plan.rank_in_world(assignment.place), len(self._world)):
            self.why_cannot_stay = "the script does not use torchrun's RANK and WORLD_SIZE"
        if size != len(self._world):
            self._why_none_are_kept = self.why_cannot_stay
        elif why := backends.why_not_kept(arguments):
            self._why_none_are_kept = why
        if self._agreed is not None:
            return
        if self._why_none_are_kept or not assignment.megatron.in_place:
            self._agreed = agreement.Inventory()
            pool.evict(pool.idle, NEW_MEMBER)
            return
        store = SignedStore(arguments["store"], assignment.spec.token, plan.generation)
        # Kept ranks wait here while new ones import Megatron. Their workers limit that time.
        timeout = arguments["store"].timeout
        arguments["store"].set_timeout(FOREVER)
        agreed = self._agreed = agreement.of_world(store, rank, size, pool.inventory())
        arguments["store"].set_timeout(timeout)
        broken = [key for key, it in pool.idle.items() if it.identity in agreed.shares]
        pool.evict(broken, "some communicators were not kept by all of their members")
        if agreed.has_trained:
            self._may_share = sharing.MAY_SHARE - agreed.apart
        may_round = plan.megatron.shrunk_at is not None and not is_deterministic(assignment.config)
        if hierarchical.IS_POSSIBLE and sharing.WORLD in self._may_share and may_round:
            self._hierarchical = hierarchical.HierarchicalCollectives(self.gate, rank, size)
            self.launch = self._hierarchical.launch

    def _create_on_nccl(self, call: Call, ranks: Sequence[int]) -> Any:
        description = str(call.arguments.get("group_desc"))
        made = list[Communicator]()

        def provide(request: backends.Request) -> Any:
            made.append(self._communicator_for(request, description, tuple(map(int, ranks))))
            backend = made[0].backend
            return backends.for_another_group(backend) if len(made[0].purposes) > 1 else backend

        # A split needs all ranks of the world, but only a group's members know if they kept it.
        may_split = not self._assignment.megatron.in_place
        with (
            self._registering,
            backends.provided_by(provide, call.arguments["backend"], may_split=may_split),
        ):
            group, store = call()
            # torch asks for none if this rank is no member, or if a group has the same tag.
            self.communicators.update((group, it) for it in made)
        if self._hierarchical and description in self._may_share:
            self._hierarchical.add(description, ranks, group, made[0] if made else None)
        return group, store

    def _communicator_for(
        self, request: backends.Request, description: str, ranks: tuple[int, ...]
    ) -> Communicator:
        members = tuple(self._world[rank][1] for rank in ranks)
        key = Key(description, members, self._created[description, ranks])
        self._created[description, ranks] += 1
        # Groups with one purpose are used alike, in any replica and any plan.
        first = self._world[ranks[0]][0]
        purpose = f"{description} {key.number} from stage {first.stage}, slot {first.slot}"
        may_share = description in self._may_share and len(ranks) > 1
        kind = ranks, request.settings, request.options._timeout
        communicator = self._shared.get(kind) if may_share else None
        # The script may have destroyed all of its groups.
        if communicator is None or communicator not in self.distinct():
            if may_share:
                self._pool.offer(key, request, self._may_share)
            communicator = self._take(key, request)
        if may_share:
            self._shared[kind] = communicator
        communicator.purposes[purpose] = description
        return communicator

    def _take(self, key: Key, request: backends.Request) -> Communicator:
        if self._may_connect_late(key.description):
            request.postpone()
        communicator = self._pool.take(key, self._assignment.plan.generation, request)
        communicator.serve(request)
        return communicator

    def _may_connect_late(self, description: str) -> bool:
        """Return whether a group may wait for its first operation, which all members must join."""
        agreed = self._agreed
        if not (agreed and agreed.has_trained) or description in agreed.apart:
            return False
        is_avoided = self._hierarchical is not None and description == sharing.WORLD
        return is_avoided or sharing.may_connect_late(description)

    @cached_property
    def _world(self) -> list[tuple[Coordinate, Member]]:
        """The place and the worker of each rank."""
        plan = self._assignment.plan
        guest = self._assignment.guest
        replicas = guest.replicas if guest else plan.full_tp_replicas
        # `rank_in_world` searches the replicas, so it is only asked once for each of their stages.
        stages: dict[tuple[int, int], list[tuple[Coordinate, Member]]] = {}
        for replica in replicas:
            for place, member in sorted(plan.rows[replica]):
                stages.setdefault((replica, place.stage), []).append((place, member))
        in_order = sorted(stages.values(), key=lambda stage: plan.rank_in_world(stage[0][0]))
        return [placed for stage in in_order for placed in stage]
