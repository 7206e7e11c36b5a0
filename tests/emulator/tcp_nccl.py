"""Lets the emulated NCCL cross hosts, over TCP on the interface that NCCL would choose.

Its own sockets end at a network namespace. With EMULATED_NCCL_ADDRESSES, each rank listens on TCP
instead, and leaves its address in that shared folder, which stands in for NCCL's bootstrap.
"""

import os
import socket
from pathlib import Path
from types import SimpleNamespace

from everstep.trainer.tools.emulator.imports import after_import

ADDRESSES = "EMULATED_NCCL_ADDRESSES"
DEFAULT_CHOICES = "ib", "^docker,lo", "docker", "lo"
"""The order in which NCCL looks for an interface, in the notation of NCCL_SOCKET_IFNAME."""


def variables(folder):
    """What to add to the environment of ranks that all see this new `folder`."""
    folder.mkdir()
    folder.chmod(0o777)
    # Without P2P, the emulated NCCL reports a lost peer, as it does over a network.
    return {ADDRESSES: str(folder), "NCCL_P2P_DISABLE": "1"}


def install():
    after_import("everstep.trainer.tools.emulator.nccl.links", _use_tcp)


def install_with(variables):
    """A patch for a forked launcher, which has imported the emulator without these `variables`."""
    os.environ.update(variables)
    install()


def _use_tcp(links):
    links.socket = SimpleNamespace(**vars(socket) | {"socket": _Link})
    links._write_some = _lost_on_error(links._write_some)
    links._read_into = _lost_on_error(links._read_into)


class _Link(socket.socket):
    """A TCP socket that takes the names of abstract ones."""

    def __init__(self, _family):
        self._host = _own_address()
        super().__init__(socket.AF_INET6 if ":" in self._host else socket.AF_INET)
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def bind(self, name):
        super().bind((self._host, 0))
        _address_file(name).write_text(f"{self._host} {self.getsockname()[1]}")

    def connect(self, name):
        host, port = _address_file(name).read_text().split()
        _lost_on_error(super().connect)((host, int(port)))


def _address_file(name):
    return Path(os.environ[ADDRESSES], name.lstrip("\0"))


def _own_address():
    import psutil

    addresses = {}
    for family in socket.AF_INET, socket.AF_INET6:
        for name, entries in psutil.net_if_addrs().items():
            for entry in entries:
                if entry.family == family and "%" not in entry.address:
                    addresses.setdefault(name, entry.address)
    named = os.environ.get("NCCL_SOCKET_IFNAME")
    for choice in [named] if named else DEFAULT_CHOICES:
        starts = tuple(choice.lstrip("^=").split(","))
        for name in sorted(addresses):
            if name.startswith(starts) != choice.startswith("^"):
                return addresses[name]
    raise ConnectionError("Bootstrap : no socket interface found")


def _lost_on_error(call):
    """TCP has more errors than a Unix socket, such as a missing route. All mean a lost peer."""

    def guarded(*args):
        try:
            return call(*args)
        except BlockingIOError:
            raise
        except OSError as error:
            raise ConnectionError(*error.args) from None

    return guarded
