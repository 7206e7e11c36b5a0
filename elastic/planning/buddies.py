"""The choice of the node that keeps the second copy of each node's snapshots. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import zip_longest


def buddy_ring(racks: Mapping[int, str], fabrics: Iterable[tuple[int, str]] = ()) -> dict[int, int]:
    """Choose for each node the buddy node that keeps a backup of its snapshots.

    `racks` has each node's rack, which is empty if unknown, and `fabrics` names the NVLink domains
    that have several nodes.

    Every node is the buddy of exactly one other node. The two are in different domains and racks,
    unless one of these has more than half of the nodes.
    """
    domains = {node: name for node, name in fabrics if node in racks}
    # A domain's nodes stay next to each other in the list, even if it has several racks.
    rack_of = {name: racks[node] for node, name in domains.items()}
    outer = {**racks, **{node: rack_of[name] for node, name in domains.items()}}
    ring = sorted(racks)
    for names in racks, domains, outer:
        largest_first = Counter(names[node] for node in ring if node in names).most_common()
        position = {name: index for index, (name, _) in enumerate(largest_first)}
        ring.sort(key=lambda node: position[names[node]] if node in names else len(position))
    if len({(racks[node], domains.get(node)) for node in ring}) > 1:
        half = (len(ring) + 1) // 2
        pairs = zip_longest(ring[:half], ring[half:])
        ring = [node for pair in pairs for node in pair if node is not None]
    return dict(zip(ring, ring[1:] + ring[:1], strict=True)) if len(ring) > 1 else {}
