"""Finding the address at which other nodes reach this host.

The address is never derived from the host name, which often resolves to loopback or to the slow
management network.
"""

from __future__ import annotations

import socket
from ipaddress import ip_address, ip_interface, ip_network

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


def own_address(network: str | None, peer: str) -> str:
    """Return this host's address in `network`, which is an interface name or a subnet.

    Without a network, return the source address of the route to `peer`. Raises ValueError if there
    is no such address.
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
        f"cluster.network: This host has no address in {network}. Choose one of {', '.join(there)}."
    )


def _towards(peer: str) -> str:
    try:
        *kind, _, address = socket.getaddrinfo(peer.strip("[]"), 1, type=socket.SOCK_DGRAM)[0]
        # Connecting a datagram socket sends nothing; it only chooses the route.
        with socket.socket(*kind) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise ValueError(
            f"Cannot determine this host's address, because there is no route to {peer} "
            f"({error.strerror}). Set cluster.network to an interface or a subnet."
        ) from None
