"""Gives the process groups of one run of the script their backends, kept ones where possible."""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable
from functools import cached_property
from typing import Any, Final

import torch.distributed as dist

from everstep.elastic.protocol.messages import CommunicatorCounts
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.megatron_loop.adapter.wrapping import Call
from everstep.trainer.megatron_loop.base import unwinding
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.megatron_loop.base.errors import Interrupted
from everstep.trainer.megatron_loop.base.signed_store import SignedStore
from everstep.trainer.megatron_loop.base.variables import FOREVER
from everstep.trainer.megatron_loop.communicators import agreement, c10d
from everstep.trainer.megatron_loop.communicators.communicator import Communicator, Key
from everstep.trainer.megatron_loop.communicators.connections import Connections
from everstep.trainer.megatron_loop.communicators.gate import Gate
from everstep.trainer.megatron_loop.communicators.pool import Pool

NEW_MEMBER: Final = "some communicators have a new member"


class Groups:
    """The script's process groups. Only those on plain NCCL have a `Communicator`, and are kept."""

    def __init__(self, assignment: Assignment, pool: Pool) -> None:
        self._assignment, self._pool = assignment, pool
        self.communicators: dict[Any, Communicator] = {}
        self.gate, self.connections = Gate(self.communicators), Connections()
        self.launch = self.gate.launch
        self.other_aborts: list[Callable[[], None]] = []
        self.why_cannot_stay, self.has_reached_steps = c10d.what_torch_lacks(), False
        self._why_none_are_kept, self._registering = "", threading.Lock()
        self._agreed: agreement.Inventory | None = None
        self._created = Counter[tuple[str, tuple[int, ...]]]()

    def create(self, call: Call) -> Any:
        """Create a process group. torch calls this on all ranks, even for the groups of others."""
        if self.gate.is_closed:
            unwinding.leave(Interrupted())
        arguments = call.arguments
        if not (ranks := arguments["global_ranks_in_group"]):
            self._enter_world(arguments)
            ranks = range(arguments["group_size"])
        elif arguments["group_rank"] is None:
            return call()
        c10d.set_environment()
        if arguments["backend"] != "nccl":
            with self.connections.of_gloo():
                created = call()
        elif self._why_none_are_kept or arguments.get("device_id") or not dist.is_nccl_available():
            created = call()
        else:
            return self._create_on_nccl(call, tuple(map(int, ranks)))
        c10d.intercept_launches(type(created[0]))
        return created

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
        own = [it for it in self.communicators.values() if it.rank == 0 and it.size > 1]
        own = [it for it in own if it.connected]
        new = [it for it in own if it.generation == self._assignment.plan.generation]
        reasons = [self._pool.why_gone.get(it.key, NEW_MEMBER) for it in new]
        # Some other rank will give the usual reason.
        why = min(reasons, key=NEW_MEMBER.__eq__, default=self._why_none_are_kept)
        return CommunicatorCounts(len(own) - len(new), len(new), why)

    def _enter_world(self, arguments: dict[str, Any]) -> None:
        """Agree with all ranks on what is kept, as the script creates the default group."""
        assignment, plan, pool = self._assignment, self._assignment.plan, self._pool
        self.connections.add_server(f"{os.getenv('MASTER_ADDR')}:{os.getenv('MASTER_PORT')}")
        rank, size = arguments["group_rank"], arguments["group_size"]
        if (rank, size) != (plan.rank_in_world(assignment.place), len(self._world)):
            self.why_cannot_stay = "the script does not use torchrun's RANK and WORLD_SIZE"
        if size != len(self._world):
            self._why_none_are_kept = self.why_cannot_stay
        elif arguments.get("device_id"):
            self._why_none_are_kept = "with device_id, torch splits each group from the world"
        elif arguments["backend"] != "nccl":
            self._why_none_are_kept = 'the backend of the default group is not "nccl"'
        if self._agreed is not None:
            return
        if self._why_none_are_kept or not assignment.snapshots.in_place:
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

    def _create_on_nccl(self, call: Call, ranks: tuple[int, ...]) -> Any:
        description, pool = str(call.arguments.get("group_desc")), self._pool
        members = tuple(self._world[rank][1] for rank in ranks)
        key = Key(description, members, self._created[description, ranks])
        self._created[description, ranks] += 1
        # Groups with one purpose are used alike, in any replica and any plan.
        first = self._world[ranks[0]][0]
        purpose = f"{description} {key.number} from stage {first.stage}, slot {first.slot}"
        generation, made = self._assignment.plan.generation, list[Communicator]()

        def backend(native: Any, store: dist.Store, rank: int, _size: int, options: Any) -> Any:
            if key in pool.idle and pool.idle[key].settings != c10d.settings_of(options):
                pool.evict([key], "some communicators have other options")
            kept = pool.idle.pop(key, None)
            made.append(kept or Communicator(key, generation, native, rank, options))
            made[0].serve(purpose, store, options._timeout)
            return made[0].backend

        with self._registering, c10d.nccl_backends_from(backend):
            group, store = call()
            # torch makes none if it finds a group with the same tag, or uses torchcomms.
            self.communicators.update((group, it) for it in made)
        c10d.intercept_launches(type(group))
        for communicator in made:
            if self._agreed and communicator.generation == generation and len(ranks) > 1:
                communicator.connect(group, self._agreed.channels(purpose, len(ranks)))
        return group, store

    @cached_property
    def _world(self) -> list[tuple[Coordinate, Member]]:
        """The place and the worker of each rank."""
        plan, guest = self._assignment.plan, self._assignment.guest
        replicas = guest.replicas if guest else plan.full_tp_replicas
        # `rank_in_world` searches the replicas, so it is only asked once for each of their stages.
        stages: dict[tuple[int, int], list[tuple[Coordinate, Member]]] = {}
        for replica in replicas:
            for place, member in sorted(plan.rows[replica]):
                stages.setdefault((replica, place.stage), []).append((place, member))
        in_order = sorted(stages.values(), key=lambda stage: plan.rank_in_world(stage[0][0]))
        return [placed for stage in in_order for placed in stage]
