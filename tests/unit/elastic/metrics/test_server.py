"""The pages of a process: who may read them, and what else they answer."""

from __future__ import annotations

import pickle
import shutil
import socket
import ssl
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest
from certificates import make_certificates
from prometheus_client import Metric

from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.metrics.series import gauge
from everstep.elastic.metrics.server import MetricsServer

HERE = MetricsConfig(address="127.0.0.1")


class Page:
    """A page with one series."""

    problem: str | None = None

    def collect(self) -> Iterable[Metric]:
        return [gauge("step", "A step.", 7)]

    def unready(self) -> str | None:
        return self.problem


@contextmanager
def serving(page: Page, config: MetricsConfig = HERE) -> Iterator[MetricsServer]:
    server = MetricsServer(config, 0, page)
    try:
        yield server
    finally:
        server.close()


def get(server: MetricsServer, path: str, context: ssl.SSLContext | None = None) -> tuple[int, str]:
    scheme = "https" if context is not None else "http"
    try:
        with urlopen(f"{scheme}://127.0.0.1:{server.port}{path}", context=context) as answer:
            return answer.status, answer.read().decode()
    except HTTPError as error:
        return error.code, error.read().decode()


def test_each_path_has_its_answer() -> None:
    page = Page()
    with serving(page) as server:
        status, text = get(server, "/metrics")
        assert status == 200
        assert "everstep_step 7.0" in text and "process_resident_memory_bytes" in text
        assert get(server, "/healthz") == (200, "ok\n")
        assert get(server, "/readyz") == (200, "ok\n")
        page.problem = "the agent of node 3 is not registered"
        assert get(server, "/readyz") == (503, "the agent of node 3 is not registered\n")
        assert get(server, "/") == (404, "Not found. Use /metrics, /healthz or /readyz.\n")


@pytest.mark.parametrize(
    "sent", [pickle.dumps({"a": 1}) + b"\n", b"GET /" + b"x" * 100_000, b"\0" * 100_000]
)
def test_whoever_sends_no_request_gets_nothing_done(sent: bytes) -> None:
    with serving(Page()) as server:
        with socket.create_connection(("127.0.0.1", server.port), 20.0) as connection:
            connection.sendall(sent)
            assert b"everstep" not in connection.recv(4096)
        assert get(server, "/healthz") == (200, "ok\n")


def test_the_end_is_kept_for_who_reads_regularly() -> None:
    with serving(Page()) as server:
        # The reading before the last one came late.
        for ago in (21.0, 1.1, 1.0):
            server._readers.add("127.0.0.1", time.monotonic() - ago)
        waits, wait = threading.Event(), server._readers._changed.wait
        server._readers._changed.wait = lambda seconds: waits.set() or wait(seconds)
        closing = threading.Thread(target=server.close, kwargs={"waits": True})
        closing.start()
        assert waits.wait(30.0)
        assert get(server, "/metrics")[0] == 200, "it is still there"
        closing.join(timeout=30.0)
        assert not closing.is_alive(), "and ends once it was read"


def test_a_signal_ends_the_wait_for_a_reader() -> None:
    with serving(Page()) as server:
        server._readers.add("10.0.0.1", time.monotonic() - 20.0)
        server._readers.add("10.0.0.1", time.monotonic())
        closing = threading.Thread(target=server.close, kwargs={"waits": True})
        closing.start()
        server.stop_waiting()
        closing.join(timeout=30.0)
        assert not closing.is_alive()


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl makes the certificates")
def test_with_tls_only_clients_with_a_certificate_read_it(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    config = MetricsConfig(
        address="127.0.0.1",
        cert=tmp_path / "server.pem",
        key=tmp_path / "server.key",
        client_ca=tmp_path / "ca.pem",
    )
    with serving(Page(), config) as server:
        unknown = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        with pytest.raises((URLError, ConnectionError, ssl.SSLError)):
            get(server, "/metrics", unknown)
        known = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        known.load_cert_chain(tmp_path / "client.pem", tmp_path / "client.key")
        status, text = get(server, "/metrics", known)
        assert status == 200 and "everstep_step 7.0" in text


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl makes the certificates")
def test_a_certificate_that_is_replaced_is_used_once_it_is_whole(tmp_path: Path) -> None:
    make_certificates(tmp_path)
    key = tmp_path / "server.key"
    config = MetricsConfig(address="127.0.0.1", cert=tmp_path / "server.pem", key=key)
    with serving(Page(), config) as server:
        old = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        make_certificates(tmp_path)
        new = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        whole = key.read_bytes()
        key.write_bytes(b"")
        assert get(server, "/healthz", old) == (200, "ok\n")
        key.write_bytes(whole)
        assert get(server, "/healthz", new) == (200, "ok\n")
        with pytest.raises(URLError, match="certificate verify failed"):
            get(server, "/healthz", old)


@pytest.mark.parametrize("setting", ["port", "agent_port"])
def test_a_port_in_use_is_named_with_its_setting(setting: str) -> None:
    with serving(Page()) as first:
        config = HERE.model_copy(update={setting: first.port})
        with pytest.raises(OSError, match=rf"^metrics.{setting}: .* {first.port} .*already in use"):
            MetricsServer(config, first.port, Page())
