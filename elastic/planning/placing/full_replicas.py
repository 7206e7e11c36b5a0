"""The choice of the replicas that run at full TP, and of their ranks. Pure.

Replicas run in groups of `ScriptRules.replicas_together`. All ranks reload their state, so any
worker may take any rank, and the number of groups follows from the healthy GPUs of each NVLink
domain alone. That packs failures into the fewest groups, whose survivors complete the others.

Ranks stay on their GPUs where they can, because their snapshots are on those nodes. If a domain has
too few GPUs for a block of ranks (`elastic.planning.placing.locality`), the whole block moves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, groupby, product, repeat, starmap
from operator import attrgetter, itemgetter
from typing import TypeVar

from everstep.elastic.planning.placing.domains import Anywhere, Block, Domains, capacity, per_node
from everstep.elastic.planning.placing.locality import Locality
from everstep.elastic.planning.placing.placement import Row
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate

T = TypeVar("T")
Workers = Mapping[DeviceId, Member]
Devices = Mapping[Coordinate, DeviceId]


def fewest_replicas(shape: JobShape) -> int:
    """Return the smallest number of replicas that the job can run with."""
    rules = shape.megatron
    groups = max(1, -(-rules.fewest_replicas // rules.replicas_together))
    return min(shape.replicas, groups * rules.replicas_together)


class Regrouping:
    """The groups of replicas that the available workers can run at the full TP degree.

    `most` is their largest number, and `intact` counts those that have all their workers. The
    groups that ran under the latest plan (`before`) are preferred, starting with those that lost
    the least. With `intact_first`, so are intact groups that were not running.

    `gpus` counts the `workers` of each domain. `survivors` has the workers that each replica's
    ranks would like to keep, by pipeline stage and TP rank.
    """

    def __init__(
        self,
        shape: JobShape,
        before: Mapping[int, Row],
        workers: Workers,
        preferred: Devices,
        intact_first: bool,
    ) -> None:
        self.shape = shape
        self.before = before
        nodes = per_node(workers)
        running = partial(_in_full_groups, shape, before, workers)
        self.locality = locality = Locality(shape, preferred, nodes, running)
        if locality.on_host > 1:
            workers = _in_whole_runs(workers, locality.on_host)
            nodes = per_node(workers)
        self.workers = set(workers.values())
        self.gpus = locality.domains.count(nodes)
        self.survivors = list(_survivors(shape, before, workers, preferred))
        self._together = together = locality.together
        self.group_size = size = together * shape.tensor * shape.stages
        groups = range(shape.replicas // together)
        self.most = min(len(groups), capacity(self.gpus, locality.required) // size)
        missing = [sum(self.survivors[r].count(None) for r in self.replicas(g)) for g in groups]
        self.intact = missing.count(0)

        def order(group: int) -> tuple[bool, int, int, int]:
            ran = sum(len(before.get(replica, ())) for replica in self.replicas(group))
            runs = ran > 0 or (intact_first and not missing[group])
            blocks = self._blocks(group, locality.required) if missing[group] else ()
            return not runs, sum(not all(block) for block in blocks), missing[group], -ran

        self.groups = sorted(groups, key=order)

    def replicas(self, group: int) -> range:
        """Return the replicas of a group."""
        return range(group * self._together, (group + 1) * self._together)

    def place(self, count: int, reserved: Counter[int] | None = None) -> dict[int, Row]:
        """Assign workers to the first `count` groups, and leave each domain its `reserved` GPUs."""
        locality = self.locality
        groups = sorted(self.groups[:count])
        domains = locality.domains
        gpus = self.gpus - reserved if reserved else self.gpus
        size = locality.best_size(gpus, count * self.group_size)
        ordered = locality.ordered(size)
        if size == 1:
            # Nothing binds a rank, but a TP group still looks on its own nodes first.
            domains = Anywhere()
            gpus = Counter({0: gpus.total()})
            size = self.shape.tensor
        blocks = [block for group in groups for block in self._blocks(group, size)]
        chosen = domains.settle(blocks, gpus)
        assert chosen is not None
        if locality.on_host > 1:
            blocks = [_intact_runs(block, locality.on_host) for block in blocks]
        members = list(chain.from_iterable(domains.fill(blocks, chosen, self.workers)))
        if ordered > 1:
            members = list(chain.from_iterable(map(sorted, runs_of(members, ordered))))
        return dict(chain.from_iterable(map(self._rows, groups, runs_of(members, self.group_size))))

    def _blocks(self, group: int, size: int) -> list[Block]:
        """Cut a group's survivors into blocks, in the order of Megatron's ranks in each stage."""
        rows = (runs_of(self.survivors[r], self.shape.tensor) for r in self.replicas(group))
        tensor_groups = chain.from_iterable(zip(*rows, strict=True))
        return runs_of(list(chain.from_iterable(tensor_groups)), size)

    def _rows(self, group: int, members: Sequence[Member]) -> Iterator[tuple[int, Row]]:
        """Divide a group's workers, which are in the order of `_blocks`, among its replicas."""
        tensor_groups = runs_of(members, self.shape.tensor)
        for offset, replica in enumerate(self.replicas(group)):
            own = list(chain.from_iterable(tensor_groups[offset :: self._together]))
            row = self.before.get(replica, ())
            if len(row) != len(own):
                row = tuple(map(RankPlacement, _places(self.shape, replica), own))
            elif own != list(map(itemgetter(1), row)):
                # Plans that share their unchanged assignments are much faster to compare.
                pairs = zip(row, own, strict=True)
                row = tuple(
                    it if it.member == new else it._replace(member=new) for it, new in pairs
                )
            yield replica, row


def runs_of(items: Sequence[T], size: int) -> list[Sequence[T]]:
    """Cut a sequence into pieces of `size` items."""
    return [items[start : start + size] for start in range(0, len(items), size)]


def _places(shape: JobShape, replica: int) -> Iterator[Coordinate]:
    return starmap(Coordinate, product((replica,), range(shape.stages), range(shape.tensor)))


def _survivors(
    shape: JobShape, before: Mapping[int, Row], workers: Workers, preferred: Devices
) -> Iterator[Block]:
    """Yield for each replica the workers that are available on its ranks' previous GPUs.

    A rank that was vacant gets the worker on its preferred GPU, unless another rank uses that GPU.
    """
    # A job may have a hundred thousand ranks, so the loops over all of them run in C.
    device_of = attrgetter("member.device")
    unused = dict(workers)
    kept = {
        r: list(map(unused.pop, map(device_of, row), repeat(None))) for r, row in before.items()
    }
    for replica in range(shape.replicas):
        members = kept.get(replica, [])
        if len(members) < shape.tensor * shape.stages:
            own = dict(zip(map(itemgetter(0), before.get(replica, ())), members, strict=True))
            members = [
                own.get(place, unused.get(home) if (home := preferred.get(place)) else None)
                for place in _places(shape, replica)
            ]
        yield members


def _in_full_groups(
    shape: JobShape, rows: Mapping[int, Row], workers: Workers
) -> Iterator[RankPlacement]:
    """Yield the assignments of `rows` whose workers still exist, except for those of guests."""
    together = shape.megatron.replicas_together
    for replicas in runs_of(range(shape.replicas), together):
        group = list(chain.from_iterable(rows.get(replica, ()) for replica in replicas))
        if len(group) == together * shape.tensor * shape.stages:
            yield from (it for it in group if workers.get(it.member.device) == it.member)


def _in_whole_runs(workers: Workers, size: int) -> Workers:
    """Leave out each node's last workers, so that it has a multiple of `size`."""
    nodes = (list(devices) for _, devices in groupby(sorted(workers), attrgetter("node")))
    return {d: workers[d] for devices in nodes for d in devices[: len(devices) // size * size]}


def _intact_runs(block: Block, size: int) -> Block:
    """Vacate each run of `size` ranks that lacks a worker or spans nodes."""
    runs = (
        run if Domains().home(run)[1] == size else [None] * size for run in runs_of(block, size)
    )
    return list(chain.from_iterable(runs))


def shortage(shape: JobShape, replicas: int, usable: int) -> str:
    """Explain why `usable` GPUs cannot form this number of replicas at full TP."""
    needed = replicas * shape.tensor * shape.stages
    noun = "GPU" if needed == 1 else "GPUs"
    text = f"the job needs {needed} {noun} and has {usable}"
    if usable < needed:
        return text
    rules = shape.megatron
    where = "in one NVLink domain" if rules.fabrics else "on one node"
    if rules.neighbors > 1 and (rules.neighbors >= shape.tensor or shape.rules.tensor_across_nodes):
        who = "the command" if rules.only_restarts else "DeepEP, HybridEP or --tp-comm-overlap"
        where = "on one node" if rules.neighbors_share_host else where
        return f"{text}, but {who} needs each {rules.neighbors} consecutive ranks {where}"
    return f"{text}, but cluster.tensor_across_nodes keeps each tensor-parallel group {where}"
