"""NVLink domains, and the placement of ranks that must share one. Pure.

A *domain* is a node, or several nodes that one NVLink fabric joins, such as an NVL72 rack. A
*block* is a run of consecutive ranks that belong in one domain, such as a TP group. Blocks are
placed in two steps: `Domains.settle` gives each a domain by counting GPUs, and `Domains.fill` then
picks the workers. Both leave a rank on its GPU if they can.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import cast

from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

Block = Sequence[Member | None]
"""The worker that each rank of a block would like to keep, or None if it has none."""


class Domains:
    """A division of nodes into domains, each of which has the number of its first node.

    `fabrics` names the domains that have several nodes, as `ScriptRules.fabrics` does.
    """

    def __init__(self, fabrics: Iterable[tuple[int, str]] = ()) -> None:
        first: dict[str, int] = {}
        self._joined = {node: first.setdefault(name, node) for node, name in sorted(fabrics)}

    def of(self, node: int) -> int:
        """Return the domain of a node."""
        return self._joined.get(node, node)

    def count(self, gpus: Mapping[int, int]) -> Counter[int]:
        """Add up the `gpus` of each node by domain."""
        result = defaultdict[int, int](int)
        for node, count in gpus.items():
            result[self.of(node)] += count
        return Counter(result)

    def home(self, block: Block) -> tuple[int, int]:
        """Return the domain that has most of a block's workers, and how many it has."""
        nodes = [member.device.node for member in block if member]
        if len(domains := set(map(self.of, set(nodes)))) > 1:
            return Counter(map(self.of, nodes)).most_common(1)[0]
        return min(domains, default=0), len(nodes)

    def settle(self, blocks: Sequence[Block], gpus: Mapping[int, int]) -> list[int] | None:
        """Choose a domain for each block, or return None if the domains' `gpus` are too few.

        Larger blocks choose first, so no GPU is wasted if each size divides the next.
        """
        unused = Counter(gpus)
        homes = list(map(self.home, blocks))
        chosen = [domain for domain, _ in homes]
        for size in sorted(set(map(len, blocks)), reverse=True):
            moving = list[int]()
            wanted = Counter[int]()
            for index in sorted(range(len(blocks)), key=lambda index: -homes[index][1]):
                domain, workers = homes[index]
                if len(blocks[index]) < size:
                    wanted[domain] += workers
                elif len(blocks[index]) == size:
                    if workers and unused[domain] >= size:
                        unused[domain] -= size
                    else:
                        moving.append(index)
            # The best opening displaces no smaller block, and strands the fewest GPUs.
            openings = sorted(
                (left < wanted[domain], free % size, domain)
                for domain, free in unused.items()
                for left in range(free - size, -1, -size)
            )
            if len(openings) < len(moving):
                return None
            for index, (*_, domain) in zip(sorted(moving), openings, strict=False):
                chosen[index] = domain
                unused[domain] -= size
        return chosen

    def fill(
        self, blocks: Sequence[Block], domains: Sequence[int], workers: Collection[Member]
    ) -> list[list[Member]]:
        """Complete each block with `workers` of the domain that it was given, on few nodes."""
        placed = [
            [it if it and self.of(it.device.node) == domain else None for it in block]
            for block, domain in zip(blocks, domains, strict=True)
        ]
        free = set(workers).difference(chain.from_iterable(placed))
        idle: defaultdict[int, dict[int, list[Member]]] = defaultdict(dict)
        for member in sorted(free, key=attrgetter("device")):
            idle[self.of(member.device.node)].setdefault(member.device.node, []).append(member)
        lacking = [
            (b, idle[domain]) for b, domain in zip(placed, domains, strict=True) if not all(b)
        ]
        # All blocks look on their own nodes first, so that no other block takes those workers.
        for block, nodes in lacking:
            for node in sorted({member.device.node for member in block if member}):
                _take(block, nodes, node)
        for block, nodes in lacking:
            while not all(block):
                _take(block, nodes, max(nodes.values(), key=len)[0].device.node)
        return cast("list[list[Member]]", placed)


class Anywhere(Domains):
    """The whole cluster as one domain, for blocks that may span nodes."""

    def of(self, node: int) -> int:
        """Return the only domain."""
        return 0


def per_node(devices: Iterable[DeviceId]) -> Counter[int]:
    """Count the GPUs of each node."""
    return Counter(map(attrgetter("node"), devices))


def capacity(gpus: Mapping[int, int], size: int) -> int:
    """Return how many ranks fit into domains with these numbers of GPUs, in blocks of `size`."""
    return sum(count - count % size for count in gpus.values())


def _take(block: list[Member | None], idle: dict[int, list[Member]], node: int) -> None:
    """Give the vacant ranks of a block to the idle workers of a node, while there are any."""
    for rank, member in enumerate(block):
        if member is None and node in idle:
            block[rank] = idle[node].pop(0)
            if not idle[node]:
                del idle[node]
