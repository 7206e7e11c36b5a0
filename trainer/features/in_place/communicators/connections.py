"""Ends waits in gloo and in stores, which have no abort, by shutting down their connections."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from everstep.ntp.common.sockets import OpenSocket, connections, open_sockets


class Connections:
    """The connections of one run of the script. Ending them needs no help from the other side."""

    def __init__(self) -> None:
        self._servers: set[tuple[object, ...]] = set()
        self._of_gloo: set[OpenSocket] = set()

    def add_server(self, address: str) -> None:
        """Include all connections to this host:port, whoever opens them."""
        host, _, port = address.rpartition(":")
        with suppress(OSError):
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            self._servers |= {where[:2] for *_, where in found}

    @contextmanager
    def of_gloo(self) -> Iterator[None]:
        """Include the connections that gloo opens in the block."""
        before = open_sockets()
        yield
        for opened in open_sockets() - before:
            for connection in connections([opened]):
                # Other threads open sockets too, but Python and NCCL give theirs no such timeout.
                with connection:
                    if any(connection.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16)):
                        self._of_gloo.add(opened)

    def shut_down(self) -> None:
        """Make all present waits fail. Their owners still close the sockets."""
        for opened in open_sockets():
            for connection in connections([opened]):
                with connection, suppress(OSError):
                    if connection.family in (socket.AF_INET, socket.AF_INET6):
                        host, port, *_ = connection.getpeername()
                        peer = host.removeprefix("::ffff:"), port
                        if opened in self._of_gloo or peer in self._servers:
                            connection.shutdown(socket.SHUT_RDWR)
