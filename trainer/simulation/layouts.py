"""The layouts that the real planner chooses for a cluster with failed GPUs. Pure.

The planner is asked what the healthy job does if it loses all currently failed GPUs at once. So a
layout depends on which GPUs have failed, and not on the order of the failures. A plan for 2,048
GPUs takes about 10 ms, so larger jobs use `trainer.simulation.estimates` instead.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Mapping, Set
from functools import lru_cache
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape, preferred_devices
from everstep.elastic.planning.megatron.choice import choose_replicas
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron_model import GuestSize
from everstep.elastic.planning.placement import Choice, Placement, layout_of
from everstep.elastic.protocol.plan import NoPlan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.trainer.own_loop.planning.batch_split import split_batch
from everstep.trainer.own_loop.planning.consolidation import consolidate
from everstep.trainer.own_loop.planning.memory import whole_problem
from everstep.trainer.own_loop.planning.place_workers import (
    survivors_in_place,
    workers_on_preferred_devices,
)
from everstep.trainer.own_loop.planning.plan_choice import choose
from everstep.trainer.own_loop.planning.throughput import throughput_model
from everstep.trainer.simulation.scenario import Scenario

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
    """On Megatron's loop, each size of guest with its number. `degrees` includes them."""

    @property
    def full_tp_replicas(self) -> range:
        """An entry for each replica that is no guest, as in a plan of Megatron's loop."""
        of_guests = sum(guest.replicas * count for guest, count in self.guests)
        return range(sum(count for _, count in self.degrees) - of_guests)

    @property
    def placement(self) -> range:
        """An entry for each rank, as in a plan."""
        return range(self.gpus)

    @classmethod
    def of(cls, shape: JobShape, replicas: Mapping[int, int], throughput: float) -> Layout:
        """Build a layout from the number of replicas at each TP degree."""
        if not throughput:
            return cls()
        degrees = sorted(((d, count) for d, count in replicas.items() if count), reverse=True)
        gpus = shape.stages * sum(degree * count for degree, count in degrees)
        return cls(tuple(degrees), min(1.0, throughput), gpus)


def megatron_layout(
    shape: JobShape, whole: int, guests: Iterable[GuestSize], throughput: float
) -> Layout:
    """Build a layout of Megatron's loop from its number of full replicas and its guests."""
    replicas = Counter({shape.tensor: whole})
    gpus = whole * shape.tensor * shape.stages
    counted = sorted(Counter(guests).items(), reverse=True)
    for size, count in counted:
        replicas[size.degree] += count * size.replicas
        gpus += count * size.gpus
    return Layout.of(shape, replicas, throughput)._replace(gpus=gpus, guests=tuple(counted))


def own_loop_layout(shape: JobShape, replicas: Mapping[int, int], throughput: float) -> Layout:
    """Build a layout of everstep's loop, which cannot train if its optimizer shards do not fit.

    That loop's planner only warns of such shards, but the job would die.
    """
    whole = replicas.get(shape.tensor, 0)
    if whole and whole_problem(shape, whole):
        return Layout()
    return Layout.of(shape, replicas, throughput)


class Layouts(NamedTuple):
    """The layout right after a failure, and the final layout after the follow-up plans.

    The follow-up plans use the workers that the first plan left idle, and consolidate the failures
    into fewer replicas.
    """

    first: Layout = Layout()
    final: Layout = Layout()


class Cluster(ABC):
    """A simulated cluster, whose layouts come from the planner that real jobs use.

    The job starts on the first GPUs that are not `left_over` in their racks.
    """

    def __init__(
        self, shape: JobShape, gpus: int, host: int, left_over: Set[int] = frozenset()
    ) -> None:
        self._shape = shape
        self._devices = [DeviceId(*divmod(gpu, host)) for gpu in range(gpus)]
        self._workers = {device: Member(device, 1) for device in self._devices}
        used = [device for gpu, device in enumerate(self._devices) if gpu not in left_over]
        self.preferred = preferred_devices(shape, used)
        at_home = workers_on_preferred_devices(shape, self._workers, self.preferred)
        self._full = Placement(at_home.whole, {}, (), ())
        self._spares = at_home.idle
        self.without = lru_cache(maxsize=4096)(self._without)

    def workers(self, lost: Set[int] = frozenset()) -> dict[DeviceId, Member]:
        """Return a worker for each GPU of the cluster, except for the `lost` ones."""
        workers = self._workers.copy()
        for gpu in lost:
            del workers[self._devices[gpu]]
        return workers

    @abstractmethod
    def _without(self, lost: frozenset[int]) -> Layouts:
        """Return the layouts that the planner chooses without the `lost` GPUs."""


@lru_cache(maxsize=4)
class MegatronCluster(Cluster):
    """A cluster whose job runs Megatron's loop, which needs one plan after a failure."""

    def __init__(
        self, shape: JobShape, gpus: int, host: int, left_over: Set[int] = frozenset()
    ) -> None:
        super().__init__(shape, gpus, host, left_over)
        self._sizes = Counter(device.node for device in self._devices)
        self._known: dict[tuple[tuple[int, int], ...], Layouts] = {}

    def _without(self, lost: frozenset[int]) -> Layouts:
        rules = rules_of(self._shape)
        if rules.fabrics or rules.keeps_every_guest:
            return self._plan(lost)
        # To the planner, any node is as good as another that has as many GPUs.
        nodes = Counter(self._devices[gpu].node for gpu in lost)
        damage = tuple(sorted((self._sizes[node], count) for node, count in nodes.items()))
        if damage not in self._known:
            self._known[damage] = self._plan(lost)
        return self._known[damage]

    def _plan(self, lost: frozenset[int]) -> Layouts:
        found = choose_replicas(self._shape, self._full.rows, self.workers(lost), self.preferred)
        if isinstance(found, NoPlan):
            return Layouts()
        layout = megatron_layout(self._shape, found.whole, found.guest_sizes, found.throughput)
        return Layouts(layout, layout)


@lru_cache(maxsize=4)
class OwnLoopCluster(Cluster):
    """A cluster whose job runs everstep's loop, which makes up to three plans after a failure."""

    def __init__(self, shape: JobShape, gpus: int, host: int) -> None:
        super().__init__(shape, gpus, host)
        self._model = throughput_model(shape, {})
        self._ranks = {
            entry.member.device: entry for row in self._full.rows.values() for entry in row
        }
        self._full_layout = layout_of(shape, None, self._full)

    def _without(self, lost: frozenset[int]) -> Layouts:
        shape = self._shape
        preferred = self.preferred
        workers = self.workers(lost)
        healthy = set(workers.values())
        gone = (self._devices[gpu] for gpu in lost)
        ranks = [self._ranks[device] for device in gone if device in self._ranks]
        spares = healthy.intersection(self._spares)
        first = choose(
            shape, survivors_in_place(shape, self._full.rows, ranks, spares, preferred), {}
        )
        if isinstance(first, NoPlan):
            return Layouts()
        final = first
        idle = healthy - _placed(first)
        available = survivors_in_place(shape, first.placement.rows, (), idle, preferred)
        # Idle workers hold no state, so a second plan may place them where the first could not.
        if len(first.placement.rows) < shape.replicas or shape.rules.tensor_across_nodes:
            second = choose(shape, available, {})
            if isinstance(second, Choice) and idle & _placed(second):
                final = second
                idle = healthy - _placed(second)
                available = survivors_in_place(shape, second.placement.rows, (), idle, preferred)
        if consolidated := consolidate(shape, available, {}):
            final = consolidated.choice
        at_once = self._layout(first)
        return Layouts(at_once, at_once if final is first else self._layout(final))

    def _layout(self, choice: Choice) -> Layout:
        layout = layout_of(self._shape, self._full_layout, choice.placement)
        throughput = self._model.planned(layout, split_batch(self._shape, layout, {}))
        return own_loop_layout(self._shape, Counter(e.degree for e in layout.replicas), throughput)


def megatron_cluster(scenario: Scenario, shape: JobShape) -> Cluster:
    """Return the scenario's cluster as the agents would describe it, with its NVLink domains."""
    gpus = scenario.gpus
    domain = scenario.domain
    host = scenario.host
    if scenario.hosts == 1:
        return MegatronCluster(shape, gpus, host)
    shape = shape.with_megatron(fabrics=scenario.fabrics(gpus))
    used = domain - domain % scenario.linked
    left_over = frozenset(gpu for gpu in range(gpus) if gpu % domain >= used)
    return MegatronCluster(shape, gpus, host, left_over)


def own_loop_cluster(scenario: Scenario, shape: JobShape) -> Cluster:
    """Return the scenario's cluster for everstep's loop, which knows no domain beyond a host."""
    return OwnLoopCluster(shape, scenario.gpus, scenario.host)


def _placed(choice: Choice) -> set[Member]:
    return {member for row in choice.placement.rows.values() for _, member in row}


class PlannedLayouts:
    """A tracker of failed GPUs that gets the job's layouts from the real planner.

    It has the same interface as the classes in `trainer.simulation.estimates`.
    """

    block = 1

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._lost = set[int]()

    def note(self, block: int, before: int, after: int) -> None:
        """Record that a GPU has failed or returned."""
        self._lost ^= {block}

    def layouts(self) -> Layouts:
        """Return the layouts that the planner chooses without the currently failed GPUs."""
        return self._cluster.without(frozenset(self._lost))
