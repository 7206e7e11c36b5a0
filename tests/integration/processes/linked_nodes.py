"""Two snapshot servers in network namespaces of their own, with links of given speeds."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TypeVar

from everstep.elastic.faults.network import CLONE_NEWNET
from everstep.elastic.linux.addresses import snapshot_hosts
from everstep.elastic.linux.system_calls import call
from everstep.elastic.protocol.snapshots import RankSetup
from everstep.elastic.snapshots.client import SnapshotWriter
from everstep.elastic.snapshots.server import SnapshotServer

TOKEN = "linked nodes"
ROUTER = 2
"""The namespace between the nodes. It has the queues, since TCP limits those of its own host."""
Result = TypeVar("Result")


class LinkedNodes:
    """Nodes 0 and 1. The n-th link is 10.n.0.0/24, and is not slowed if its `megabits` are 0."""

    def __init__(self, stack: ExitStack, **megabits: int) -> None:
        self.servers: dict[int, str] = {}
        self._stack = stack
        # Threads and processes inherit the namespace of the thread that starts them.
        self.threads = [
            stack.enter_context(ThreadPoolExecutor(1, "", lambda: call("unshare", CLONE_NEWNET)))
            for _ in (0, 1, ROUTER)
        ]
        self.on(ROUTER, lambda: Path("/proc/sys/net/ipv4/ip_forward").write_text("1"))
        for node in 0, 1:
            self.run(node, "ip link set lo up")
        router = self.on(ROUTER, threading.get_native_id)
        for number, (link, rate) in enumerate(megabits.items(), start=1):
            for node in 0, 1:
                port, net = f"{link}-{node}", f"10.{number}.0"
                self.run(node, f"ip link add {link} type veth peer name {port} netns {router}")
                self.run(ROUTER, f"ip address add {net}.9 peer {net}.{node + 1} dev {port}")
                self.run(ROUTER, f"ip link set {port} up")
                self.run(node, f"ip address add {net}.{node + 1}/24 dev {link}")
                self.run(node, f"ip link set {link} up")
                self.run(node, f"ip route add {net}.{2 - node} via {net}.9 congctl cubic")
                if rate:
                    queue = f"tbf rate {rate}mbit burst 64k latency 10s"
                    self.run(ROUTER, f"tc qdisc add dev {port} root {queue}")

    def on(self, node: int, work: Callable[[], Result]) -> Result:
        """Call `work` in a node's namespace."""
        return self.threads[node].submit(work).result()

    def run(self, node: int, command: str) -> None:
        """Run a command in a node's namespace."""
        self.on(node, lambda: subprocess.check_call(command.split()))

    def start(self, network: str | None = None, snapshot_network: str | None = None) -> None:
        """Start the servers with these `cluster` settings. The first link is the main network."""

        def start(node: int) -> None:
            server = self._stack.enter_context(closing(SnapshotServer(node, TOKEN, print)))
            self.servers[node] = server.start(host := f"10.1.0.{node + 1}")
            hosts = snapshot_hosts(host, network, snapshot_network)
            server.add_networks(hosts, is_named=bool(snapshot_network))

        for node, thread in enumerate(self.threads[:ROUTER]):
            thread.submit(start, node).result()

    def snapshot(self, shard: bytes, ranks: int = 1, generation: int = 1) -> None:
        """Let node 0's ranks take a snapshot of step 0. Call this in that node's namespace."""
        plan = RankSetup(servers=self.servers, buddies={0: 1, 1: 0})

        def take(rank: int) -> None:
            with closing(SnapshotWriter(plan, 0, TOKEN, generation, rank, ranks)) as writer:
                writer.memory(0, len(shard))[: len(shard)] = shard
                writer.finalize(0, 0, b"")

        with ThreadPoolExecutor(ranks) as pool:
            list(pool.map(take, range(ranks)))
