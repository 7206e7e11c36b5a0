"""Placement and batch split for Megatron's own loop, where a replica runs whole or not at all.

Pure. Ranks stay on their devices, and free workers take the places that were lost
(`elastic.planning.placement`). If there are too few, the job drops whole groups of
`MegatronRules.replicas_together` replicas, whose surviving workers become spares.

Megatron's replicas all run the same number of microbatches. Where the global batch does not divide
evenly, the replicas with fewer are padded, so the largest share decides the time of a step.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence

from everstep.elastic.planning.job_shape import JobShape, MegatronRules, home_devices
from everstep.elastic.planning.memory import MemoryFit
from everstep.elastic.planning.placement import Placement, Row, available_workers, place_workers
from everstep.elastic.planning.plan_choice import Choice
from everstep.elastic.protocol.plan import Action, Alternative, NoPlan
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate

Workers = Mapping[DeviceId, Member]
Devices = Mapping[Coordinate, DeviceId]


def rules_of(shape: JobShape) -> MegatronRules:
    """The rules of a job that is known to run Megatron's own loop."""
    assert shape.megatron is not None
    return shape.megatron


def microbatches(shape: JobShape, replicas: int) -> int:
    """How many microbatches each of so many replicas runs in a step, padding included."""
    data_parallel = replicas // rules_of(shape).context
    return -(-shape.global_batch_size // (shape.micro_batch_size * data_parallel))


def throughput(shape: JobShape, replicas: int) -> float:
    """The speed of so many replicas, relative to that of all."""
    bubble = (shape.stages - 1) / shape.chunks
    return (microbatches(shape, shape.replicas) + bubble) / (microbatches(shape, replicas) + bubble)


def split_microbatches(shape: JobShape, replicas: int) -> tuple[int, ...]:
    """The samples of each replica without padding. The samples of a context-parallel group are
    divided among its replicas, so that all shares add up to the global batch."""
    context = rules_of(shape).context
    counts = _even_parts(shape.global_batch_size // shape.micro_batch_size, replicas // context)
    return tuple(
        share for count in counts for share in _even_parts(count * shape.micro_batch_size, context)
    )


def _even_parts(total: int, parts: int) -> list[int]:
    share, larger = divmod(total, parts)
    return [share + (part < larger) for part in range(parts)]


def fewest_replicas(shape: JobShape) -> int:
    """The smallest number of replicas that the job can run with."""
    rules = rules_of(shape)
    groups = max(1, -(-rules.fewest_replicas // rules.replicas_together))
    return min(shape.replicas, groups * rules.replicas_together)


def choose_whole_replicas(
    shape: JobShape, before: Mapping[int, Row], workers: Workers, homes: Devices
) -> Choice | NoPlan:
    """The placement of as many replicas as `workers` can fill. `before` are the rows of the newest
    plan, if there is one."""
    together = rules_of(shape).replicas_together
    placed = _placed(before, workers, homes)
    # Replicas that run are kept first, and of those the ones that lost the fewest workers.
    present = Counter(place.replica // together for place in placed)
    groups = sorted(
        range(shape.replicas // together),
        key=lambda group: (group * together not in before, -present[group], group),
    )
    most = min(shape.replicas, len(workers) // (shape.tensor * shape.stages)) // together
    for count in range(most, fewest_replicas(shape) // together - 1, -1):
        kept = {group * together + each for group in groups[:count] for each in range(together)}
        if (placement := _place(shape, kept, placed, workers, homes)) is not None:
            if len(kept) == shape.replicas:
                return Choice(placement, (), "")
            why_not = _shortage(shape, shape.replicas, len(workers))
            return Choice(placement, (Alternative(Action.SWAP_SPARE, 1.0, why_not),), "")
    why = rules_of(shape).why_not_fewer
    shortage = _shortage(shape, fewest_replicas(shape), len(workers))
    return NoPlan(shortage + (f"; it cannot run with fewer replicas: {why}" if why else ""))


def replicas_after_loss(
    shape: JobShape, devices: Sequence[DeviceId], lost: Collection[DeviceId]
) -> int | NoPlan:
    """How many replicas run after a job at full strength has lost these devices."""
    homes, workers = home_devices(shape, devices), {each: Member(each, 1) for each in devices}
    first = choose_whole_replicas(shape, {}, workers, homes)
    if isinstance(first, NoPlan):
        return first
    left = {device: workers[device] for device in workers.keys() - lost}
    after = choose_whole_replicas(shape, first.placement.rows, left, homes)
    return after if isinstance(after, NoPlan) else len(after.placement.rows)


def _placed(
    before: Mapping[int, Row], workers: Workers, homes: Devices
) -> dict[Coordinate, Member]:
    """The worker on the device that each place had, or on its home if its replica did not run."""
    devices = {place: member.device for row in before.values() for place, member in row}
    taken = set(devices.values())
    devices |= {
        place: device
        for place, device in homes.items()
        if place.replica not in before and device not in taken
    }
    return {place: workers[device] for place, device in devices.items() if device in workers}


def _place(
    shape: JobShape,
    kept: Collection[int],
    placed: Mapping[Coordinate, Member],
    workers: Workers,
    homes: Devices,
) -> Placement | None:
    """Fill the `kept` replicas; None if the rules leave a place without a worker."""
    staying = {place: member for place, member in placed.items() if place.replica in kept}
    if not shape.rules.tensor_across_nodes:
        # A group that has to leave its node must not be drawn back to its home there.
        staying, homes = _without_stranded_groups(shape, staying, workers), {}
    rows: defaultdict[int, list[Assignment]] = defaultdict(list)
    for place, member in sorted(staying.items()):
        rows[place.replica].append(Assignment(place, member))
    free = set(workers.values()).difference(staying.values())
    as_rows = {replica: tuple(row) for replica, row in rows.items()}
    available = available_workers(shape, as_rows, {}, sorted(free), homes)
    degrees = {replica: shape.tensor * (replica in kept) for replica in available.incomplete}
    unlimited = MemoryFit((), 0)
    return place_workers(shape, unlimited, available, degrees)


def _without_stranded_groups(
    shape: JobShape, staying: Mapping[Coordinate, Member], workers: Workers
) -> dict[Coordinate, Member]:
    """Free the tensor-parallel groups that their own node cannot complete: they move as a whole."""
    free = Counter(device.node for device in workers)
    groups: defaultdict[tuple[int, int], dict[Coordinate, Member]] = defaultdict(dict)
    for place, member in staying.items():
        groups[place.replica, place.stage][place] = member
        free[member.device.node] -= 1
    result: dict[Coordinate, Member] = {}
    for group in sorted(groups.values(), key=len):
        node, missing = min(group.values()).device.node, shape.tensor - len(group)
        if missing <= free[node]:
            free[node] -= missing
            result |= group
        else:
            free[node] += len(group)
    return result


def _shortage(shape: JobShape, replicas: int, usable: int) -> str:
    needed = replicas * shape.tensor * shape.stages
    text = f"the job needs {needed} GPU{'s' * (needed != 1)} and has {usable}"
    if usable < needed:
        return text
    return f"{text}, but cluster.tensor_across_nodes keeps each tensor-parallel group on one node"
