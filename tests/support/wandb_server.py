"""An imitation of the W&B service on loopback, for the real client."""

from __future__ import annotations

import gzip
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

PROJECT = {"id": "project", "name": "tests", "entity": {"id": "entity", "name": "lab"}}


@dataclass
class Run:
    group: str | None = None
    config: str = ""
    rows: list[dict[str, Any]] = field(default_factory=list)
    summary: dict[str, Any] = field(default_factory=dict)


class Server(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.runs: dict[str, Run] = {}
        self.refusals: dict[str, tuple[int, str]] = {}
        """The status and the message with which the service refuses an ID."""
        self.outage = 0
        """The status of every answer, unless this is 0."""
        self.rewinds = 0
        self.changed = threading.Condition()

    def variables(self, folder: Path) -> dict[str, str]:
        """Return what makes a client talk only to this server, and write only to `folder`."""
        values = {"BASE_URL": f"http://127.0.0.1:{self.server_port}", "API_KEY": "1" * 40}
        values |= {"ERROR_REPORTING": "false", "CONSOLE": "off"}
        values |= {f"X_DISABLE_{it}": "true" for it in ("STATS", "META", "MACHINE_INFO", "VIEWER")}
        values |= {f"{it}DIR": str(folder) for it in ("", "CONFIG_", "CACHE_", "DATA_")}
        return {f"WANDB_{name}": value for name, value in values.items()}

    def delete(self, run_id: str) -> None:
        del self.runs[run_id]
        self.refusals[run_id] = 409, f"run {run_id} was previously created and deleted"

    def curves(self, name: str) -> list[list[tuple[int, float]]]:
        """Return the points that each run has, oldest run first."""
        runs = self.runs.values()
        return [[(row["_step"], row[name]) for row in run.rows if name in row] for run in runs]

    def answer(self, path: str, body: bytes) -> tuple[int, Any]:
        if self.outage:
            return self.outage, {}
        if not path.endswith(("graphql", "file_stream")):
            return 200, {}
        request = json.loads(gzip.decompress(body) if body.startswith(b"\x1f\x8b") else body)
        if "query" in request:
            return self._query(request["query"], request.get("variables") or {})
        run, files = self.runs[path.split("/")[-2]], request.get("files") or {}
        run.rows += map(json.loads, files.get("wandb-history.jsonl", {}).get("content", ()))
        for line in files.get("wandb-summary.json", {}).get("content", ()):
            run.summary = json.loads(line)
        return 200, {}

    def _query(self, query: str, given: dict[str, Any]) -> tuple[int, Any]:
        run_id = given.get("name") or given.get("runName") or given.get("id") or ""
        data: dict[str, Any] = {"serverInfo": {"features": []}}
        if "RunResumeStatus" in query:
            data["model"] = PROJECT | {"bucket": self._bucket(run_id)}
        elif "rewindRun" in query:
            self.rewinds += 1
            run = self.runs[run_id]
            run.rows = [row for row in run.rows if row["_step"] <= given["metricValue"]]
            data["rewindRun"] = {"rewoundRun": self._bucket(run_id)}
        elif "upsertBucket" in query:
            if run_id in self.refusals:
                status, message = self.refusals[run_id]
                return status, {"errors": [{"message": message}]}
            run = self.runs.setdefault(run_id, Run(given.get("groupName")))
            run.config = given.get("config") or run.config
            data["upsertBucket"] = {"bucket": self._bucket(run_id)}
        elif "viewer" in query:
            data["viewer"] = {"id": "user", "entity": "lab", "teams": {"edges": []}}
        elif "createRunFiles" in query:
            data["createRunFiles"] = {"runID": "run", "uploadHeaders": [], "files": []}
        elif "artifact" in query.lower():
            return 400, {"errors": [{"message": "artifacts are not imitated"}]}
        return 200, {"data": data}

    def _bucket(self, run_id: str) -> dict[str, Any] | None:
        if (run := self.runs.get(run_id)) is None:
            return None
        tail = json.dumps([json.dumps(row) for row in run.rows[-1:]])
        return {
            **{"id": run_id, "name": run_id, "project": PROJECT, "wandbConfig": '{"t": {}}'},
            **{"historyLineCount": len(run.rows), "eventsLineCount": 0, "logLineCount": 0},
            **{"historyTail": tail, "eventsTail": "[]", "summaryMetrics": "{}", "config": "{}"},
        }


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.changed:
            status, answer = self.server.answer(self.path, body)
            self.server.changed.notify_all()
        content = json.dumps(answer).encode()
        with suppress(ConnectionError):
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def wandb_server() -> Iterator[Server]:
    with Server() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
