"""The layouts that the real planner chooses for a cluster with failed GPUs. Pure.

The planner is asked what the healthy job does if it loses all currently failed GPUs at once. So a
layout depends on which GPUs have failed, and not on the order of the failures. A plan for 2,048
GPUs takes about 10 ms, so larger jobs use `trainer.tools.simulation.estimates` instead.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Set
from functools import lru_cache
from typing import NamedTuple

from everstep.elastic.planning.choice import choose_replicas
from everstep.elastic.planning.costs.memory import whole_memory_problem
from everstep.elastic.planning.costs.step import plan_step
from everstep.elastic.planning.placing.full_replicas import fewest_replicas
from everstep.elastic.planning.shape.job_shape import JobShape, preferred_devices
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.health.events import DeviceId
from everstep.trainer.tools.simulation.scenario import Scenario

Degrees = tuple[tuple[int, int], ...]
"""Each TP degree with its number of replicas, the highest degree first."""


class Layout(NamedTuple):
    """The replicas that train, their throughput relative to full speed, and the GPUs they use.

    `Layout()` is a job that cannot train.
    """

    degrees: Degrees = ()
    throughput: float = 0.0
    gpus: int = 0
    guests: tuple[tuple[GuestSize, int], ...] = ()
    """Each size of guest with its number. `degrees` includes them."""

    @property
    def full_tp_replicas(self) -> range:
        """An entry for each replica that is no guest, as in a plan."""
        of_guests = sum(guest.replicas * count for guest, count in self.guests)
        return range(sum(count for _, count in self.degrees) - of_guests)

    @property
    def placement(self) -> range:
        """An entry for each rank, as in a plan."""
        return range(self.gpus)

    @classmethod
    def of(
        cls, shape: JobShape, whole: int, guests: Iterable[GuestSize], throughput: float
    ) -> Layout:
        """Build a layout from its number of full replicas and its guests."""
        if not throughput:
            return cls()
        replicas = Counter({shape.tensor: whole})
        gpus = whole * shape.tensor * shape.stages
        counted = sorted(Counter(guests).items(), reverse=True)
        for size, count in counted:
            replicas[size.degree] += count * size.replicas
            gpus += count * size.gpus
        degrees = sorted((+replicas).items(), reverse=True)
        return cls(tuple(degrees), min(1.0, throughput), gpus, tuple(counted))


def without_replicas(shape: JobShape, layout: Layout, groups: int) -> Layout:
    """Return `layout` without so many groups of full replicas, whose GPUs form no new guests."""
    whole = len(layout.full_tp_replicas) - groups * shape.megatron.replicas_together
    guests = [*Counter(dict(layout.guests)).elements()]
    if whole < fewest_replicas(shape) or whole_memory_problem(shape, whole, len(guests)):
        return Layout()
    return Layout.of(shape, whole, guests, plan_step(shape, whole, guests).throughput)


class Cluster:
    """A simulated cluster, whose layouts come from the planner that real jobs use.

    The job starts on the first GPUs that are not `left_over` in their racks.
    """

    def __init__(self, shape: JobShape, gpus: int, host: int, left_over: Set[int]) -> None:
        self._shape = shape
        self._devices = [DeviceId(*divmod(gpu, host)) for gpu in range(gpus)]
        self._workers = {device: Member(device, 1) for device in self._devices}
        self._sizes = Counter(device.node for device in self._devices)
        used = [device for gpu, device in enumerate(self._devices) if gpu not in left_over]
        self._preferred = preferred_devices(shape, used)
        rows = defaultdict[int, list[RankPlacement]](list)
        for place, device in self._preferred.items():
            rows[place.replica].append(RankPlacement(place, self._workers[device]))
        self._healthy_rows = {replica: tuple(row) for replica, row in rows.items()}
        self._by_damage: dict[tuple[tuple[int, int], ...], Layout] = {}
        self.without = lru_cache(maxsize=4096)(self._without)

    def _without(self, lost: frozenset[int]) -> Layout:
        """Return the layout that the planner chooses without the `lost` GPUs."""
        rules = self._shape.megatron
        if rules.fabrics or rules.keeps_every_guest:
            return self._plan(lost)
        # To the planner, any node is as good as another that has as many GPUs.
        nodes = Counter(self._devices[gpu].node for gpu in lost)
        damage = tuple(sorted((self._sizes[node], count) for node, count in nodes.items()))
        if damage not in self._by_damage:
            self._by_damage[damage] = self._plan(lost)
        return self._by_damage[damage]

    def _plan(self, lost: frozenset[int]) -> Layout:
        workers = self._workers.copy()
        for gpu in lost:
            del workers[self._devices[gpu]]
        found = choose_replicas(self._shape, self._healthy_rows, workers, self._preferred)
        if isinstance(found, NoPlan):
            return Layout()
        return Layout.of(self._shape, found.whole, found.guest_sizes, found.throughput)


_shared_cluster = lru_cache(maxsize=4)(Cluster)
"""All seeds share a cluster, so that it plans each layout once."""


def cluster_of(scenario: Scenario, shape: JobShape) -> Cluster:
    """Return the scenario's cluster as the agents would describe it, with its NVLink domains."""
    gpus = scenario.gpus
    domain = scenario.domain
    host = scenario.host
    if scenario.hosts == 1:
        return _shared_cluster(shape, gpus, host, frozenset())
    shape = shape.with_megatron(fabrics=scenario.fabrics(gpus))
    used = domain - domain % scenario.linked
    left_over = frozenset(gpu for gpu in range(gpus) if gpu % domain >= used)
    return _shared_cluster(shape, gpus, host, left_over)


class PlannedLayouts:
    """A tracker of failed GPUs that gets the job's layouts from the real planner.

    It has the same interface as `trainer.tools.simulation.estimates.EstimatedLayouts`.
    """

    block = 1

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lost = set[int]()

    def note(self, block: int, before: int, after: int) -> None:
        """Record that a GPU has failed or returned."""
        self._lost ^= {block}

    def layout(self) -> Layout:
        """Return the layout that the planner chooses without the currently failed GPUs."""
        return self._cluster.without(frozenset(self._lost))
