"""A private network for a single-machine run, in which nodes can be partitioned.

The launcher moves into a new Linux network namespace, whose bridge is the switch between the nodes.
The processes that it starts there (etcd and the controllers) connect to the switch directly. Each
node's agent starts in its own namespace, which a veth pair connects to the switch. A node is cut
off by taking its switch port down. As with a pulled cable, nothing answers and no connection is
closed.

The namespaces have no names. Only the launcher's open descriptors and the processes inside keep
them alive, so the kernel removes them and their interfaces however the run ends.

The launcher needs the right to administer networks, which root has. It also needs `ip` from
iproute2, and `nsenter` and `unshare` from util-linux.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Collection
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Final

from everstep.elastic.linux.system_calls import call

CLONE_NEWNET: Final = 0x40000000
THIS_NAMESPACE: Final = Path("/proc/thread-self/ns/net")
SWITCH: Final = IPv4Interface("10.0.0.1/16")
"""The launcher's address in the virtual network for partition faults. Any address would do, because
the network has no other hosts."""
FIRST_NODE: Final = IPv4Interface("10.0.1.1/16")
PROGRAMS: Final = {"ip": "iproute2", "nsenter": "util-linux", "unshare": "util-linux"}
PROBE: Final = "ip link add switch type bridge && ip link add port type veth peer name wire"


class NetworkRefused(ValueError):
    """Network namespaces cannot be created. The message says what is missing and what to do."""


class Loopback:
    """The default network, in which every node uses this machine's loopback address."""

    host = "127.0.0.1"

    def address(self, node: int) -> str:
        """Return the address at which other nodes reach `node`."""
        return self.host

    def inside(self, node: int) -> tuple[str, ...]:
        """Return the prefix that makes a command run on `node`."""
        return ()

    def close(self) -> None:
        """Do nothing, because the loopback network holds no resources."""


class PrivateNetwork:
    """A virtual switch with a network namespace for each node.

    The calling thread, and everything that it starts later, joins the switch's namespace. Call
    `check_network` first, and create the network before any other thread that needs it.
    """

    host = str(SWITCH.ip)

    def __init__(self, nodes: Collection[int]) -> None:
        self._outside = os.open(THIS_NAMESPACE, os.O_RDONLY)
        self._switch = _new_namespace()
        self._nodes: dict[int, int] = {}
        _ip("link add switch type bridge", f"address add {SWITCH} dev switch")
        _ip("link set switch up", "link set lo up")
        for node in nodes:
            self._nodes[node] = _new_namespace()
            _enter(self._switch)
            self._wire(node)

    def address(self, node: int) -> str:
        """Return the address at which other nodes reach `node`."""
        return str(_interface(node).ip)

    def inside(self, node: int) -> tuple[str, ...]:
        """Return the prefix that makes a command run on `node`."""
        return ("nsenter", f"--net={self._path(node)}")

    def cut(self, node: int) -> None:
        """Disconnect `node` from all others until `join` is called."""
        _ip(f"link set node{node} down")

    def join(self, node: int) -> None:
        """Reconnect `node` to the virtual network after a simulated partition."""
        _ip(f"link set node{node} up")

    def close(self) -> None:
        """Leave the network, which disappears when its last process ends."""
        _enter(self._outside)
        for descriptor in (self._outside, self._switch, *self._nodes.values()):
            os.close(descriptor)

    def _wire(self, node: int) -> None:
        _ip(
            f"link add node{node} master switch type veth peer name wire netns {self._path(node)}",
            f"link set node{node} up",
        )
        _ip(
            f"address add {_interface(node)} dev wire",
            "link set wire up",
            "link set lo up",
            inside=self.inside(node),
        )

    def _path(self, node: int) -> str:
        return f"/proc/{os.getpid()}/fd/{self._nodes[node]}"


Network = Loopback | PrivateNetwork


def check_network() -> None:
    """Raise NetworkRefused if this process lacks the right or a program to create networks."""
    for program, package in PROGRAMS.items():
        if shutil.which(program) is None:
            raise NetworkRefused(
                f"A partition needs network namespaces, but the program {program} is missing. "
                f"Install {package}."
            )
    tried = subprocess.run(
        ["unshare", "--net", "sh", "-c", PROBE], capture_output=True, text=True, check=False
    )
    if tried.returncode:
        raise NetworkRefused(
            "A partition needs network namespaces with a bridge and virtual interfaces, but this "
            f"process may not create them ({tried.stderr.strip()}). Run as root, or use "
            "`unshare --map-root-user everstep ...`."
        )


def _interface(node: int) -> IPv4Interface:
    return IPv4Interface((FIRST_NODE.ip + node, FIRST_NODE.network.prefixlen))


def _new_namespace() -> int:
    """Move this thread into a new network namespace, and return its file descriptor."""
    call("unshare", CLONE_NEWNET)
    return os.open(THIS_NAMESPACE, os.O_RDONLY)


def _enter(namespace: int) -> None:
    call("setns", namespace, CLONE_NEWNET)


def _ip(*commands: str, inside: tuple[str, ...] = ()) -> None:
    """Run commands of the ip program, in this thread's namespace or `inside` another."""
    subprocess.run([*inside, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
