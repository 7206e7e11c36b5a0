"""Which replicas are whole under Megatron's own loop, and which worker gets which of their ranks.

Pure. Ranks stay on their devices, and free workers take the places that were lost
(`elastic.planning.placement`). If there are too few, fewer groups of
`MegatronRules.replicas_together` replicas stay whole, and the survivors of the others are spares.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import attrgetter, itemgetter

from everstep.elastic.planning.job_shape import JobShape, MegatronRules
from everstep.elastic.planning.memory import MemoryFit
from everstep.elastic.planning.placement import Row, available_workers, place_workers
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate

Workers = Mapping[DeviceId, Member]
Devices = Mapping[Coordinate, DeviceId]


def rules_of(shape: JobShape) -> MegatronRules:
    """The rules of a job that is known to run Megatron's own loop."""
    assert shape.megatron is not None
    return shape.megatron


def fewest_replicas(shape: JobShape) -> int:
    """The smallest number of replicas that the job can run with."""
    rules = rules_of(shape)
    groups = max(1, -(-rules.fewest_replicas // rules.replicas_together))
    return min(shape.replicas, groups * rules.replicas_together)


class Regrouping:
    """The whole groups that `workers` can make. `before` are the rows of the newest plan.

    Groups that run are kept first, and of those the ones that lost the fewest workers. With
    `intact_first`, a group that lacks nobody counts as running. `intact` is the number of these.
    """

    def __init__(
        self,
        shape: JobShape,
        before: Mapping[int, Row],
        workers: Workers,
        homes: Devices,
        intact_first: bool,
    ) -> None:
        self._shape, self._workers, self._homes = shape, workers, homes
        self._together = together = rules_of(shape).replicas_together
        self._rows = dict(_survivors(shape, before, workers, homes))
        placed = map(itemgetter(1), chain.from_iterable(self._rows.values()))
        self._spares = set(workers.values()).difference(placed)
        present, ran = Counter[int](), Counter[int]()
        for replica, row in self._rows.items():
            present[replica // together] += len(row)
            ran[replica // together] += len(before.get(replica, ()))
        size = together * shape.tensor * shape.stages
        self.intact = sum(count == size for count in present.values())

        def order(group: int) -> tuple[bool, int, int]:
            runs = ran[group] > 0 or (intact_first and present[group] == size)
            return not runs, -present[group], -ran[group]

        self._groups = sorted(range(shape.replicas // together), key=order)

    def place_most(self) -> Mapping[int, Row] | None:
        """The rows of as many whole groups as possible; None if these are too few for the job."""
        most = self._most_tensor_groups() // (self._together * self._shape.stages)
        fewest = fewest_replicas(self._shape) // self._together
        counts = range(min(most, len(self._groups)), fewest - 1, -1)
        return next(filter(None, map(self.place, counts)), None)

    def place(self, count: int) -> Mapping[int, Row] | None:
        """The rows of so many whole groups; None if the rules leave a place without a worker."""
        shape, together, homes = self._shape, self._together, self._homes
        kept = {g * together + each for g in self._groups[:count] for each in range(together)}
        size = shape.tensor * shape.stages
        # Nearly all replicas of a large job are complete, and their workers need not be looked at.
        rows = {
            replica: self._rows[replica] for replica in kept if len(self._rows[replica]) == size
        }
        others = [
            each for replica, row in self._rows.items() if replica not in rows for each in row
        ]
        loose = self._spares.union(member for _, member in others)
        staying = {place: member for place, member in others if place.replica in kept}
        if not shape.rules.tensor_across_nodes:
            # A group that has to leave its node must not be drawn back to its home there.
            staying, homes = _without_stranded_groups(shape, staying, loose), {}
        for replica in kept - rows.keys():
            rows[replica] = tuple(each for each in self._rows[replica] if each[0] in staying)
        free = sorted(loose.difference(staying.values()))
        available = available_workers(shape, rows, {}, free, homes)
        degrees = {replica: shape.tensor * (replica in kept) for replica in available.incomplete}
        unlimited = MemoryFit((), 0)
        placement = place_workers(shape, unlimited, available, degrees)
        return placement.rows if placement else None

    def left_by(self, whole: Mapping[int, Row]) -> tuple[set[Member], list[Assignment]]:
        """The workers without a place in `whole`, and those of them that had one elsewhere."""
        changed = [replica for replica, row in self._rows.items() if whole.get(replica) != row]
        free = self._spares.union(m for replica in changed for _, m in self._rows[replica])
        free.difference_update(m for replica in changed for _, m in whole.get(replica, ()))
        others = (each for r in changed if r not in whole for each in self._rows[r])
        return free, [each for each in others if each.member in free]

    def _most_tensor_groups(self) -> int:
        """An upper bound. A close one spares a large job many placements that fail."""
        shape = self._shape
        if not shape.rules.tensor_across_nodes:
            spots = {(p[:2], m.device.node) for row in self._rows.values() for p, m in row}
            # A tensor-parallel group that began on several nodes may stay on them.
            if len(spots) == len(dict(spots)):
                nodes = Counter(device.node for device in self._workers)
                return sum(count // shape.tensor for count in nodes.values())
        return len(self._workers) // shape.tensor


def _survivors(
    shape: JobShape, before: Mapping[int, Row], workers: Workers, homes: Devices
) -> Iterator[tuple[int, Row]]:
    """For each replica, the worker on the device that each place had, or else on its home."""
    ready = set(workers.values())
    # A job may have a hundred thousand places, so the loops over all of them are left to C.
    taken = set(map(attrgetter("member.device"), chain.from_iterable(before.values())))
    for replica in range(shape.replicas):
        row = before.get(replica, ())
        is_complete = len(row) == shape.tensor * shape.stages
        if not (is_complete and ready.issuperset(map(itemgetter(1), row))):
            devices = {place: member.device for place, member in row}
            vacant = () if is_complete else list(_vacant_homes(shape, replica, devices, homes))
            devices |= {place: device for place, device in vacant if device not in taken}
            row = tuple(
                sorted(Assignment(p, workers[d]) for p, d in devices.items() if d in workers)
            )
        yield replica, row


def _vacant_homes(
    shape: JobShape, replica: int, devices: Devices, homes: Devices
) -> Iterator[tuple[Coordinate, DeviceId]]:
    """The homes of the places of a replica that had no device, unless their tensor-parallel group
    has moved to another node and must stay on one."""
    for stage in range(shape.stages):
        places = [Coordinate(replica, stage, slot) for slot in range(shape.tensor)]
        own = {place: homes[place] for place in places if place in homes}
        nodes = {devices[place].node for place in places if place in devices}
        if shape.rules.tensor_across_nodes or nodes <= {home.node for home in own.values()}:
            yield from ((place, home) for place, home in own.items() if place not in devices)


def _without_stranded_groups(
    shape: JobShape, staying: Mapping[Coordinate, Member], workers: Iterable[Member]
) -> dict[Coordinate, Member]:
    """Free the tensor-parallel groups that their own node cannot complete: they move as a whole."""
    free = Counter(member.device.node for member in workers)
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


def shortage(shape: JobShape, replicas: int, usable: int) -> str:
    """Why so many `usable` GPUs do not make so many whole `replicas`."""
    needed = replicas * shape.tensor * shape.stages
    text = f"the job needs {needed} GPU{'s' * (needed != 1)} and has {usable}"
    if usable < needed:
        return text
    return f"{text}, but cluster.tensor_across_nodes keeps each tensor-parallel group on one node"
