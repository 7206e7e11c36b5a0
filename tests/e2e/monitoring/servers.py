"""Prometheus, Alertmanager and a receiver of alerts, for one test."""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import urlopen

import yaml

from tests.e2e.monitoring.conftest import program

RULES = Path(__file__).parents[3] / "deploy" / "prometheus" / "rules.yml"
HERE = "127.0.0.1"
READY_SECONDS = 60.0


def free_ports(number: int) -> list[int]:
    """Ports that nobody has."""
    with contextlib.ExitStack() as held:
        sockets = [held.enter_context(socket.create_server((HERE, 0))) for _ in range(number)]
        return [each.getsockname()[1] for each in sockets]


@dataclass(slots=True)
class Received:
    """The alerts that arrived, each with its name, job and status, in order."""

    alerts: list[tuple[str, str, str]] = field(default_factory=list)
    changed: threading.Condition = field(default_factory=threading.Condition)

    def wait_for(self, alert: tuple[str, str, str], seconds: float) -> None:
        """Wait until this alert has arrived."""
        with self.changed:
            arrived = self.changed.wait_for(lambda: alert in self.alerts, seconds)
        assert arrived, f"{alert} is not among {self.alerts}"


@contextlib.contextmanager
def receiver(port: int) -> Iterator[Received]:
    """A webhook of Alertmanager."""
    received = Received()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            with received.changed:
                for each in body["alerts"]:
                    labels = each["labels"]
                    received.alerts.append((labels["alertname"], labels["job"], each["status"]))
                received.changed.notify_all()
            self.send_response(200)
            self.end_headers()

        def log_message(self, format: str, *args: Any) -> None:
            """Say nothing."""

    server = ThreadingHTTPServer((HERE, port), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield received
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


@contextlib.contextmanager
def running(command: Sequence[str | Path], log: Path, ready: str) -> Iterator[None]:
    """Run a server until the end of the block; it answers at the URL `ready`."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, cwd=log.parent)
    try:
        answers = _answers(ready)
        deadline = time.monotonic() + READY_SECONDS
        while not answers():
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
        yield
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait()


def _answers(url: str) -> Callable[[], bool]:
    def ask() -> bool:
        try:
            with urlopen(url, timeout=5.0) as answer:
                return bool(answer.status == 200)
        except (URLError, ConnectionError, TimeoutError):
            # A port that is not open yet refuses at once.
            time.sleep(0.05)
            return False

    return ask


@dataclass(frozen=True, slots=True)
class Prometheus:
    """A Prometheus that runs on `port`."""

    port: int
    targets_file: Path

    def scrape(self, targets: Sequence[str]) -> None:
        """Replace the targets, each of which is HOST:PORT."""
        draft = self.targets_file.with_suffix(".draft")
        draft.write_text(json.dumps([{"targets": list(targets)}]))
        draft.replace(self.targets_file)

    def query(self, expression: str, at: float) -> list[dict[str, Any]]:
        """The series of an expression, as they were at a time."""
        arguments = urlencode({"query": expression, "time": at})
        with urlopen(f"http://{HERE}:{self.port}/api/v1/query?{arguments}") as answer:
            found: list[dict[str, Any]] = json.load(answer)["data"]["result"]
            return found

    def number(self, expression: str, at: float) -> float:
        """The value of an expression that has one series."""
        (series,) = self.query(expression, at)
        return float(series["value"][1])


@contextlib.contextmanager
def scraping(
    folder: Path,
    targets: Sequence[str],
    rules: Path = RULES,
    alertmanager: int | None = None,
    run_dir: Path | None = None,
) -> Iterator[Prometheus]:
    """Prometheus reads the `targets` of one job every second, or those that `run_dir` lists."""
    prometheus = Prometheus(free_ports(1)[0], folder / "targets.json")
    prometheus.scrape(targets)
    listed = run_dir / "prometheus/*.json" if run_dir else prometheus.targets_file
    files = {"files": [str(listed)], "refresh_interval": "1s"}
    managers = [f"{HERE}:{alertmanager}"] if alertmanager else []
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(rules)],
        "alerting": {"alertmanagers": [{"static_configs": [{"targets": managers}]}]},
        "scrape_configs": [{"job_name": "observed", "file_sd_configs": [files]}],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = [
        program("prometheus"),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'series'}",
        f"--web.listen-address={HERE}:{prometheus.port}",
        "--enable-feature=exemplar-storage",
    ]
    with running(command, folder / "prometheus.log", f"http://{HERE}:{prometheus.port}/-/ready"):
        yield prometheus


@contextlib.contextmanager
def monitoring(
    folder: Path, targets: Sequence[int], rules: Path
) -> Iterator[tuple[Prometheus, Received]]:
    """Prometheus reads `targets` every second, and Alertmanager tells a receiver of its alerts."""
    alerts, webhook = free_ports(2)
    url = f"http://{HERE}:{webhook}/"
    route = {"receiver": "test", "group_by": ["job"], "group_wait": "0s", "group_interval": "1s"}
    receivers = [{"name": "test", "webhook_configs": [{"url": url, "send_resolved": True}]}]
    (folder / "alertmanager.yml").write_text(
        yaml.safe_dump({"route": route, "receivers": receivers})
    )
    with (
        receiver(webhook) as received,
        running(
            [
                program("prometheus-alertmanager"),
                f"--config.file={folder / 'alertmanager.yml'}",
                f"--storage.path={folder / 'alerts'}",
                f"--web.listen-address={HERE}:{alerts}",
                "--cluster.listen-address=",
            ],
            folder / "alertmanager.log",
            f"http://{HERE}:{alerts}/-/ready",
        ),
        scraping(folder, [f"{HERE}:{port}" for port in targets], rules, alerts) as prometheus,
    ):
        yield prometheus, received
