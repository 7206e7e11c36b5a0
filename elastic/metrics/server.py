"""The HTTP server of a process, which serves /metrics, /healthz and /readyz.

Each request is answered in its own thread from copies of the values, so a scrape never blocks the
event loop. When a job ends, `close` waits for regular scrapers to read once more, because
Prometheus would otherwise miss the final values.
"""

from __future__ import annotations

import logging
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from itertools import pairwise
from pathlib import Path
from socketserver import TCPServer, ThreadingMixIn
from typing import Any, Protocol, runtime_checkable
from urllib.parse import parse_qs
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server
from wsgiref.types import StartResponse, WSGIEnvironment

from prometheus_client import CollectorRegistry, Metric, ProcessCollector, make_wsgi_app
from prometheus_client.registry import Collector

from everstep.elastic.config.metrics import MetricsConfig
from everstep.elastic.linux.threads import start_thread

MAX_WAIT_SECONDS = 60.0
"""The longest wait for a final scrape. Prometheus usually scrapes every 15 to 60 s."""

_log = logging.getLogger(__name__)


class Page(Protocol):
    """The metrics and the readiness that a process serves."""

    def collect(self) -> Iterable[Metric]:
        """Return all metrics of the process."""

    def unready(self) -> str | None:
        """Return why the process is not ready, or None if it is."""


@runtime_checkable
class Replaceable(Protocol):
    """The page of a process that can be useless although it is alive."""

    def unhealthy(self) -> str | None:
        """Return why the process should be replaced, or None if it should not."""


class MetricsServer:
    """The HTTP server for a process's metrics. Raises OSError if it cannot listen on `port`."""

    def __init__(self, config: MetricsConfig, port: int, page: Page, run: str = "") -> None:
        registry = CollectorRegistry(auto_describe=False)
        registry.register(_Series(page))
        ProcessCollector(registry=registry)
        self._metrics = make_wsgi_app(registry)
        self._page = page
        self._run = run
        self._readers = _Readers()
        server = _Server6 if ":" in config.address else _Server
        try:
            self._server = make_server(config.address, port, self._answer, server, _Handler)
        except OSError as error:
            setting = "metrics.agent_port" if port == config.agent_port else "metrics.port"
            raise OSError(
                f"{setting}: Nothing can listen on port {port} of metrics.address {config.address} "
                f"({error.strerror}). Give each controller and agent on a host a port of its own."
            ) from error
        if config.cert is not None:
            context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=config.client_ca)
            assert config.key is not None
            if config.client_ca is not None:
                context.verify_mode = ssl.CERT_REQUIRED
            # The request's own thread does the handshake, so one that hangs blocks no other.
            self._server.socket = context.wrap_socket(
                self._server.socket, server_side=True, do_handshake_on_connect=False
            )
            self._server.before_request = _Certificate(context, config.cert, config.key).refresh
        self.port = self._server.server_port
        start_thread("metrics", self._server.serve_forever)

    def close(self, *, waits: bool = False) -> None:
        """Stop serving. With `waits`, first wait until every regular scraper has read again."""
        if waits:
            self._readers.wait_for_all()
        self._server.shutdown()
        self._server.server_close()

    def stop_waiting(self) -> None:
        """Make `close` stop waiting for scrapers."""
        self._readers.forget()

    def _answer(self, environ: WSGIEnvironment, start: StartResponse) -> Iterable[bytes]:
        wanted = parse_qs(environ["QUERY_STRING"]).get("run")
        match environ["PATH_INFO"]:
            case "/metrics" if self._run and wanted and wanted != [self._run]:
                status = "410 Gone"
                text = "Another run has this port now."
            case "/metrics":
                began = time.monotonic()
                yield from self._metrics(environ, start)
                # The response has been sent, but its values are from the start of the request.
                self._readers.add(environ["REMOTE_ADDR"], began)
                return
            case "/healthz":
                page = self._page
                status, text = _verdict(page.unhealthy() if isinstance(page, Replaceable) else None)
            case "/readyz":
                status, text = _verdict(self._page.unready())
            case _:
                status = "404 Not Found"
                text = "Not found. Use /metrics, /healthz or /readyz."
        start(status, [("Content-Type", "text/plain; charset=utf-8")])
        yield f"{text}\n".encode()


def _verdict(problem: str | None) -> tuple[str, str]:
    """Return the status and the text with which to answer a probe."""
    return ("200 OK", "ok") if problem is None else ("503 Service Unavailable", problem)


class _Readers:
    """The times of the last few Prometheus scrapes by each client, for predicting its next scrape.

    The prediction uses the longest recent interval, because a late scrape shortens the next one.
    """

    def __init__(self) -> None:
        self._times: dict[str, list[float]] = {}
        self._changed = threading.Condition()

    def add(self, address: str, now: float) -> None:
        """Record a scrape."""
        with self._changed:
            self._times[address] = [*self._times.get(address, [])[-4:], now]
            self._changed.notify_all()

    def forget(self) -> None:
        """Forget all scrapers, so that nobody is waited for."""
        with self._changed:
            self._times.clear()
            self._changed.notify_all()

    def wait_for_all(self) -> None:
        """Wait until each regular Prometheus scraper has read the metrics once more.

        A client is regular if it has scraped at least twice. One that is long overdue is ignored.
        """
        began = time.monotonic()
        with self._changed:
            while due := [
                times[-1] + 2 * (later - earlier)
                for times in self._times.values()
                for earlier, later in pairwise(times)
                if times[-1] < began and later - earlier <= MAX_WAIT_SECONDS
            ]:
                left = min(max(due), began + MAX_WAIT_SECONDS) - time.monotonic()
                if left <= 0 or not self._changed.wait(left):
                    return


class _Certificate:
    """The server's TLS certificate and key, which may be rotated while a job runs."""

    def __init__(self, context: ssl.SSLContext, certificate: Path, key: Path) -> None:
        self._context = context
        self._files = certificate, key
        self._contents = [path.read_bytes() for path in self._files]
        context.load_cert_chain(*self._files)

    def refresh(self) -> None:
        """Reload the TLS certificate and key if their files changed and form a valid pair."""
        try:
            contents = [path.read_bytes() for path in self._files]
            if contents != self._contents:
                # Test the pair first, because a mismatched one would break the real context.
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(*self._files)
                self._context.load_cert_chain(*self._files)
                self._contents = contents
        except OSError as error:
            _log.warning(
                "The metrics server keeps its old certificate, because the new one "
                "cannot be loaded: %s",
                error,
            )


class _Series(Collector):
    def __init__(self, page: Page) -> None:
        self._page = page

    def collect(self) -> Iterable[Metric]:
        return self._page.collect()


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    before_request: Callable[[], None] | None = None

    def get_request(self) -> tuple[Any, Any]:
        """Accept the next connection."""
        if self.before_request is not None:
            self.before_request()
        return super().get_request()

    def server_bind(self) -> None:
        """Bind the socket without the DNS lookup that the base class makes."""
        TCPServer.server_bind(self)
        host, self.server_port = self.server_address[:2]
        self.server_name = str(host)
        self.setup_environ()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log a failed request at debug level: clients may disconnect or lack a certificate."""
        _log.debug("A request from %s failed.", client_address, exc_info=True)


class _Server6(_Server):
    address_family = socket.AF_INET6


class _Handler(WSGIRequestHandler):
    timeout = 10.0

    def log_message(self, format: str, *args: Any) -> None:
        """Do not log requests."""
