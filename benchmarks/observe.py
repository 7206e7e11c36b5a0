"""Measure the overhead of metrics, and the time to read a long run's files.

    python -m benchmarks.observe [--pairs 6] [--steps 100] [--run-steps 1000000]

One table shows the metrics pages of an agent, and of the leader of a small and a very large job.
Another shows the time and memory of `everstep status` and `everstep report` for a run with months
of steps, thousands of failures and 80,000 workers. The last table compares a job whose metrics are
scraped every second with the same job without metrics (`benchmarks.lib.pairs`).
"""

from __future__ import annotations

import argparse
import os
import socket
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any
from urllib.request import urlopen

import msgspec
from prometheus_client import CollectorRegistry, generate_latest
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.pairs import SHAPE, WITH, WITHOUT, cost_table
from benchmarks.lib.samples import verdict
from everstep.elastic.agent.agent import AgentStats
from everstep.elastic.agent.machine import DeviceState, State
from everstep.elastic.metrics.agent_metrics import agent_families
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.protocol.journal.encoding import entry_from_json
from everstep.elastic.run_files.job_stats import JobStats
from everstep.health.events import DeviceId
from everstep.trainer.selftest.commands import RunError, progress, scratch_folder

MIN_SPEED = 0.995
FAILURES_OF_PAGE = 40
Entry = dict[str, Any]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure the cost of monitoring a job.")
    parser.add_argument(
        "--pairs", type=int, default=6, help="Even number of job pairs (default: 6)."
    )
    parser.add_argument(
        "--steps", type=int, default=100, help="Timed steps per job (default: 100)."
    )
    parser.add_argument(
        "--run-steps",
        type=int,
        default=1_000_000,
        help="Steps of the long run (default: 1,000,000).",
    )
    options = parser.parse_args()
    if options.pairs % 2 or min(options.steps, options.run_steps) < 1:
        parser.error("--pairs must be even, and --steps and --run-steps must be at least 1.")
    console = Console()
    console.print(_pages())
    with scratch_folder() as scratch:
        console.print(_long_run(options.run_steps, scratch / "long"))
        if options.pairs:
            console.print(_costs(options.pairs, options.steps, scratch / "costs"))


def _costs(pairs: int, counted: int, scratch: Path) -> Table:
    """Compare the speed of a job with and without metrics."""
    title = f"Steps while metrics are read every second, {pairs} pairs of {counted}"
    return cost_table(title, pairs, counted, MIN_SPEED, scratch, _settings)


@contextmanager
def _settings() -> Iterator[Mapping[str, Sequence[str]]]:
    with _reader() as port:
        on = (*SHAPE, f"metrics.port={port}", "metrics.address=127.0.0.1")
        yield {WITH: on, WITHOUT: SHAPE}


@contextmanager
def _reader() -> Iterator[int]:
    """Yield a free port, and scrape its metrics page every second."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port: int = free.getsockname()[1]
    is_over = threading.Event()
    read = 0

    def scrape() -> None:
        nonlocal read
        while not is_over.wait(1.0):
            # The job does not answer while it is paused for the other job's turn.
            with suppress(OSError), urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as page:
                page.read()
                read += 1

    thread = threading.Thread(target=scrape)
    thread.start()
    try:
        yield port
    finally:
        is_over.set()
        thread.join()
    if not read:
        raise RunError("The job never served its metrics.")


def _pages() -> Table:
    """Measure the size and rendering time of metrics pages."""
    table = Table(title="Metrics pages")
    for name in ("page", "series", "kB", "ms", "target", ""):
        table.add_column(name, justify="right")
    small = _page_of(_entries(4, 2, 1))
    large = _page_of(_entries(10_000, 128, 8))
    for name, (series, size, seconds) in (("leader, 4 nodes", small), ("10,000 nodes", large)):
        met = series <= 600 and size <= 100_000 and seconds <= 0.05
        target = "600 series, 100 kB, 50 ms"
        figures = (f"{series}", f"{size / 1e3:.1f}", f"{seconds * 1e3:.2f}")
        table.add_row(name, *figures, target, "met" if met else "missed")
    ratio = large[2] / small[2]
    table.add_row("large / small", "", "", f"{ratio:.2f}", "1.2", verdict(ratio, 1.2))
    devices = {DeviceId(0, index): DeviceState.READY for index in range(8)}
    agent = AgentStats(0, State.SERVING, devices, {}, 5.0)
    series, size, seconds = _timed(lambda: agent_families([agent]))
    met = series <= 250 and size <= 40_000
    figures = (f"{series}", f"{size / 1e3:.1f}", f"{seconds * 1e3:.2f}")
    table.add_row("agent, 8 GPUs", *figures, "250 series, 40 kB", "met" if met else "missed")
    return table


def _page_of(entries: Iterator[Entry]) -> tuple[int, int, float]:
    metrics = JobMetrics("1.0")
    for entry in entries:
        metrics.add(entry if entry["event"] == "step" else entry_from_json(entry))
    return _timed(lambda: metrics.collect(0.0))


def _timed(collect: Any) -> tuple[int, int, float]:
    """Return the number of series, the bytes and the rendering seconds of a metrics page."""

    class Page:
        def collect(self) -> Any:
            return collect()

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Page())
    taken = []
    for _ in range(11):
        began = time.perf_counter()
        page = generate_latest(registry)
        taken.append(time.perf_counter() - began)
    series = sum(not line.startswith(b"#") for line in page.splitlines())
    return series, len(page), median(taken)


def _entries(nodes: int, replicas: int, stages: int) -> Iterator[Entry]:
    """Yield the journal of a job that starts and then loses a worker several times."""
    yield _first_plan(nodes, replicas, stages)
    for number in range(FAILURES_OF_PAGE):
        yield from _failure(number, 10.0 + number, number + 2, replicas, stages)


def _first_plan(nodes: int, replicas: int, stages: int) -> Entry:
    slots = {
        f"replica {node} slot {slot}": f"node{node}/{slot}#1"
        for node in range(nodes)
        for slot in range(8)
    }
    return _plan(1, 1.0, slots, [[8] * stages] * replicas)


def _plan(generation: int, at: float, slots: Mapping[str, str | None], degrees: Any) -> Entry:
    return {
        "event": "plan", "at": at, "generation": generation, "action": "REDUCE_TP",
        "reason": "a device failed, and its replica continues without it", "throughput": 0.99,
        "redone": True, "kept_samples": 60, "redone_samples": 4, "lost_steps": 0,
        "degrees": degrees, "slots": slots, "resume_step": int(at), "applies_vote": False,
        "batch_split": [], "kept_replicas": [], "moves": 0, "moved_elements": 0,
        "alternatives": [], "digest": "",
    }  # fmt: skip


def _failure(
    number: int, at: float, generation: int, replicas: int, stages: int
) -> Iterator[Entry]:
    """Yield the journal entries of a lost worker and of the recovery."""
    node, slot = number % 1000, number % 8
    member = f"node{node}/{slot}#{number + 1}"
    yield {
        "event": "failure", "at": at, "id": member, "kind": "process_exit", "severity": "transient",
        "device": f"node{node}/{slot}", "member": member, "evidence": "killed by SIGKILL",
        "signals": [], "same_as": [], "fault_at": None, "fault_phase": None, "phase": "running",
        "at_step": int(at), "placed": True, "generation": generation - 1, "detected_at": at,
        "fault": None,
    }  # fmt: skip
    yield {
        "event": "quiesce",
        "at": at + 0.01,
        "generation": generation,
        "urgent": True,
        "lost": [member],
        "awaited": 8 * replicas * stages - 1,
        "reason": f"{member} died",
    }
    who = None if generation % 2 else member
    degrees = [[8 - (generation % 2)] * stages, *[[8] * stages] * (replicas - 1)]
    yield _plan(generation, at + 0.1, {f"replica {node} slot {slot}": who}, degrees)
    for phase, seconds in (("rebuild", 0.2), ("reshard", 0.3), ("resume", 0.4)):
        fields = {"generation": generation, "phase": phase, "done_at": at + seconds}
        yield {"event": "phase_done", "at": at + seconds, **fields}
    yield {"event": "running", "at": at + 0.4, "generation": generation}
    yield {"event": "resumed", "at": at + 1.0, "generation": generation, "step": int(at)}


def _long_run(steps: int, run_dir: Path) -> Table:
    """Time the commands that read a long run's files. The targets are for a million steps."""
    failures = max(1, steps // 100)
    progress(f"writing a run of {steps:,} steps")
    run_dir.mkdir()
    journal = [_first_plan(10_000, 128, 8)]
    for number in range(failures):
        journal += _failure(number, 100.5 + 100 * number, number + 2, 128, 8)
    lines = (
        {
            "step": step, "generation": 1 + step // 100, "loss": 2.5, "grad_norm": 0.7,
            "tokens": 4_000_000, "sample_digest": "0123456789abcdef", "weights_digest": None,
            "seconds": 1.0, "samples_per_second": 1000.0, "degrees": [[8]], "at": 2.0 + step,
        }
        for step in range(steps)
    )  # fmt: skip
    for name, entries in (("journal.jsonl", iter(journal)), ("steps.jsonl", lines)):
        with (run_dir / name).open("wb") as file:
            file.writelines(msgspec.json.encode(entry) + b"\n" for entry in entries)
    table = Table(title=f"A run of {steps:,} steps and {failures:,} failures")
    for name in ("command", "seconds", "MB of memory", "MB of output", "target", ""):
        table.add_column(name, justify="right")
    page = run_dir / "report.html"
    commands = {
        "status, without its cache": (["status", str(run_dir)], 10.0, 300.0),
        "everstep status": (["status", str(run_dir)], 2.0, 300.0),
        "everstep report": (["report", str(run_dir), "--output", str(page)], 30.0, 500.0),
    }
    for name, (arguments, most_seconds, most_memory) in commands.items():
        progress(name)
        seconds, memory = _run(arguments, run_dir / "log")
        size = page.stat().st_size / 1e6 if page.exists() else 0.0
        met = seconds <= most_seconds and memory <= most_memory and size <= 3.0
        figures = (f"{seconds:.1f}", f"{memory:.0f}", f"{size:.2f}" if size else "")
        target = f"{most_seconds:g} s, {most_memory:g} MB" + (", 3 MB" if size else "")
        table.add_row(name, *figures, target, "met" if met else "missed")
    live = _live(journal[1:2000]) * 1e6
    target = "50 us"
    table.add_row("one journal entry, live", f"{live:.1f} us", "", "", target, verdict(live, 50.0))
    return table


def _run(arguments: list[str], log: Path) -> tuple[float, float]:
    """Run everstep, and return its seconds and its peak memory in MB."""
    began = time.monotonic()
    pid = os.posix_spawn(
        sys.executable,
        [sys.executable, "-m", "everstep", *arguments],
        os.environ,
        file_actions=[(os.POSIX_SPAWN_OPEN, 1, log, os.O_WRONLY | os.O_CREAT, 0o644)],
    )
    _, _, usage = os.wait4(pid, 0)
    return time.monotonic() - began, usage.ru_maxrss / 1e3


def _live(entries: list[Entry]) -> float:
    """Return the seconds that `JobStats` needs to add one journal entry."""
    figures = JobStats()
    figures.add(entry_from_json(_first_plan(4, 2, 1)))
    decoded = list(map(entry_from_json, entries))
    began = time.perf_counter()
    for entry in decoded:
        figures.add(entry)
    return (time.perf_counter() - began) / len(entries)


if __name__ == "__main__":
    run_main(main)
