"""Real servers on loopback, with the options that a test needs."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from everstep.elastic.store.private_etcd import find_etcd


def free_ports(count: int) -> list[int]:
    """Ports that were free a moment ago."""
    with ExitStack() as stack:
        taken = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in taken]


@contextmanager
def etcd_members(
    folder: Path, count: int, *options: str, host: str = "127.0.0.1"
) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """The processes of one cluster by their endpoints; they may not answer yet."""
    addresses = [f"{host}:{port}" for port in free_ports(2 * count)]
    peers = addresses[count:]
    cluster = ",".join(f"m{number}=http://{peer}" for number, peer in enumerate(peers))
    members = {}
    with ExitStack() as stack:
        for number, endpoint in enumerate(addresses[:count]):
            command = [
                str(find_etcd()),
                f"--name=m{number}",
                f"--data-dir={folder}/m{number}",
                f"--listen-client-urls=http://{endpoint}",
                f"--advertise-client-urls=http://{endpoint}",
                f"--listen-peer-urls=http://{peers[number]}",
                f"--initial-advertise-peer-urls=http://{peers[number]}",
                f"--initial-cluster={cluster}",
                "--log-level=error",
                *options,
            ]
            members[endpoint] = stack.enter_context(subprocess.Popen(command))
            stack.callback(members[endpoint].kill)
        yield members
