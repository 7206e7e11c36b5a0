"""Finding the addresses at which other nodes reach this host.

A node has one address, which gloo shares. It is never derived from the host name, which often
resolves to loopback or to the slow management network.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path

import psutil


def interfaces() -> dict[str, str]:
    """Return a map from this host's addresses, like 10.1.0.5/16, to interfaces, with IPv4 first."""
    return {
        f"{entry.address}/{int(ip_address(entry.netmask)).bit_count()}": name
        for family in (socket.AF_INET, socket.AF_INET6)
        for name, addresses in psutil.net_if_addrs().items()
        for entry in addresses
        # An address with a scope ID is meaningless on another host.
        if entry.family == family and entry.netmask and "%" not in entry.address
    }


def interface_of(host: str) -> str | None:
    """Return the name of the network interface that has the address `host`, or None."""
    return next((name for at, name in interfaces().items() if at.startswith(f"{host}/")), None)


def node_address(network: str | None, peer: str, environment: Mapping[str, str]) -> str:
    """Return this node's address in `network`, or else on gloo's interface, or else towards `peer`.

    Whoever names an interface for gloo has found that all ports are open there. Raises ValueError.
    """
    of_gloo = environment.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    if network is None and of_gloo in interfaces().values():
        address = own_address(of_gloo, peer)
        if not is_loopback(address):
            return address
    return own_address(network, peer)


def interface_variables(host: str, network: str | None) -> dict[str, str]:
    """Return the defaults that point gloo and NCCL at a node's address, which is `host`."""
    address = resolved(host)
    interface = interface_of(address)
    if interface is None:
        return {}
    variables = {}
    # Otherwise NCCL chooses as under torchrun, and prefers InfiniBand to the route to etcd.
    if network or is_loopback(address):
        variables["NCCL_SOCKET_IFNAME"] = f"={interface}"
    # gloo would listen at the address of the host's name. It can take only an interface's first.
    if not is_loopback(address) and own_address(interface, host) == address:
        variables["GLOO_SOCKET_IFNAME"] = interface
    return variables


def own_address(network: str | None, peer: str, setting: str = "cluster.network") -> str:
    """Return this host's address in `network`, which is an interface name or a subnet.

    Without a network, return the source address of the route to `peer`. Raises ValueError if there
    is no such address, and blames `setting`.
    """
    if network is None:
        return _towards(peer)
    known = interfaces()
    subnet = ip_network(network, strict=False) if "/" in network else ()
    for cidr, name in known.items():
        if (address := ip_interface(cidr).ip) in subnet or name == network:
            return str(address)
    there = sorted({f"{name} ({ip_interface(cidr).network})" for cidr, name in known.items()})
    raise ValueError(
        f"{setting}: This host has no address in {network}. Choose one of {', '.join(there)}."
    )


def snapshot_hosts(host: str, network: str | None, snapshot_network: str | None) -> tuple[str, ...]:
    """Return the addresses besides `host` that snapshots may use, by falling nominal speed.

    The other arguments are the `cluster` settings. Snapshots are not encrypted, so a public address
    is used only if it is named. Raises ValueError if this host is not in `snapshot_network`.
    """
    if (network and not snapshot_network) or is_loopback(host):
        return ()
    if snapshot_network:
        named = own_address(snapshot_network, host, "cluster.snapshot_network")
        return () if named == host else (named,)
    main = interface_of(resolved(host))
    found: dict[str, str] = {}
    for cidr, name in interfaces().items():
        address = ip_interface(cidr).ip
        is_private = not (address.is_global or address.is_loopback or address.is_link_local)
        if is_private and name != main:
            found.setdefault(name, str(address))
    return tuple(found[name] for name in sorted(found, key=lambda name: -_megabits(name)))


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach `host`, which is an address or a name."""
    with suppress(ValueError):
        return ip_address(resolved(host)).is_loopback
    return False


def resolved(host: str) -> str:
    """Return the address of `host`, or `host` itself if it has none."""
    with suppress(OSError):
        return _addresses_of(host)[0]
    return host


async def connection_error(host: str, port: int, seconds: float) -> OSError | None:
    """Return why no connection to a port can be made within `seconds`, or None if one can."""
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), seconds)
    except OSError as error:
        return error
    writer.close()
    return None


def two_free_ports(host: str) -> tuple[int, int]:
    """Return two ports of `host` that are currently free. They are not reserved."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listen = partial(socket.create_server, (host, 0), family=family)
    with listen() as first, listen() as second:
        return first.getsockname()[1], second.getsockname()[1]


def _addresses_of(host: str) -> list[str]:
    """IPv4 comes first, since a host may know an IPv6 address of its name that others do not."""
    found = socket.getaddrinfo(host.strip("[]"), 0, type=socket.SOCK_STREAM)
    return sorted((str(address[0]) for *_, address in found), key=lambda address: ":" in address)


def _megabits(interface: str) -> int:
    with suppress(OSError, ValueError):
        return int(Path("/sys/class/net", interface, "speed").read_text())
    return 0


def _towards(peer: str) -> str:
    try:
        *preferred, last = _addresses_of(peer)
        for address in preferred:
            with suppress(OSError):
                source = _source_of_route(address)
                # The pods of an IPv6 cluster may have such an IPv4 address, only to get out.
                if not ip_address(source).is_link_local:
                    return source
        return _source_of_route(last)
    except OSError as error:
        raise ValueError(
            f"Cannot determine this host's address, because there is no route to {peer} "
            f"({error.strerror}). Set cluster.network to an interface or a subnet."
        ) from None


def _source_of_route(address: str) -> str:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        # Connecting a datagram socket sends nothing; it only chooses the route.
        probe.connect((address, 1))
        return str(probe.getsockname()[0])
