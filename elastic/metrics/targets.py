"""The files in a run directory from which Prometheus learns the job's addresses (`file_sd`).

Each process writes its own, and replaces that of its predecessor on whatever host that ran.

Prometheus must be able to read that folder, or a fresh copy of it. A new run that never serves any
metrics lists no targets. To be alerted of that too, give its controllers fixed targets with the
label everstep="controller".
"""

from __future__ import annotations

import json
import socket
from pathlib import Path

from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.ownership import check_replaceable


def write_target(run_dir: Path, name: str, role: str, address: str, port: int) -> None:
    """List the process `name`, which listens on `address` and `port`. Raises OSError."""
    host = socket.gethostname() if address in ("0.0.0.0", "::") else address
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    # The file outlives the allocation. Prometheus sends `run` with each scrape, so that the next
    # job on this host can refuse to answer for this one.
    labels = {"everstep": role, "__param_run": str(run_dir)}
    path = run_dir / "prometheus" / f"{name}.json"
    check_replaceable(run_dir, [f"prometheus/{path.name}"])
    replace_file(path, json.dumps([{"targets": [target], "labels": labels}]).encode())
