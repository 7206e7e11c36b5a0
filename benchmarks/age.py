"""Measure whether a start, takeover, rollback or end costs more in an old run than in a young one.

    python -m benchmarks.age [--iterations 500000] [--repeats 5]

For each of them, a new process does the work on the run's files that falls to the launcher, the
leader and the metrics. No rank runs. The caches are ten minutes old, which is the time between a
leader's refreshes. A second table times `everstep status --since` on fifty copies of the old run,
for a reader without caches of their own. A third counts the file operations with which a node
follows its workers' output.
"""

from __future__ import annotations

import argparse
import io
import math
import multiprocessing
import os
import re
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace
from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from benchmarks.lib.samples import results_table, verdict
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.launch.metrics import CACHE_SECONDS
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.metrics.job_metrics import JobMetrics
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.plan import Action
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.earlier_run import read_earlier
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.run_files.lines import lines_backward
from everstep.elastic.run_files.output import open_worker_log
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS, SUMMARY
from everstep.elastic.run_files.script_output import POLL_SECONDS, WorkerLogs
from everstep.elastic.run_files.tail import RunTail
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.tools.selftest.commands import progress, scratch_folder
from tests import histories

MAX_RATIO = 1.5
LAUNCH_ITERATIONS = 5000
ROLLED_BACK_ITERATIONS = 1000
NODES = 32
GPUS_PER_NODE = 8
RUNS = 50
MAX_STATUS_SECONDS = 5.0
STORED_SETTINGS = Path(histories.__file__).parent / "released/3f491d9/megatron_loop/run/config.yaml"
Operation = Callable[[Path], None]


class _Cost(NamedTuple):
    seconds: float
    seconds_after_imports: float
    megabytes: float


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure what the age of a run costs.")
    parser.add_argument(
        "--iterations", type=int, default=500_000, help="Age of the old run (default: 500,000)."
    )
    parser.add_argument("--repeats", type=int, default=5, help="Processes per figure (default: 5).")
    options = parser.parse_args()
    if options.iterations < LAUNCH_ITERATIONS or options.repeats < 1:
        parser.error(
            f"--iterations must be at least {LAUNCH_ITERATIONS}, and --repeats at least 1."
        )
    console = Console()
    with scratch_folder() as scratch:
        console.print(_costs(scratch, options.iterations, options.repeats))
        console.print(_statuses(scratch, scratch / "old", options.repeats))
        console.print(_polls(scratch))


def start(run_dir: Path) -> None:
    """Check the run as the launcher and a controller do, and record the first plan."""
    for _ in range(2):
        read_earlier(run_dir)
        History(run_dir)
    _go_back(run_dir, 0, is_restart=True)


def takeover(run_dir: Path) -> None:
    """Open the files as a controller does that starts and is elected."""
    read_earlier(run_dir)
    History(run_dir)
    _recorder(run_dir).write()
    _refresh(run_dir)


def rollback(run_dir: Path) -> None:
    """Return to the previous checkpoint, which is older than the caches."""
    History(run_dir)
    _go_back(run_dir, ROLLED_BACK_ITERATIONS, is_restart=False)


def end(run_dir: Path) -> None:
    """Write the summary, and look for progress as the launcher does before a requeue."""
    recorder = _recorder(run_dir)
    recorder.record(History(run_dir).last_at + 1, Finish("completed", "all is done"))
    recorder.conclude()


OPERATIONS: tuple[Operation, ...] = (start, takeover, rollback, end)


def _recorder(run_dir: Path) -> Recorder:
    return Recorder(run_dir, "job", {}, lambda _: None)


def _go_back(run_dir: Path, iterations: int, *, is_restart: bool) -> None:
    tail = RunTail(run_dir, lambda _: None)
    recorder = _recorder(run_dir)
    saved = recorder.journaled.of(CheckpointEntry)[-1]
    plan = replace(
        recorder.journaled.of(PlanEntry)[-1],
        generation=saved.generation + 1,
        action=Action.RESTORE,
        resume_step=saved.step + 1 - iterations,
    )
    if is_restart:
        recorder.add_entry(saved.at + 1, RestartEntry(loop="megatron"))
    recorder.add_entry(saved.at + 2, plan)
    recorder.write()
    tail.deliver()
    _refresh(run_dir)


def _refresh(run_dir: Path) -> None:
    """Bring the statistics and the metrics up to date."""
    CachedStats(run_dir).read(math.inf)
    metrics = JobMetrics("1.0")
    for entry in metrics.unread(run_dir):
        metrics.add(entry)


def write_run(run_dir: Path, iterations: int) -> None:
    """Write a run with the caches that its leader would have left."""
    histories.History(
        iterations=iterations,
        launches=iterations // LAUNCH_ITERATIONS,
        nodes=NODES,
        gpus_per_node=GPUS_PER_NODE,
        global_batch=1024,
    ).write(run_dir)
    with (
        _end_restored(run_dir / STEPS, int(CACHE_SECONDS / histories.STEP_SECONDS)) as steps_bytes,
        _end_restored(run_dir / JOURNAL, 2) as journal_bytes,
    ):
        os.truncate(run_dir / STEPS, steps_bytes)
        os.truncate(run_dir / JOURNAL, journal_bytes)
        takeover(run_dir)


@contextmanager
def restored(run_dir: Path) -> Iterator[None]:
    """Undo afterwards what one of the `OPERATIONS` does to the run."""
    caches = {path: path.read_bytes() for path in run_dir.glob("*.cache")}
    with (
        _end_restored(run_dir / STEPS, ROLLED_BACK_ITERATIONS),
        _end_restored(run_dir / JOURNAL, 1),
    ):
        yield
    (run_dir / SUMMARY).unlink(missing_ok=True)
    for path, content in caches.items():
        path.write_bytes(content)


@contextmanager
def _end_restored(path: Path, lines: int) -> Iterator[int]:
    """Yield the offset of a file's last lines, and make the file end with them again afterwards."""
    with path.open("rb") as file:
        offset, _ = next(islice(lines_backward(file), lines - 1, None))
        file.seek(offset)
        content = file.read()
    yield offset
    os.truncate(path, offset)
    with path.open("ab") as appended:
        appended.write(content)


def _costs(scratch: Path, iterations: int, repeats: int) -> Table:
    runs = {scratch / "young": LAUNCH_ITERATIONS, scratch / "old": iterations}
    for run_dir, age in runs.items():
        progress(f"writing a run of {age:,} iterations")
        write_run(run_dir, age)
    title = f"At {LAUNCH_ITERATIONS:,} and {iterations:,} iterations, medians of {repeats}"
    table = results_table(title, "CPU s", "ratio", "after imports", "MB", "ratio", f"{MAX_RATIO}")
    for operation in OPERATIONS:
        progress(operation.__name__)
        pairs = [[_in_new_process(operation, run_dir) for run_dir in runs] for _ in range(repeats)]
        young = _medians([pair[0] for pair in pairs])
        old = _medians([pair[1] for pair in pairs])
        slower = old.seconds / young.seconds
        larger = old.megabytes / young.megabytes
        table.add_row(
            operation.__name__,
            f"{young.seconds:.2f}, {old.seconds:.2f}",
            f"{slower:.2f}",
            f"{young.seconds_after_imports:.2f}, {old.seconds_after_imports:.2f}",
            f"{young.megabytes:.0f}, {old.megabytes:.0f}",
            f"{larger:.2f}",
            verdict(max(slower, larger), MAX_RATIO),
        )
    return table


def _medians(costs: list[_Cost]) -> _Cost:
    return _Cost(*map(median, zip(*costs, strict=True)))


def _in_new_process(operation: Operation, run_dir: Path) -> _Cost:
    with restored(run_dir), ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_measure, operation, run_dir).result()


def _measure(operation: Operation, run_dir: Path) -> _Cost:
    began = time.process_time()
    operation(run_dir)
    ended = time.process_time()
    # The peak of `getrusage` would include that of the parent.
    (kilobytes,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return _Cost(ended, ended - began, int(kilobytes) / 1e3)


def _statuses(scratch: Path, run_dir: Path, repeats: int) -> Table:
    runs = [_linked(run_dir, scratch / "runs" / f"run{number}") for number in range(RUNS)]
    title = f"everstep status on {RUNS} old runs, medians of {repeats}"
    table = results_table(title, "s", "CPU s", f"{MAX_STATUS_SECONDS:g} s")
    for window in "1h", "7d", "52w":
        progress(f"status --since {window}")
        timings = [_time_status(runs, window, scratch / "cache") for _ in range(repeats)]
        seconds, cpu_seconds = map(median, zip(*timings, strict=True))
        table.add_row(
            f"--since {window}",
            f"{seconds:.2f}",
            f"{cpu_seconds:.2f}",
            verdict(seconds, MAX_STATUS_SECONDS),
        )
    return table


def _linked(run_dir: Path, copy: Path) -> Path:
    """Copy a run without its logs, in a way that needs no space and takes no cache."""
    copy.mkdir(parents=True)
    for path in filter(Path.is_file, run_dir.iterdir()):
        os.link(path, copy / path.name)
        if path.suffix == ".cache":
            # This keeps even root from replacing the cache, as if the folder were another user's.
            (copy / f"{path.name}.partial").mkdir()
    (copy / "config.yaml").write_bytes(STORED_SETTINGS.read_bytes())
    return copy


def _time_status(runs: list[Path], window: str, own_caches: Path) -> tuple[float, float]:
    """Return the seconds and the CPU seconds of the whole command, for a first-time reader."""
    shutil.rmtree(own_caches, ignore_errors=True)
    command = [sys.executable, "-m", "everstep", "status", *map(str, runs), "--since", window]
    variables = os.environ | {"XDG_CACHE_HOME": str(own_caches)}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    began = time.perf_counter()
    shown = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    seconds = time.perf_counter() - began
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if shown.stderr or shown.stdout.count(" saved ") < len(runs):
        raise RuntimeError(f"The status has not shown all runs:\n{shown.stdout}{shown.stderr}")
    return seconds, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _polls(scratch: Path) -> Table:
    table = results_table("A node that follows its workers' output", "file operations per second")
    for nodes, launches in (1, 1), (1, 100), (256, 1), (256, 100):
        calls = calls_per_poll(scratch / f"logs-{nodes}-{launches}", nodes, launches)
        table.add_row(f"nodes: {nodes}, launches: {launches}", f"{calls / POLL_SECONDS:.0f}")
    return table


def calls_per_poll(folder: Path, nodes: int, launches: int) -> int:
    """Count the calls on paths with which node 0 looks for new output in the last launch."""
    folder.mkdir(exist_ok=True)
    for launch in range(launches):
        logs = WorkerLogs(folder, (0,))
        for gpu in range(GPUS_PER_NODE):
            open_worker_log(folder / f"node0-{gpu}.{launch}.log").close()
            for node in range(1, nodes):
                (folder / f"node{node}-{gpu}.{launch}.log").touch()
        flush_logs()
    list(logs.read())
    calls = []
    sys.setprofile(lambda _, event, called: calls.append(called) if event == "c_call" else None)
    try:
        list(logs.read())
    finally:
        sys.setprofile(None)
    return sum(called in (io.open, os.open, os.stat, os.listdir, os.scandir) for called in calls)


if __name__ == "__main__":
    run_main(main)
