"""Measure the cost of a large Kubernetes cluster: rendering the chart, and watching the nodes.

    python -m benchmarks.kubernetes [--nodes 10000]

`helm template` renders the chart. A mock API server lists the nodes page by page, and each
node object is as large as a real one. The list is read by everstep's node watch and, as the
baseline, by the Kubernetes client's own classes. Each reader runs in its own process, whose peak
memory is reported.
"""

from __future__ import annotations

import argparse
import json
import resource
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import parse_qs, urlsplit

import yaml
from kubernetes import client, config
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.health.node_signals import AllListed, NodeState
from everstep.health.probes.kubernetes import PAGE_OBJECTS, KubeNodeWatch

CHART = Path(__file__).parents[1] / "helm" / "everstep"
HELM = Path(sys.prefix, "packages/kubernetes/bin/helm")
"""`make kube-install` puts it there."""
IMAGES, IMAGE_BYTES = 50, 180
"""A node lists the images that it has, which makes up most of its size."""
TAINT = {"key": "karpenter.sh/disrupted", "effect": "NoSchedule"}
LAST = "last"
"""Name of the last node, which is tainted for removal."""
Cost = tuple[float, float]
"""Seconds and bytes."""


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the cost of a large Kubernetes cluster.")
    parser.add_argument(
        "--nodes", type=int, default=10_000, help="Number of nodes (default: 10,000)."
    )
    nodes = parser.parse_args().nodes
    if nodes < 1:
        parser.error("--nodes must be at least 1.")
    table = Table(title=f"{nodes:,} Kubernetes nodes")
    for column in ("", "seconds", "target", "MB", "target"):
        table.add_column(column, justify="right" if column else "left")
    seconds, size = render(nodes)
    table.add_row("helm template", f"{seconds:.2f}", "1", f"{size / 1e6:.2f}", "1")
    with api_server(nodes) as address:
        for name, read in (
            ("listing with everstep's watch", watch),
            ("listing with the client's classes", classes),
        ):
            seconds, size = measure_in_subprocess(read, address)
            goals = ("", "200") if read is watch else ("", "")
            table.add_row(name, f"{seconds:.2f}", goals[0], f"{size / 1e6:.0f}", goals[1])
    Console().print(table)


def render(nodes: int) -> Cost:
    """Return the seconds that rendering the chart takes, and the bytes of its manifests."""
    values = yaml.safe_load((CHART / "examples" / "values-h100.yaml").read_text())
    cluster, parallel = values["job"]["cluster"], values["job"]["parallel"]
    cluster["nodes"] = nodes
    devices = nodes * cluster["devices_per_node"]
    parallel["replicas"], cluster["spare_devices"] = divmod(
        devices, parallel["tensor"] * parallel["pipeline"]
    )
    begun = time.perf_counter()
    rendered = subprocess.check_output(
        [HELM, "template", "run1", CHART, "--values=-"], input=yaml.safe_dump(values).encode()
    )
    seconds = time.perf_counter() - begun
    return seconds, len(rendered)


@contextmanager
def api_server(nodes: int) -> Iterator[str]:
    """Yield the address of an API server that lists `nodes` nodes and reports no changes."""
    images = [{"names": [f"{number:03}".ljust(IMAGE_BYTES, "x")]} for number in range(IMAGES)]

    def node(number: int) -> dict[str, object]:
        is_last = number == nodes - 1
        metadata = {"name": LAST if is_last else f"gpu-{number}", "resourceVersion": str(number)}
        spec = {"taints": [TAINT] if is_last else []}
        return {"metadata": metadata, "spec": spec, "status": {"images": images}}

    is_over = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            query = parse_qs(urlsplit(self.path).query)
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            if "watch" in query:
                is_over.wait()
                return
            first = int(query.get("continue", ["0"])[0])
            following = min(first + int(query["limit"][0]), nodes)
            metadata = {"resourceVersion": "1"}
            if following < nodes:
                metadata["continue"] = str(following)
            page = {"metadata": metadata, "items": [node(n) for n in range(first, following)]}
            self.wfile.write(json.dumps(page).encode())

        def log_message(self, *about: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        is_over.set()
        server.shutdown()
        server.server_close()
        thread.join()


def measure_in_subprocess(read: Callable[[str], None], address: str) -> Cost:
    """Run `read` in a subprocess, and return its seconds and its memory beyond the imports."""
    receiving, sending = get_context("spawn").Pipe(duplex=False)
    process = get_context("spawn").Process(target=_measure, args=(read, address, sending))
    process.start()
    seconds, size = receiving.recv()
    process.join()
    return seconds, size


def _measure(read: Callable[[str], None], address: str, sending: Connection) -> None:
    before, begun = _peak_bytes(), time.perf_counter()
    read(address)
    sending.send((time.perf_counter() - begun, _peak_bytes() - before))


def _peak_bytes() -> int:
    return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def watch(address: str) -> None:
    """Read all nodes as the leading controller does, up to the last one."""
    last = threading.Event()

    def hear(news: NodeState | AllListed) -> None:
        if isinstance(news, AllListed):
            last.set()

    def load_config(**_: Any) -> None:
        client.Configuration.set_default(_at(address))

    config.load_config = load_config
    watch = KubeNodeWatch(KubernetesConfig(), hear, print, Random(0))
    watch.start()
    last.wait()
    watch.close()


def classes(address: str) -> None:
    """Read all nodes with the client's classes."""
    nodes, following = client.CoreV1Api(client.ApiClient(_at(address))), None
    while following != "":
        page: Any = nodes.list_node(limit=PAGE_OBJECTS, _continue=following)
        following = page.metadata._continue or ""


def _at(address: str) -> client.Configuration:
    found = client.Configuration()
    found.host = address
    return found


if __name__ == "__main__":
    run_main(main)
