"""The address at which others reach this host. It is never taken from the host's name, which often
resolves to loopback, or to the slow network by which the host is managed."""

from __future__ import annotations

import socket
from ipaddress import ip_address, ip_interface, ip_network

import psutil


def interfaces() -> dict[str, str]:
    """The addresses of this host, as 10.1.0.5/16, each with its interface; IPv4 first."""
    return {
        f"{each.address}/{int(ip_address(each.netmask)).bit_count()}": name
        for family in (socket.AF_INET, socket.AF_INET6)
        for name, addresses in psutil.net_if_addrs().items()
        for each in addresses
        # One with a scope means nothing on another host.
        if each.family == family and each.netmask and "%" not in each.address
    }


def interface_of(host: str) -> str | None:
    """The interface that has this address."""
    return next((name for at, name in interfaces().items() if at.startswith(f"{host}/")), None)


def own_address(network: str | None, peer: str) -> str:
    """That in `network`, an interface or a subnet; without one, that on the way to the host `peer`.

    Raises ValueError if there is none.
    """
    if network is None:
        return _towards(peer)
    known = interfaces()
    subnet = ip_network(network, strict=False) if "/" in network else ()
    for each, name in known.items():
        if (address := ip_interface(each).ip) in subnet or name == network:
            return str(address)
    there = sorted({f"{name} ({ip_interface(each).network})" for each, name in known.items()})
    raise ValueError(
        f"cluster.network: this host has no address in {network}; choose among {', '.join(there)}"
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
            f"there is no way to {peer} ({error.strerror}), by which this host would know its own "
            "address; set cluster.network to an interface or a subnet"
        ) from None
