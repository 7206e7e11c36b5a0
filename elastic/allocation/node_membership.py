"""The rules that decide, from the nodes' own reports, whether a job starts in an allocation."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence, Set
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from operator import attrgetter
from statistics import median_low
from typing import Any

import msgspec
from msgspec.structs import replace

from everstep.elastic.launch.agreed_settings import describe_differences
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.messages import Relaunch
from everstep.elastic.store.job_address import JobAddress
from everstep.health.node_signals import NodeState

SERVERS = 3
MAX_SKEW_SECONDS = 10.0
REFUSED = 2
"""The exit code of a job that was refused."""
HALTED = 3
"""The exit code of a job that cannot train until somebody acts."""
NODES_LOST = 5
"""The exit code of a job that lost too many nodes."""
SAME_RUN_DIR = (
    "All nodes must see that directory, and have the same --run-dir and --save, so neither may "
    "contain a time that each node works out for itself."
)
SettingsOf = Callable[[str], dict[str, Any] | None]
"""Returns the settings that have a digest, if they are known."""


class NodeInfo(msgspec.Struct, frozen=True):
    """The information that a node publishes about itself during the rendezvous."""

    node: int
    name: str
    version: str
    host: str = ""
    """The address at which other nodes reach this node, which is one of `addresses`."""
    addresses: tuple[str, ...] = ()
    ports: tuple[int, ...] = ()
    """Two free ports on `host`."""
    settings: str = ""
    """A digest of the job's settings, GPU count and data on this node, which all nodes must share.
    """
    ahead: float = 0.0
    """The seconds by which this node's clock is ahead of the file server's clock."""
    problem: str = ""
    """The reason why this node cannot join, if any."""
    saved: int = -1
    """The step of the latest checkpoint, or -1 if there is none."""
    is_unread: bool = False
    """Whether `settings` are not those of a successful read of the script."""
    is_single: bool = False
    """Whether the node is a Slurm job of its own, for which no batch script of the job waits."""


class End(msgspec.Struct, frozen=True):
    """The exit code and final message of a job in a Slurm or torchrun allocation.

    `again` is true if the job would make progress after being requeued.
    """

    exit_code: int
    says: str
    again: bool = False
    meets_again: bool = False
    """Whether the nodes launch the job again, as when it has only lost its etcd or controllers."""
    is_final: bool = False
    """Whether no other allocation can help, as after `everstep stop` or with a misspelled flag."""
    relaunch: Relaunch | None = None
    is_unconnected: bool = False
    """Whether a node has never reached the job's own etcd on the others."""

    @property
    def cause(self) -> str:
        """The message without the outcome that it begins with."""
        return self.says.partition(": ")[2]


class NodeMembership(msgspec.Struct, frozen=True):
    """The result of the startup rendezvous: the nodes that joined the job, in order.

    `caller` is the node that made the list. If `end` is set, it says why the job does not start.
    """

    allocation: str
    caller: int
    node_infos: tuple[NodeInfo, ...] = msgspec.field(name="cards")
    end: End | None = None
    may_be_fewer: bool = False
    """Whether the job may start with fewer GPUs than it needs at its full size."""
    has_met_again: bool = False
    """Whether the survivors of the previous launch have made this decision."""
    address: JobAddress | None = None
    """Where to ask whether the launch still runs."""

    @property
    def nodes(self) -> set[int]:
        """The numbers of the nodes that joined."""
        return {info.node for info in self.node_infos}

    @property
    def servers(self) -> tuple[NodeInfo, ...]:
        """The nodes that run a controller."""
        return self.node_infos[:SERVERS]

    @property
    def members(self) -> tuple[NodeInfo, ...]:
        """The nodes that run the job's own etcd cluster.

        There are three or just one, because a cluster of two would tolerate no failure either.
        """
        return self.servers if len(self.node_infos) >= SERVERS else self.node_infos[:1]


def verdict(
    infos: Sequence[NodeInfo],
    missing: Sequence[NodeState],
    needed: int | None,
    where: str,
    settings_of: SettingsOf = lambda _: None,
) -> End | None:
    """Return why the job cannot start on the nodes that joined, or None if it can.

    `needed` is the number of nodes that the job needs, not counting spares, or None if it may start
    with fewer. `missing` are the allocated nodes that did not join. `where` is a phrase for the
    error message that names the rendezvous directory.
    """
    if problems := list(_problems(infos, settings_of)):
        return End(REFUSED, "refused: " + "\n".join(few(problems)), is_final=True)
    allocated = len(infos) + len(missing)
    if needed is not None and allocated < needed:
        return End(
            REFUSED,
            f"refused: The job needs {needed} nodes, but its allocation has {allocated}. Request "
            "more nodes.",
        )
    # Only a majority may start, because the missing nodes may be meeting in another directory.
    is_enough = len(infos) > len(missing) and len(infos) >= (needed or 0)
    are_lost = all(node.is_unreachable for node in missing)
    if is_enough and (are_lost or needed is None or _has_run(infos)):
        return None
    names = ", ".join(few(node.name for node in missing))
    if are_lost:
        return End(NODES_LOST, f"Nodes were lost before the job started: {names}.", again=True)
    return End(
        REFUSED,
        f"refused: {names} did not register {where}. {SAME_RUN_DIR} If the nodes are only "
        "late, raise health.spawn_timeout_seconds.",
        is_final=True,
    )


def has_majority(present: Set[int], nodes: int, launched: Set[int]) -> bool:
    """Return whether the `present` nodes are most of a job's `nodes`, or of those last `launched`.

    They may then continue the job after the loss of its etcd. The others may be alive and cut off
    from the run directory, but apply the same rule to those that they miss, and stop.
    """
    return 2 * len(present) > nodes or 2 * len(present & launched) > len(launched)


def halt_if_unconnected(end: End, launched: Set[int], infos: Sequence[NodeInfo]) -> End | None:
    """Return the end of a new run whose `launched` nodes are all alive, yet could not connect.

    A run that has trained knows its network to work, and so tries again.
    """
    are_alive = launched <= {info.node for info in infos}
    if not end.is_unconnected or not are_alive or _has_run(infos):
        return None
    return End(HALTED, f"halted: {end.cause}", is_final=True)


def with_read_problems(infos: Sequence[NodeInfo]) -> list[NodeInfo]:
    """Blame the nodes that could not read the script, if they disagree with those that could."""
    read = {info.settings for info in infos if not (info.is_unread or info.problem)}
    problem = "It could not read the script, although other nodes could. See its log."
    return [
        replace(it, problem=problem) if it.is_unread and read and it.settings not in read else it
        for it in infos
    ]


def with_clock_problems(infos: Sequence[NodeInfo]) -> list[NodeInfo]:
    """Mark the nodes as unfit whose clocks would keep a saved run from resuming."""
    aheads = [info.ahead for info in infos]
    if not _has_run(infos) or max(aheads) - min(aheads) <= MAX_SKEW_SECONDS:
        return list(infos)
    usual = median_low(aheads)
    problem = "Its clock differs from the other nodes'. Synchronize it with NTP."
    return [
        replace(info, problem=problem) if abs(info.ahead - usual) > MAX_SKEW_SECONDS / 2 else info
        for info in infos
    ]


def able_to_continue(infos: Sequence[NodeInfo], survivors: Collection[int]) -> list[NodeInfo]:
    """Return the fit nodes that were in the job when it lost its etcd, and new ones like them.

    Their versions may differ, since they may be in the middle of a rolling upgrade.
    """
    fit = [info for info in infos if not info.problem]
    known = {info.settings for info in fit if info.node in survivors}
    return [info for info in fit if info.settings in known]


def without_unfit(infos: Sequence[NodeInfo], nodes: int, needed: int | None) -> Sequence[NodeInfo]:
    """Return the nodes to start on, leaving out those that report a problem if possible.

    Nodes are left out only if the job already has a checkpoint and enough nodes remain.
    """
    fit = [info for info in infos if not info.problem]
    return fit if _has_run(fit) and len(fit) >= max(needed or 0, nodes // 2 + 1) else infos


def lacks_only_nodes(infos: Sequence[NodeInfo], absent: int) -> bool:
    """Return whether a job that has run before is held up only by absent or unfit nodes."""
    fit = [info for info in infos if not info.problem]
    return _has_run(fit) and not any(_problems(fit)) and len(fit) < len(infos) + absent


def _has_run(infos: Sequence[NodeInfo]) -> bool:
    """Return whether the job has saved a checkpoint.

    If so, its settings are valid, and one bad node is no reason to end months of training.
    """
    return any(info.saved >= 0 for info in infos)


def reachable(infos: Sequence[NodeInfo]) -> tuple[NodeInfo, ...]:
    """Give all nodes addresses that the others can reach, in the family that most have chosen.

    A node that derived its address from the route to its own name may have found loopback, or
    another family than the others. That is usually the first node, so the last one breaks a tie.
    """
    hosts = [ip_address(info.host) for info in infos if info.host and not _is_loopback(info)]
    if not hosts:
        return tuple(infos)
    ((version, _),) = Counter(host.version for host in reversed(hosts)).most_common(1)
    agreed = {host for host in hosts if host.version == version}
    holders = Counter(cidr for info in infos for cidr in set(info.addresses))
    return tuple(
        _moved_towards(agreed, info, holders)
        if info.host and ip_address(info.host) not in agreed
        else info
        for info in infos
    )


def _moved_towards(
    peers: Set[IPv4Address | IPv6Address], info: NodeInfo, holders: Counter[str]
) -> NodeInfo:
    """Give a node its address in a subnet of the `peers`, or else the only one that can be it.

    `holders` counts the nodes that have each address.
    """
    version = next(iter(peers)).version
    own = [nic for nic in map(ip_interface, info.addresses) if nic.version == version]
    near = [nic for nic in own if any(peer in nic.network for peer in peers)]
    if near:
        return replace(info, host=str(near[0].ip))
    # Loopback and Docker's bridge have the same address on every node.
    unique = [nic for nic in own if holders[str(nic)] <= 1 and not nic.ip.is_loopback]
    return replace(info, host=str(unique[0].ip)) if len(unique) == 1 else info


def _problems(infos: Sequence[NodeInfo], settings_of: SettingsOf = lambda _: None) -> Iterator[str]:
    if len(versions := _by("version", infos)) > 1:
        listed = "; ".join(f"{version} on {names}" for version, names in versions.items())
        yield (
            f"The nodes have different versions of everstep: {listed}. Install the same version "
            "on all nodes."
        )
    elif problems := _by("problem", (info for info in infos if info.problem)):
        yield from (f"On {names}: {problem}" for problem, names in problems.items())
    elif len(jobs := _by("settings", infos)) > 1:
        summary = (
            f"The settings, GPUs or data differ between {' and '.join(few(jobs.values()))}. Only "
            "the names of logs and experiments may differ, so work out other values once, and "
            "pass them to all nodes."
        )
        yield "\n  ".join([summary, *few(_first_differences(infos, settings_of))])
    elif 0 < len(alone := [info.name for info in infos if _is_loopback(info)]) < len(infos):
        yield f"Only a loopback address was found on {', '.join(few(alone))}. Set cluster.network."
    elif len(families := {":" in info.host: info for info in infos if info.host}) > 1:
        both = " and ".join(f"{info.name} has {info.host}" for info in families.values())
        yield f"The nodes do not agree on IPv4 or IPv6: {both}. Set cluster.network to a subnet."
    behind, ahead = (pick(infos, key=attrgetter("ahead")) for pick in (min, max))
    if (skew := ahead.ahead - behind.ahead) > MAX_SKEW_SECONDS:
        yield (
            f"The clock of {ahead.name} is {skew:.0f} s ahead of the clock of {behind.name}, but "
            f"at most {MAX_SKEW_SECONDS:g} s are allowed. Synchronize both with NTP."
        )


def _first_differences(infos: Sequence[NodeInfo], settings_of: SettingsOf) -> list[str]:
    one = infos[0]
    other = next(info for info in infos if info.settings != one.settings)
    its_settings = settings_of(one.settings)
    others_settings = settings_of(other.settings)
    if its_settings is None or others_settings is None:
        return []
    # Several nodes may have one host's name.
    return describe_differences(
        f"node{one.node}", its_settings, f"node{other.node}", others_settings
    )


def _by(field: str, infos: Iterable[NodeInfo]) -> dict[str, str]:
    names = defaultdict(list)
    for info in infos:
        names[getattr(info, field)].append(info.name)
    return {value: ", ".join(few(nodes)) for value, nodes in names.items()}


def _is_loopback(info: NodeInfo) -> bool:
    return bool(info.host) and ip_address(info.host).is_loopback
