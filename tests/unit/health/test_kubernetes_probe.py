"""The watch of Kubernetes nodes, before an API server that does what real ones seldom do."""

from __future__ import annotations

import json
import queue
import socket
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from kubernetes import client

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.health.node_signals import AllListed, NodeState
from everstep.health.probes import kubernetes

WAIT_SECONDS = 20.0
TAINT = "karpenter.sh/disrupted"


def node(name: str, version: int, *taints: str) -> dict[str, Any]:
    """A node as it is sent."""
    listed = [{"key": key} for key in taints]
    metadata = {"name": name, "resourceVersion": str(version)}
    return {"metadata": metadata, "spec": {"taints": listed}, "status": {}}


def page(version: int, *nodes: dict[str, Any], following: str = "") -> tuple[int, Any]:
    """A part of the list of nodes."""
    metadata = {"resourceVersion": str(version), **({"continue": following} if following else {})}
    return 200, [{"metadata": metadata, "items": list(nodes)}]


def change(kind: str, sent: dict[str, Any]) -> dict[str, Any]:
    """A line of a watch."""
    return {"type": kind, "object": sent}


class ApiServer:
    """Answers one request after the other as it is told, and then no more; `asked` has them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.answers: queue.Queue[tuple[int, Any]] = queue.Queue()
        self.asked: queue.Queue[dict[str, str]] = queue.Queue()
        own, is_over = self, threading.Event()

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                query = {k: v[0] for k, v in parse_qs(urlsplit(self.path).query).items()}
                own.asked.put(query)
                try:
                    status, lines = own.answers.get_nowait()
                except queue.Empty:
                    is_over.wait()
                    return
                self.send_response(status)
                self.end_headers()
                for line in lines:
                    self.wfile.write(json.dumps(line).encode() + b"\n")

            def log_message(self, *about: object) -> None:
                pass

        self._is_over = is_over
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever)
        self._thread.start()
        address = f"http://127.0.0.1:{self._server.server_port}"

        def load_config(client_configuration: client.Configuration) -> None:
            client_configuration.host = address

        monkeypatch.setattr(kubernetes.config, "load_config", load_config)
        monkeypatch.setattr(kubernetes, "FIRST_DELAY_SECONDS", 0.01)

    def close(self) -> None:
        """Answer nobody any more."""
        self._is_over.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ApiServer]:
    """An API server that knows no answer yet."""
    found = ApiServer(monkeypatch)
    yield found
    found.close()


class Watched:
    """A watch that did not start yet, and what it tells and complains about."""

    def __init__(self) -> None:
        self._told: queue.Queue[NodeState | AllListed | str] = queue.Queue()
        tell = self._told.put
        self.watch = kubernetes.KubeNodeWatch(KubernetesConfig(), tell, tell, Random(0))

    def next(self, number: int = 1) -> list[NodeState | AllListed | str]:
        """Wait for so many."""
        return [self._told.get(timeout=WAIT_SECONDS) for _ in range(number)]


@pytest.fixture
def watched(server: ApiServer) -> Iterator[Watched]:
    """A watch of `server`."""
    # The client imports hundreds of modules on first use, which must not count as waiting.
    client.CoreV1Api()
    found = Watched()
    yield found
    found.watch.close()


def test_all_pages_are_read_and_then_what_changes(server: ApiServer, watched: Watched) -> None:
    server.answers.put(page(5, node("a", 1), following="more"))
    server.answers.put(page(5, node("b", 2, TAINT)))
    server.answers.put(
        (200, [change("MODIFIED", node("a", 6, TAINT)), change("DELETED", node("b", 7))])
    )
    watched.watch.start()
    assert watched.next(4) == [
        NodeState("b", f"taint {TAINT}"),
        AllListed(),
        NodeState("a", f"taint {TAINT}"),
        NodeState("b"),
    ]
    asked = [server.asked.get(timeout=WAIT_SECONDS) for _ in range(4)]
    assert [each.get("continue") for each in asked[:2]] == [None, "more"]
    assert [each["resourceVersion"] for each in asked[2:]] == ["5", "7"], "it is resumed"


def test_a_position_that_was_forgotten_is_read_anew(server: ApiServer, watched: Watched) -> None:
    server.answers.put(page(5, node("a", 1, TAINT)))
    gone = {"kind": "Status", "code": 410, "message": "too old resource version"}
    server.answers.put((200, [change("ERROR", gone)]))
    server.answers.put(page(90, node("b", 80, TAINT)))
    watched.watch.start()
    assert watched.next(5) == [
        NodeState("a", f"taint {TAINT}"),
        AllListed(),
        NodeState("b", f"taint {TAINT}"),
        NodeState("a"),
        AllListed(),
    ]


def test_a_missing_right_is_named_once(server: ApiServer, watched: Watched) -> None:
    for _ in range(3):
        server.answers.put((403, [{"kind": "Status", "code": 403}]))
    server.answers.put(page(5, node("a", 1, TAINT)))
    watched.watch.start()
    complaint, state = watched.next(2)
    assert "Grant permission to list and watch nodes" in str(complaint)
    assert state == NodeState("a", f"taint {TAINT}")


def test_a_server_that_fails_behind_the_first_list_is_named_once(
    server: ApiServer, watched: Watched
) -> None:
    server.answers.put(page(5, node("a", 1, TAINT)))
    for _ in range(3):
        server.answers.put((503, [{"kind": "Status", "code": 503}]))
    server.answers.put((410, [{"kind": "Status", "code": 410}]))
    server.answers.put(page(9, node("b", 8, TAINT)))
    watched.watch.start()
    assert watched.next(2) == [NodeState("a", f"taint {TAINT}"), AllListed()]
    complaint, *others = watched.next(4)
    assert "the API server returned an error (503" in str(complaint)
    assert others == [NodeState("b", f"taint {TAINT}"), NodeState("a"), AllListed()]


def test_the_api_server_is_not_asked_through_the_sites_proxy(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        for name in ("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{refusing.getsockname()[1]}")
        for name in ("no_proxy", "NO_PROXY"):
            monkeypatch.delenv(name, raising=False)
        server.answers.put(page(5, {"metadata": {"name": "run1-agent-0"}}))
        (pod,) = kubernetes.list_pods("prod", "app=x")
    assert pod.metadata.name == "run1-agent-0"


def test_a_silent_watch_is_replaced(
    server: ApiServer, watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert kubernetes.WATCH_SECONDS + kubernetes.ANSWER_SECONDS <= 150
    monkeypatch.setattr(kubernetes, "WATCH_SECONDS", 0)
    monkeypatch.setattr(kubernetes, "ANSWER_SECONDS", 1.0)
    server.answers.put(page(5))
    watched.watch.start()
    asked = [server.asked.get(timeout=WAIT_SECONDS) for _ in range(3)]
    assert [each["resourceVersion"] for each in asked[1:]] == ["5", "5"]
