"""The choice of the replicas that run at full TP on Megatron's loop, and of their ranks. Pure.

Ranks stay on their GPUs, and free workers take over the lost ranks (`elastic.planning.placement`).
Replicas run in groups of `MegatronRules.replicas_together`. If there are too few workers, fewer
groups stay at full TP, and the survivors of the other groups become spares.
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
    """Return the `MegatronRules` of a job that is known to run Megatron's loop."""
    assert shape.megatron is not None
    return shape.megatron


def fewest_replicas(shape: JobShape) -> int:
    """Return the smallest number of replicas that the job can run with."""
    rules = rules_of(shape)
    groups = max(1, -(-rules.fewest_replicas // rules.replicas_together))
    return min(shape.replicas, groups * rules.replicas_together)


class Regrouping:
    """A search for the replicas that can run at the full TP degree with the available workers.

    Replicas are chosen in groups that must run together, such as an expert-parallel group. The
    search prefers the groups that ran under the latest plan (`before`), starting with those that
    lost the fewest workers. With `intact_first`, it equally prefers groups that were not running
    but have all their workers. The attribute `intact` counts the groups that have all their
    workers.
    """

    def __init__(
        self,
        shape: JobShape,
        before: Mapping[int, Row],
        workers: Workers,
        preferred: Devices,
        intact_first: bool,
    ) -> None:
        self._shape, self._workers, self._preferred = shape, workers, preferred
        self._together = together = rules_of(shape).replicas_together
        self._rows = dict(_survivors(shape, before, workers, preferred))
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
        """Assign workers to as many groups of replicas at full TP as possible.

        Returns None if that is fewer groups than the job needs.
        """
        most = self._most_tensor_groups() // (self._together * self._shape.stages)
        fewest = fewest_replicas(self._shape) // self._together
        counts = range(min(most, len(self._groups)), fewest - 1, -1)
        return next(filter(None, map(self.place, counts)), None)

    def place(self, count: int) -> Mapping[int, Row] | None:
        """Assign workers to `count` groups of replicas at full TP.

        Returns None if the placement rules leave a rank without a worker.
        """
        shape, together, preferred = self._shape, self._together, self._preferred
        kept = {g * together + offset for g in self._groups[:count] for offset in range(together)}
        size = shape.tensor * shape.stages
        # Nearly all replicas of a large job are complete, so their workers need no inspection.
        rows = {
            replica: self._rows[replica] for replica in kept if len(self._rows[replica]) == size
        }
        others = [
            assignment
            for replica, row in self._rows.items()
            if replica not in rows
            for assignment in row
        ]
        loose = self._spares.union(member for _, member in others)
        staying = {place: member for place, member in others if place.replica in kept}
        if not shape.rules.tensor_across_nodes:
            # A TP group that must leave its node must not return to its preferred GPUs there.
            staying, preferred = _without_stranded_groups(shape, staying, loose), {}
        for replica in kept - rows.keys():
            rows[replica] = tuple(
                assignment for assignment in self._rows[replica] if assignment[0] in staying
            )
        free = sorted(loose.difference(staying.values()))
        available = available_workers(shape, rows, {}, free, preferred)
        degrees = {replica: shape.tensor * (replica in kept) for replica in available.incomplete}
        unlimited = MemoryFit((), 0)
        placement = place_workers(shape, unlimited, available, degrees)
        return placement.rows if placement else None

    def left_by(self, whole: Mapping[int, Row]) -> tuple[set[Member], list[Assignment]]:
        """Return the workers that the full-TP replicas (`whole`) do not use.

        The second result has the unused workers that remain from the other replicas, each with its
        position (replica, pipeline stage, TP rank).
        """
        changed = [replica for replica, row in self._rows.items() if whole.get(replica) != row]
        free = self._spares.union(m for replica in changed for _, m in self._rows[replica])
        free.difference_update(m for replica in changed for _, m in whole.get(replica, ()))
        others = (assignment for r in changed if r not in whole for assignment in self._rows[r])
        return free, [assignment for assignment in others if assignment.member in free]

    def _most_tensor_groups(self) -> int:
        """Return an upper bound on the number of full TP groups that the workers can form.

        A tight bound saves a large job many failed placement attempts.
        """
        shape = self._shape
        if not shape.rules.tensor_across_nodes:
            spots = {(p[:2], m.device.node) for row in self._rows.values() for p, m in row}
            # A tensor-parallel group that began on several nodes may stay on them.
            if len(spots) == len(dict(spots)):
                nodes = Counter(device.node for device in self._workers)
                return sum(count // shape.tensor for count in nodes.values())
        return len(self._workers) // shape.tensor


def _survivors(
    shape: JobShape, before: Mapping[int, Row], workers: Workers, preferred: Devices
) -> Iterator[tuple[int, Row]]:
    """Yield each replica's index with the workers that are still available on its previous GPUs.

    A rank that was vacant gets the worker on its default GPU, unless another rank uses that GPU.
    """
    ready = set(workers.values())
    # A job may have a hundred thousand ranks, so the loops over all of them run in C.
    taken = set(map(attrgetter("member.device"), chain.from_iterable(before.values())))
    for replica in range(shape.replicas):
        row = before.get(replica, ())
        is_complete = len(row) == shape.tensor * shape.stages
        if not (is_complete and ready.issuperset(map(itemgetter(1), row))):
            devices = {place: member.device for place, member in row}
            vacant = (
                ()
                if is_complete
                else list(_vacant_preferred_devices(shape, replica, devices, preferred))
            )
            devices |= {place: device for place, device in vacant if device not in taken}
            row = tuple(
                sorted(Assignment(p, workers[d]) for p, d in devices.items() if d in workers)
            )
        yield replica, row


def _vacant_preferred_devices(
    shape: JobShape, replica: int, devices: Devices, preferred: Devices
) -> Iterator[tuple[Coordinate, DeviceId]]:
    """Yield each vacant rank of a replica, with the GPU that the rank has when nothing has failed.

    `devices` has the GPUs of the ranks that are filled. If TP groups must not span nodes, a group
    that has moved to another node is skipped.
    """
    for stage in range(shape.stages):
        places = [Coordinate(replica, stage, slot) for slot in range(shape.tensor)]
        own = {place: preferred[place] for place in places if place in preferred}
        nodes = {devices[place].node for place in places if place in devices}
        if shape.rules.tensor_across_nodes or nodes <= {home.node for home in own.values()}:
            yield from ((place, home) for place, home in own.items() if place not in devices)


def _without_stranded_groups(
    shape: JobShape, staying: Mapping[Coordinate, Member], workers: Iterable[Member]
) -> dict[Coordinate, Member]:
    """Unassign the workers of TP groups whose node has too few free GPUs to complete them.

    Such a group can then move to another node as a whole.
    """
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
    """Explain why `usable` GPUs cannot form this number of replicas at full TP."""
    needed = replicas * shape.tensor * shape.stages
    text = f"the job needs {needed} GPU{'s' * (needed != 1)} and has {usable}"
    if usable < needed:
        return text
    return f"{text}, but cluster.tensor_across_nodes keeps each tensor-parallel group on one node"
