"""The fixed addresses of the members of the Helm chart's etcd.

A restarted pod has a new address, and DNS may take longer than a lease to tell a client of it. So
each member has a Service with a cluster IP, and a client that has looked these up needs no DNS to
reconnect.

The chart names them in a variable, as `ENDPOINT=HOST,HOST,HOST`, and `store.endpoints` keeps the
one name of all members. Certificates thus need no further names.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence

VARIABLE = "EVERSTEP_ETCD_MEMBERS"


def member_services(endpoints: Sequence[str]) -> tuple[str, ...]:
    """Return the Service of each member as host:port, or nothing if this is another etcd."""
    endpoint, _, hosts = os.environ.get(VARIABLE, "").partition("=")
    if list(endpoints) != [endpoint]:
        return ()
    port = endpoint.rpartition(":")[2]
    return tuple(f"{host}:{port}" for host in hosts.split(","))


def look_up(names: Sequence[str]) -> tuple[str, ...]:
    """Return an IP address and port for each host:port, or nothing if one is unknown. Blocks."""
    addresses = []
    for name in names:
        host, _, port = name.rpartition(":")
        try:
            family, *_, (address, *_) = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        except OSError:
            return ()
        addresses.append(
            f"[{address}]:{port}" if family == socket.AF_INET6 else f"{address}:{port}"
        )
    return tuple(addresses)
