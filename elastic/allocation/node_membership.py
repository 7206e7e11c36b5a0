"""From what the nodes of an allocation say of themselves, whether a job begins there. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address, ip_interface
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from everstep.elastic.planning.explain import few
from everstep.health.node_signals import NodeState

SERVERS = 3
MOST_SKEW_SECONDS = 10.0
REFUSED, NODES_LOST = 2, 5
"""Exit codes."""


class NodeInfo(msgspec.Struct, frozen=True):
    """What a node says of itself.

    Others reach it at `host`, one of its `addresses`, where two `ports` are free. `settings` is a
    digest of its job. `ahead` are the seconds by which its clock is ahead of the file server's.
    `problem` is why it cannot take part. `saved` is the step of the newest checkpoint.
    """

    node: int
    name: str
    version: str
    host: str = ""
    addresses: tuple[str, ...] = ()
    ports: tuple[int, ...] = ()
    settings: str = ""
    ahead: float = 0.0
    problem: str = ""
    saved: int = -1


class End(msgspec.Struct, frozen=True):
    """How the job ended in an allocation. `again`: in another one it would come further."""

    exit_code: int
    says: str
    again: bool = False


class NodeMembership(msgspec.Struct, frozen=True):
    """The nodes that came to `allocation`, in order, as the node `caller` found them. With an `end`
    no job begins."""

    allocation: str
    caller: int
    cards: tuple[NodeInfo, ...]
    end: End | None = None

    @property
    def servers(self) -> tuple[NodeInfo, ...]:
        """Those that run a controller."""
        return self.cards[:SERVERS]

    @property
    def members(self) -> tuple[NodeInfo, ...]:
        """Those that run a private etcd. Two would fail with either one."""
        return self.servers if len(self.cards) >= SERVERS else self.cards[:1]


def verdict(
    cards: Sequence[NodeInfo], missing: Sequence[NodeState], needed: int | None, where: str
) -> End | None:
    """Why no job begins; None: it does. It has `needed` nodes without its spares; None: it may
    begin with fewer. `where` the `missing` nodes did not come."""
    if problems := list(_problems(cards)):
        return End(REFUSED, "refused: " + "\n".join(few(problems)))
    # Only a majority may begin: the others may see another directory, and think the same.
    is_enough = len(cards) > len(missing) and len(cards) >= (needed or 0)
    are_lost = all(each.is_unreachable for each in missing)
    if is_enough and (are_lost or needed is None or _has_run(cards)):
        return None
    names = ", ".join(few(each.name for each in missing))
    if are_lost:
        return End(NODES_LOST, f"{names}: lost before the job began", again=True)
    return End(
        REFUSED,
        f"refused: {names}: no sign {where}; all nodes must see that directory. If they are only "
        "late, raise health.spawn_timeout_seconds",
    )


def without_unfit(cards: Sequence[NodeInfo], nodes: int, needed: int | None) -> Sequence[NodeInfo]:
    """The cards without those that have a problem, if the job has run before and can do without."""
    fit = [card for card in cards if not card.problem]
    return fit if _has_run(fit) and len(fit) >= max(needed or 0, nodes // 2 + 1) else cards


def _has_run(cards: Sequence[NodeInfo]) -> bool:
    """Then its settings are right, and one bad node is no reason to end months of training."""
    return any(card.saved >= 0 for card in cards)


def reachable(cards: Sequence[NodeInfo]) -> tuple[NodeInfo, ...]:
    """The cards with addresses that the others reach: a node that went by the way to itself may
    have found loopback, and gets its address in their subnet."""
    others = [ip_address(each.host) for each in cards if each.host and not _is_loopback(each)]
    found = []
    for card in cards:
        own = map(ip_interface, card.addresses if _is_loopback(card) else ())
        near = (str(each.ip) for each in own if any(other in each.network for other in others))
        found.append(replace(card, host=next(near, card.host)))
    return tuple(found)


def _problems(cards: Sequence[NodeInfo]) -> Iterator[str]:
    if len(versions := _by("version", cards)) > 1:
        listed = "; ".join(f"{version} on {names}" for version, names in versions.items())
        yield f"the nodes have different versions of everstep: {listed}; install one on all"
    elif problems := _by("problem", (each for each in cards if each.problem)):
        yield from (f"on {names}: {problem}" for problem, names in problems.items())
    elif len(jobs := _by("settings", cards)) > 1:
        yield (
            f"settings, devices or data differ between {' and '.join(few(jobs.values()))}; give "
            "all nodes the same files and the same number of devices"
        )
    elif 0 < len(alone := [each.name for each in cards if _is_loopback(each)]) < len(cards):
        yield f"{', '.join(few(alone))}: only loopback was found as address; set cluster.network"
    behind, ahead = (pick(cards, key=attrgetter("ahead")) for pick in (min, max))
    if (skew := ahead.ahead - behind.ahead) > MOST_SKEW_SECONDS:
        yield (
            f"the clock of {ahead.name} is {skew:.0f} s ahead of that of {behind.name}, and "
            f"{MOST_SKEW_SECONDS:g} s are allowed; have both follow NTP"
        )


def _by(field: str, cards: Iterable[NodeInfo]) -> dict[str, str]:
    names = defaultdict(list)
    for card in cards:
        names[getattr(card, field)].append(card.name)
    return {value: ", ".join(few(each)) for value, each in names.items()}


def _is_loopback(card: NodeInfo) -> bool:
    return bool(card.host) and ip_address(card.host).is_loopback
