"""Decides which ranks of a job must share an NVLink domain, and which only should. Pure.

TP groups must, unless `cluster.tensor_across_nodes` is on, and so must the ranks that DeepEP,
HybridEP or Userbuffers take for neighbors. No failure relaxes these rules. They give way only if
the job would not fit even without a failure, as with TP16 on nodes of 8. Neighbors then stay
together in the pieces that torchrun would give them. Racks can also become uneven later, when a
node is replaced in another one, so a job on racks never splits what its previous plan kept
together.

Other ranks stay together as long as that costs no replica: as much of a TP group as fits, and the
ranks of an expert-parallel or context-parallel group that share a domain under torchrun.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from math import gcd, lcm

from everstep.elastic.planning.placing.domains import Domains, capacity, per_node
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.topology import RankPlacement
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate

UNKNOWN = -1
"""The domain of the nodes that have never reported."""


class Hardware:
    """The GPUs that a job has while nothing is broken, as far as the planner can know them.

    These are the GPUs that torchrun would use (`preferred`), and all nodes of the NVLink fabrics.
    """

    def __init__(self, shape: JobShape, preferred: Mapping[Coordinate, DeviceId]) -> None:
        assert shape.megatron is not None
        self._fabrics = fabrics = dict(shape.megatron.fabrics)
        self.used = per_node(preferred.values())
        self.node_size = max(self.used.values(), default=1)
        self._nodes = {**self.used, **dict.fromkeys(fabrics, self.node_size)}
        expected = len(preferred) + (shape.scaling.spares if shape.scaling else 0)
        self._node_count = -(-expected // self.node_size)

    def gpus(self, domains: Domains, alive: Collection[int], block: int) -> Counter[int]:
        """Count the GPUs of each domain, to find out whether blocks of this size fit.

        A node that is not `alive` may never have named its fabric. It counts as a whole block,
        since it may be all that one lacks.
        """
        gpus = domains.count(self._nodes)
        if self._fabrics and block <= max(gpus.values()):
            silent = self._node_count - len(self._fabrics.keys() | set(alive))
            gpus[UNKNOWN] = max(0, silent) * max(block, self.node_size)
        return gpus


class Locality:
    """The sizes of a job's blocks (`elastic.planning.placing.domains`), on the nodes `alive`.

    `survivors` yields the previous plan's ranks of full replicas whose workers still exist.

    Blocks of `required` ranks must share one of the `domains`, and within them, each run of
    `on_host` ranks must share a node.

    Every size divides the ranks that a group of `together` replicas has in one pipeline stage,
    because the libraries number their neighbors within a process group. So blocks stay aligned when
    groups are dropped and the global ranks are renumbered.
    """

    def __init__(
        self,
        shape: JobShape,
        preferred: Mapping[Coordinate, DeviceId],
        alive: Collection[int],
        survivors: Callable[[], Iterable[RankPlacement]] = tuple,
    ) -> None:
        rules = shape.megatron
        hardware = Hardware(shape, preferred)
        assert rules is not None
        # The process groups of a command without hooks are unknown, but it never drops a rank.
        is_one_group = rules.only_restarts and rules.fewest_replicas >= shape.replicas
        self.together = shape.replicas if is_one_group else rules.replicas_together
        run = shape.tensor * gcd(self.together, rules.adjacent_replicas if shape.stages > 1 else 0)
        self._tensor = 1 if shape.rules.tensor_across_nodes else shape.tensor
        on_host = _on_host(shape, run, hardware)
        self._neighbors = lcm(gcd(rules.neighbors or 1, run), on_host)
        self.asked = lcm(self._tensor, self._neighbors)

        domains = Domains(rules.fabrics)
        under_torchrun = gcd(run, *domains.count(hardware.used).values())
        pieces = gcd(self._neighbors, under_torchrun)

        def binds(size: int) -> bool:
            ranks = capacity(hardware.gpus(domains, alive, size), size)
            if ranks >= len(preferred):
                return True
            # A split TP group is slow, but better than no training. Split neighbors do not run.
            fewest = max(rules.fewest_replicas, self.together) * shape.tensor * shape.stages
            if not rules.fabrics or ranks < (size if size == self._neighbors else fewest):
                return False
            spots = {
                ((stage, (replica * shape.tensor + slot) // size), domains.of(member.device.node))
                for (replica, stage, slot), member in survivors()
            }
            return len(spots) == len(dict(spots)) > 0

        sizes = {self.asked, self._neighbors, lcm(self._tensor, pieces), pieces}
        self.required = max(filter(binds, sizes))
        self.binds_tensor = self._tensor > 1 and self.required % self._tensor == 0
        self._wanted = lcm(self.asked, 1 if shape.rules.tensor_across_nodes else under_torchrun)
        self._whole_node = 0 if rules.fabrics else hardware.node_size
        # With nodes as domains, guests can use the GPUs that are too few for a run of `on_host`.
        by_node = not rules.fabrics or (rules.guests is not None and 1 < on_host == self.required)
        self.domains, self.on_host = (Domains(), 1) if by_node else (domains, on_host)

    def ordered(self, size: int) -> int:
        """Return how many consecutive ranks of a block must be in the order of their GPUs.

        Userbuffers takes a TP rank for a GPU's index, and a rail of the network connects the GPUs
        that have the same index.
        """
        return size if size == self._whole_node else gcd(size, self._neighbors)

    def best_size(self, gpus: Mapping[int, int], ranks: int) -> int:
        """Return the best size of block with which domains of these sizes hold `ranks` ranks."""
        sizes = range(self.required, self._wanted + 1, self.required)
        fitting = (n for n in sizes if self._wanted % n == 0 and capacity(gpus, n) >= ranks)
        return max(fitting, key=lambda size: (gcd(size, self._tensor), size))

    def warning(self, gpus: Mapping[int, int], ranks: int) -> str:
        """Say for a plan's reason that its `ranks` cannot keep their domains, or return ""."""
        if capacity(gpus, self.asked) >= ranks:
            return ""
        return (
            f"groups of {self.asked} ranks span NVLink domains, because they do not all fit inside"
        )


def needs_spares(shape: JobShape, preferred: Mapping[Coordinate, DeviceId]) -> bool:
    """Return whether the GPUs that torchrun would use are too few, given their NVLink domains.

    A job with EP64 on racks of 72 must wait for its last racks, although they count as spares.
    """
    nodes = per_node(preferred.values())
    locality = Locality(shape, preferred, nodes)
    gpus = locality.domains.count(nodes)
    size = locality.asked if locality.asked <= max(gpus.values()) else locality.required
    return capacity(gpus, size) < len(preferred)


def _on_host(shape: JobShape, run: int, hardware: Hardware) -> int:
    """Return how many of a `run` of consecutive ranks need one host, and not only one domain."""
    rules = shape.megatron
    assert rules is not None
    ranks = rules.neighbors if rules.neighbors_share_host else 1
    if rules.neighbors and shape.tensor == hardware.node_size:
        # On a host with as many GPUs as TP ranks, Userbuffers selects the GPU by the TP rank.
        ranks = shape.tensor
    return gcd(ranks or 1, run, *hardware.used.values())
