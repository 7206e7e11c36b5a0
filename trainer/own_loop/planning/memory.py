"""Checks of whether the model's state fits into GPU memory. Pure.

A replica at a lower TP degree holds more state per GPU. During a layout change, a worker that keeps
its position needs no more memory than the larger of the two layouts (see
`ntp.uneven.reshard.layout_change`). A worker that moves to another position holds its old state
until it has received all of the new state. Only parameters, gradients and optimizer state are
counted, so `cluster.device_memory_bytes` must leave space for activations. The messages of a layout
change use that space, because there are no activations then.

With the distributed optimizer, memory depends on whether a replica holds an optimizer shard, and a
worker that is resharded holds its old and new optimizer shards at once. The planner drops a
reduced-TP replica that does not fit. It never drops a replica at full TP for that reason, because
the others would then hold even more. Such a plan carries a warning (`plan_warning`), which
`sharding_problem` predicts before the job starts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from math import ceil

from everstep.elastic.planning.job_shape import ElementBytes, JobShape
from everstep.elastic.planning.pace import fullest_slot
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.ntp.layout.atoms import AtomSizes
from everstep.trainer.own_loop.planning.shard_holders import shard_count
from everstep.trainer.own_loop.planning.shard_moves import parts_by_replica, shard_fraction


@dataclass(frozen=True, slots=True)
class MemoryFit:
    """The memory that a replica needs per GPU at each TP degree, and the limit.

    `held[degree]` is the bytes on the replica's most loaded GPU, and is 0 at degree 0. `limit` is
    the bytes available per GPU, where 0 means unlimited.
    """

    held: tuple[int, ...]
    limit: int

    def fits(self, degree: int) -> bool:
        """Return whether one rank's training state at this TP degree fits into GPU memory."""
        return not self.limit or self.held[degree] <= self.limit

    def fits_both(self, before: int, after: int) -> bool:
        """Return whether a GPU can hold its old and its new shards at once during resharding.

        `before` and `after` are the old and the new TP degree.
        """
        return not self.limit or self.held[before] + self.held[after] <= self.limit

    def problem(self, degree: int) -> str:
        """Explain that a TP degree needs more memory than the limit."""
        return (
            f"TP{degree} needs {self.held[degree]} bytes per GPU, above "
            f"cluster.device_memory_bytes ({self.limit})"
        )


def memory_fit(shape: JobShape, *, has_shards: bool = True) -> MemoryFit:
    """Return the memory that a GPU needs at each TP degree, assuming that no replica is dropped.

    The estimate assumes that expert-parallel groups have all their GPUs. `has_shards` means that
    the full-TP replicas hold all shards of the distributed optimizer, if the job uses it.
    Reduced-TP replicas then need no memory for optimizer state.
    """
    slots = _ep_ranks(shape)
    degrees = range(1, shape.tensor + 1)
    held = (_least_bytes(shape, degree, slots, has_shards=has_shards) for degree in degrees)
    return MemoryFit((0, *held), shape.rules.device_memory_bytes)


def overfull_ep_groups(shape: JobShape, degrees: Mapping[int, int]) -> dict[int, str]:
    """Return the EP groups whose experts do not fit into memory, each with the reason.

    `degrees` must have the TP degrees of all replicas in those groups.
    """
    ep_groups = shape.ep_groups
    limit = shape.rules.device_memory_bytes
    if ep_groups is None or not ep_groups.atoms or not limit:
        return {}
    members: defaultdict[int, list[int]] = defaultdict(list)
    for replica in filter(degrees.get, degrees):
        members[replica // ep_groups.size].append(degrees[replica])
    return {
        ep_group: f"the {sum(some)} ranks of EP group {ep_group} need {needed} bytes per GPU with "
        f"their experts, above cluster.device_memory_bytes ({limit})"
        for ep_group, some in sorted(members.items())
        if (needed := max(_least_bytes(shape, degree, sum(some)) for degree in set(some))) > limit
    }


def full_ep_group_problem(shape: JobShape) -> str | None:
    """Explain why an EP group with all its GPUs exceeds GPU memory, or return None if it fits."""
    ep_group = range(shape.ep_groups.size if shape.ep_groups else 0)
    return overfull_ep_groups(shape, dict.fromkeys(ep_group, shape.tensor)).get(0)


def adoption_problem(shape: JobShape) -> str | None:
    """Return a warning if an EP group lacks the memory to adopt the experts of a lost GPU."""
    ep_groups = shape.ep_groups
    if ep_groups is None:
        return None
    others = dict.fromkeys(range(1, ep_groups.size), shape.tensor)
    # The replica that lost the GPU either continues at reduced TP or is dropped.
    found = [
        overfull_ep_groups(shape, others | {0: degree}).get(0) for degree in (shape.tensor - 1, 0)
    ]
    if not all(found):
        return None
    end = "the job would end"
    if ep_groups.size < ep_groups.replicas:
        end = "the EP group would be dropped"
        if problem := whole_problem(shape, shape.replicas - ep_groups.size, shape.replicas):
            end += f", and then {problem}"
    return (
        f"After the loss of one GPU, {found[0]}. Without a spare, {end}. Set "
        "cluster.spare_devices, or raise parallel.expert_atoms or parallel.pipeline."
    )


def whole_problem(shape: JobShape, replicas: int, before: int = 0) -> str | None:
    """Explain why this number of replicas at full TP exceeds GPU memory, or return None.

    `before` is the previous number of replicas, if the job is being resharded.
    """
    share = _shard_fraction(shape, replicas)
    old = _shard_fraction(shape, before or replicas)
    held = _role_bytes(shape, shape.tensor, _ep_ranks(shape), share)
    extra = _shard_bytes(shape, shape.tensor, old) if old != share else 0
    return _excess(shape, "a full replica", share, held, extra)


def sharding_problem(shape: JobShape) -> str | None:
    """Warn if the distributed optimizer exceeds GPU memory, now or after losing a GPU."""
    if not shape.optimizer_copies:
        return None
    if problem := whole_problem(shape, shape.replicas):
        return f"With {shape.replicas} replicas, {problem}. {_remedy(shape, 'Raise')}."
    problem = whole_problem(shape, shape.replicas - 1, shape.replicas) or _reduced_tp_problem(shape)
    if problem:
        return f"After the loss of one GPU without a spare, {problem}. {_remedy(shape, 'Raise')}."
    return None


def _reduced_tp_problem(shape: JobShape) -> str | None:
    """Return a warning if a replica that loses a GPU would run out of memory while resharding.

    There is no warning if the replica would not fit after resharding either, because the planner
    then drops it.
    """
    old = _shard_fraction(shape, shape.replicas)
    if shape.tensor == 1 or old == 1:
        return None
    # The replica is a guest, unless too few full replicas are left to shard the optimizer.
    share = 1 if _shard_fraction(shape, shape.replicas - 1) == 1 else 0
    held = _role_bytes(shape, shape.tensor - 1, _ep_ranks(shape) - 1, share)
    if held > shape.rules.device_memory_bytes:
        return None
    extra = _shard_bytes(shape, shape.tensor, old)
    return _excess(shape, "the reduced-TP replica", share, held, extra)


def _shard_fraction(shape: JobShape, replicas: int) -> float:
    """Return one optimizer shard's fraction of the state, with this many replicas at full TP."""
    return 1 / (shard_count(replicas, shape.optimizer_copies) or 1)


def plan_warning(shape: JobShape, plan: OwnLoopPlan) -> str | None:
    """Return a warning if a worker exceeds the memory limit under `plan` or while resharding."""
    if not shape.rules.device_memory_bytes or not shape.optimizer_copies:
        return None
    replica, share, held, extra = max(_needs(shape, plan), key=lambda need: need[2] + need[3])
    problem = _excess(shape, f"replica {replica}", share, held, extra)
    return problem and f"{problem}; {_remedy(shape, 'raise')}"


def _needs(shape: JobShape, plan: OwnLoopPlan) -> Iterator[tuple[int, float, int, int]]:
    """Yield the memory needs of each replica, and of each worker that moves to another rank.

    Each item is a tuple of:

    - the replica's index,
    - the replica's fraction of the optimizer state,
    - the bytes on the replica's most loaded GPU,
    - the additional bytes needed during resharding.
    """
    role = cache(partial(_role_bytes, shape))
    shard = cache(partial(_shard_bytes, shape))
    source = plan.source_layout or plan.layout
    old = {replica.replica: replica for replica in source.replicas}
    had = parts_by_replica(source, plan.source_holders)
    has = parts_by_replica(plan.layout, plan.holders)
    movers = {member: place.replica % shape.most_replicas for place, member in plan.movers}
    for ep_group in plan.by_ep_group.values():
        slots = sum(replica.degree for replica in ep_group)
        for replica in ep_group:
            number = replica.replica
            share = shard_fraction(has[replica.replica])
            held = role(replica.degree, slots, share)
            extra = 0
            if (
                plan.recuts
                and number in old
                and (old[number], had[number]) != (replica, has[number])
            ):
                extra = shard(old[number].degree, shard_fraction(had[number]))
            yield number, share, held, extra
            for _, member in plan.rows[number] if movers else ():
                if (left := movers.get(member)) is not None:
                    yield (
                        number,
                        share,
                        held,
                        role(old[left].degree, slots, shard_fraction(had[left])),
                    )


def _excess(shape: JobShape, who: str, share: float, held: int, extra: int) -> str | None:
    limit = shape.rules.device_memory_bytes
    if not limit or held + extra <= limit:
        return None
    words = "all" if share == 1 else f"1/{1 / share:.0f}" if share else "none"
    peak = f" ({held + extra} during resharding)" if extra else ""
    return (
        f"{who} needs {held} bytes per GPU with {words} of the optimizer state{peak}, "
        f"above cluster.device_memory_bytes ({limit}), so it may run out of memory"
    )


def _remedy(shape: JobShape, verb: str) -> str:
    mirrors = ", or lower train.optimizer_mirrors" if shape.optimizer_copies > 1 else ""
    return f"{verb} cluster.spare_devices, parallel.replicas or parallel.pipeline{mirrors}"


def _ep_ranks(shape: JobShape) -> int:
    return shape.tensor * (shape.ep_groups.size if shape.ep_groups else 1)


def _least_bytes(shape: JobShape, degree: int, slots: int, *, has_shards: bool = True) -> int:
    """Return the least memory per GPU that a replica needs at this TP degree.

    The estimate assumes that the optimizer state and its backups are spread evenly over the full-TP
    replicas. If such a replica gets a larger share, the planner only warns.
    """
    copies = shape.optimizer_copies

    def cost(element: ElementBytes) -> tuple[float, float]:
        per_element: float = element.resident
        if copies and degree == shape.tensor:
            per_element = min(per_element, element.guest + element.moved * copies / shape.replicas)
        elif copies and has_shards:
            per_element = element.guest
        return per_element, per_element

    return _slot_bytes(shape, degree, slots, cost)


def _role_bytes(shape: JobShape, degree: int, slots: int, share: float) -> int:
    """Return the bytes on a GPU with this fraction of the optimizer state (1 if unsharded)."""
    own = None if share == 1 else share
    return _slot_bytes(shape, degree, slots, lambda element: (element.held(own), element.resident))


def _shard_bytes(shape: JobShape, degree: int, share: float) -> int:
    """Return the bytes of the master weights and optimizer moments on one GPU."""
    return _slot_bytes(shape, degree, 0, lambda element: (element.moved * share, element.moved))


def _slot_bytes(
    shape: JobShape, degree: int, slots: int, cost: Callable[[ElementBytes], tuple[float, float]]
) -> int:
    """Return the bytes on the most loaded GPU of a replica that runs at this TP degree.

    `cost` returns the bytes per TP-sharded parameter and per replicated parameter. `slots` is the
    number of ranks that share the experts, or 0 to leave the experts out.
    """
    ep_groups = shape.ep_groups
    atoms = -(-ep_groups.atoms // slots) if ep_groups and slots else 0

    def held(sizes: AtomSizes, element: ElementBytes) -> float:
        sharded, replicated = cost(element)
        own = sharded * fullest_slot(shape.counts, sizes, degree) + replicated * sizes.replicated
        return ceil(own) + (atoms * sizes.of(ep_groups.axis) * element.expert if ep_groups else 0)

    return ceil(fullest_stage(shape, shape.rules.element, held))


def fullest_stage(
    shape: JobShape, element: ElementBytes, held: Callable[[AtomSizes, ElementBytes], float]
) -> float:
    """Return the memory in bytes of the pipeline stage that needs the most.

    The function `held` computes the bytes of some tensors from their sizes and the bytes per
    parameter.
    """
    if not shape.frozen or element.frozen is None:
        return max(held(sizes, element) for sizes in set(shape.sizes))
    return max(
        held(sizes, element) - held(frozen, element) + held(frozen, element.frozen)
        for sizes, frozen in set(zip(shape.sizes, shape.frozen, strict=True))
    )
