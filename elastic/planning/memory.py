"""Whether the model's state fits on a device.

Pure. A replica at a lower degree holds more on each device. A worker that stays in its place needs
no more for a change of layout than for the larger of the two (see `ntp.reshard.layout_change`); one
that goes to another place holds its old state until it has all of the new one. What counts is what
a worker keeps of the model (parameters, gradients, optimizer state), not activations:
`cluster.device_memory_bytes` must leave room for these. The messages of a change use that room,
when there are no activations.

With the distributed optimizer, memory depends on a replica's role, and a worker whose shard is
recut holds the old shard beside the new one. The planner leaves out a reduced replica that does not
fit. It does not leave out a whole one, because the others would then hold even more. Such a plan
carries a warning (`plan_warning`), which `sharding_problem` foresees before the job starts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from math import ceil

from everstep.elastic.planning.job_shape import ElementBytes, JobShape
from everstep.elastic.planning.pace import fullest_slot
from everstep.elastic.planning.shard_holders import shard_count
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.shard_moves import parts_by_replica, share_of
from everstep.ntp.layout.atoms import AtomSizes


@dataclass(frozen=True, slots=True)
class MemoryFit:
    """`held[degree]`: bytes that the fullest slot of a replica holds, 0 at degree 0. `limit`: bytes
    of a device, 0: unlimited."""

    held: tuple[int, ...]
    limit: int

    def fits(self, degree: int) -> bool:
        """Whether workers that stay in their places, or hold nothing, can go to a degree."""
        return not self.limit or self.held[degree] <= self.limit

    def fits_both(self, before: int, after: int) -> bool:
        """Whether a worker can go from a place at one degree to another place at the other."""
        return not self.limit or self.held[before] + self.held[after] <= self.limit

    def problem(self, degree: int) -> str:
        """Why a replica cannot have a degree, in words."""
        return (
            f"TP{degree} needs {self.held[degree]} bytes a device, above "
            f"cluster.device_memory_bytes ({self.limit})"
        )


def memory_fit(shape: JobShape, *, has_shards: bool = True) -> MemoryFit:
    """The memory that the job needs with all its replicas, and has; experts count as in a whole
    team. With the distributed optimizer, reduced replicas count as guests if it `has_shards`."""
    slots, degrees = _ep_ranks(shape), range(1, shape.tensor + 1)
    held = (_least_bytes(shape, degree, slots, has_shards=has_shards) for degree in degrees)
    return MemoryFit((0, *held), shape.rules.device_memory_bytes)


def overfull_ep_groups(shape: JobShape, degrees: Mapping[int, int]) -> dict[int, str]:
    """The teams whose experts do not fit, each with the reason; `degrees` are those of all their
    replicas."""
    ep_groups, limit = shape.ep_groups, shape.rules.device_memory_bytes
    if ep_groups is None or not ep_groups.atoms or not limit:
        return {}
    members: defaultdict[int, list[int]] = defaultdict(list)
    for replica in filter(degrees.get, degrees):
        members[replica // ep_groups.size].append(degrees[replica])
    return {
        ep_group: f"the {sum(some)} slots of team {ep_group} need {needed} bytes a device with its "
        f"experts, above cluster.device_memory_bytes ({limit})"
        for ep_group, some in sorted(members.items())
        if (needed := max(_least_bytes(shape, each, sum(some)) for each in set(some))) > limit
    }


def full_ep_group_problem(shape: JobShape) -> str | None:
    """Why a team does not fit at full strength, if it does not."""
    ep_group = range(shape.ep_groups.size if shape.ep_groups else 0)
    return overfull_ep_groups(shape, dict.fromkeys(ep_group, shape.tensor)).get(0)


def adoption_problem(shape: JobShape) -> str | None:
    """What follows if a team has no memory to adopt the experts of one lost device."""
    ep_groups = shape.ep_groups
    if ep_groups is None:
        return None
    others = dict.fromkeys(range(1, ep_groups.size), shape.tensor)
    # The replica that lost it may be left out.
    found = [
        overfull_ep_groups(shape, others | {0: degree}).get(0) for degree in (shape.tensor - 1, 0)
    ]
    if not all(found):
        return None
    end = "the job would end"
    if ep_groups.size < ep_groups.replicas:
        end = "it would be left out"
        if problem := whole_problem(shape, shape.replicas - ep_groups.size, shape.replicas):
            end += f", and then {problem}"
    return (
        f"after the loss of one device {found[0]}: without a spare {end}; set"
        " cluster.spare_devices, or parallel.expert_atoms or parallel.pipeline to more"
    )


def whole_problem(shape: JobShape, replicas: int, before: int = 0) -> str | None:
    """Why so many whole replicas do not fit, in a job that had `before` of them until now."""
    share, old = _share(shape, replicas), _share(shape, before or replicas)
    held = _role_bytes(shape, shape.tensor, _ep_ranks(shape), share)
    beside = _shard_bytes(shape, shape.tensor, old) if old != share else 0
    return _excess(shape, "a whole replica", share, held, beside)


def sharding_problem(shape: JobShape) -> str | None:
    """A warning if the distributed optimizer does not fit at full strength, or after one loss."""
    if not shape.optimizer_copies:
        return None
    if problem := whole_problem(shape, shape.replicas):
        return f"with {shape.replicas} replicas {problem}; {_remedy(shape)}"
    if problem := whole_problem(shape, shape.replicas - 1, shape.replicas) or _hurt_problem(shape):
        return f"after the loss of one device without a spare, {problem}; {_remedy(shape)}"
    return None


def _hurt_problem(shape: JobShape) -> str | None:
    """Why the replica that lost a device does not fit. One whose role does not is left out."""
    old = _share(shape, shape.replicas)
    if shape.tensor == 1 or old == 1:
        return None
    # It is a guest, unless too few whole replicas are left for shards.
    share = 1 if _share(shape, shape.replicas - 1) == 1 else 0
    held = _role_bytes(shape, shape.tensor - 1, _ep_ranks(shape) - 1, share)
    if held > shape.rules.device_memory_bytes:
        return None
    beside = _shard_bytes(shape, shape.tensor, old)
    return _excess(shape, "the reduced replica", share, held, beside)


def _share(shape: JobShape, replicas: int) -> float:
    """The share of the optimizer's state that a holder among so many whole replicas has."""
    return 1 / (shard_count(replicas, shape.optimizer_copies) or 1)


def plan_warning(shape: JobShape, plan: Plan) -> str | None:
    """A warning if a worker needs more than the limit under `plan`, or on the way to it."""
    if not shape.rules.device_memory_bytes or not shape.optimizer_copies:
        return None
    replica, share, held, beside = max(_needs(shape, plan), key=lambda each: each[2] + each[3])
    problem = _excess(shape, f"replica {replica}", share, held, beside)
    return problem and f"{problem}; {_remedy(shape)}"


def _needs(shape: JobShape, plan: Plan) -> Iterator[tuple[int, float, int, int]]:
    """Each replica with its share of the optimizer's state, the bytes of its fullest slot, and
    those that it holds besides during the change. Each mover gives a further entry."""
    role, shard = cache(partial(_role_bytes, shape)), cache(partial(_shard_bytes, shape))
    source = plan.source_layout or plan.layout
    old = {each.replica: each for each in source.replicas}
    had = parts_by_replica(source, plan.source_holders)
    has = parts_by_replica(plan.layout, plan.holders)
    movers = {member: place.replica % shape.most_replicas for place, member in plan.movers}
    for ep_group in plan.by_ep_group.values():
        slots = sum(each.degree for each in ep_group)
        for each in ep_group:
            number, share = each.replica, share_of(has[each.replica])
            held, beside = role(each.degree, slots, share), 0
            if plan.recuts and number in old and (old[number], had[number]) != (each, has[number]):
                beside = shard(old[number].degree, share_of(had[number]))
            yield number, share, held, beside
            for _, member in plan.rows[number] if movers else ():
                if (left := movers.get(member)) is not None:
                    yield number, share, held, role(old[left].degree, slots, share_of(had[left]))


def _excess(shape: JobShape, who: str, share: float, held: int, beside: int) -> str | None:
    limit = shape.rules.device_memory_bytes
    if not limit or held + beside <= limit:
        return None
    words = "all" if share == 1 else f"1/{1 / share:.0f}" if share else "none"
    return (
        f"{who} needs {held} bytes a device with {words} of the optimizer state"
        + f", and {held + beside} while that is resharded" * bool(beside)
        + f", above cluster.device_memory_bytes ({limit}), so it may run out of memory"
    )


def _remedy(shape: JobShape) -> str:
    mirrors = ", or lower train.optimizer_mirrors" * (shape.optimizer_copies > 1)
    return f"raise cluster.spare_devices, parallel.replicas or parallel.pipeline{mirrors}"


def _ep_ranks(shape: JobShape) -> int:
    return shape.tensor * (shape.ep_groups.size if shape.ep_groups else 1)


def _least_bytes(shape: JobShape, degree: int, slots: int, *, has_shards: bool = True) -> int:
    """What a slot needs in the best role that its degree can have. For a whole replica that is an
    even share of all copies of the optimizer's state: the planner only warns of more."""
    copies = shape.optimizer_copies

    def cost(element: ElementBytes) -> tuple[float, float]:
        each: float = element.resident
        if copies and degree == shape.tensor:
            each = min(each, element.guest + element.moved * copies / shape.replicas)
        elif copies and has_shards:
            each = element.guest
        return each, each

    return _slot_bytes(shape, degree, slots, cost)


def _role_bytes(shape: JobShape, degree: int, slots: int, share: float) -> int:
    """What a slot needs with a share of the optimizer's state; 1: that is not sharded."""
    own = None if share == 1 else share
    return _slot_bytes(shape, degree, slots, lambda each: (each.held(own), each.resident))


def _shard_bytes(shape: JobShape, degree: int, share: float) -> int:
    """The master weights and moments of a slot."""
    return _slot_bytes(shape, degree, 0, lambda each: (each.moved * share, each.moved))


def _slot_bytes(
    shape: JobShape, degree: int, slots: int, cost: Callable[[ElementBytes], tuple[float, float]]
) -> int:
    """What the fullest slot of a replica holds at a degree. `cost` gives the bytes for an element
    of its atoms and for a replicated one. Its team has so many active `slots`; 0: no experts."""
    ep_groups = shape.ep_groups
    atoms = -(-ep_groups.atoms // slots) if ep_groups and slots else 0

    def held(sizes: AtomSizes, element: ElementBytes) -> float:
        each, replicated = cost(element)
        own = each * fullest_slot(shape.counts, sizes, degree) + replicated * sizes.replicated
        return ceil(own) + (atoms * sizes.of(ep_groups.axis) * element.expert if ep_groups else 0)

    return ceil(fullest_stage(shape, shape.rules.element, held))


def fullest_stage(
    shape: JobShape, element: ElementBytes, held: Callable[[AtomSizes, ElementBytes], float]
) -> float:
    """The most bytes of any pipeline stage. `held` gives those of some of a stage's tensors."""
    if not shape.frozen or element.frozen is None:
        return max(held(sizes, element) for sizes in set(shape.sizes))
    return max(
        held(sizes, element) - held(frozen, element) + held(frozen, element.frozen)
        for sizes, frozen in set(zip(shape.sizes, shape.frozen, strict=True))
    )
