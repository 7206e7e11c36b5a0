"""A check of `everstep profile`. Only a real GPU produces CUDA kernels in the trace."""

from __future__ import annotations

import gzip
import json
import sys
import time
from collections.abc import Iterator

from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.run_files.lines import read_journal
from everstep.trainer.tools.selftest.commands import (
    EVERSTEP,
    RunError,
    command,
    line_count,
    log_tail,
    wait_for,
)
from everstep.trainer.tools.selftest.gpu_check import launchers, remedies
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, measured, needs, promise

STEPS = 3


def kernels(session: Session) -> Iterator[Row]:
    """Profile a job of one rank that has the default timeouts."""
    folder = session.folder / "profile"
    run_dir = folder / "run"
    model = launchers.model_for(session)
    deadline = time.monotonic() + session.limit_seconds
    with launchers.running(launchers.EVERSTEP, folder, 1, model, "--train-iters 100000") as job:
        while not line_count(run_dir / "steps.jsonl"):
            if job.poll() is not None or time.monotonic() > deadline:
                raise RunError(f"The job is not training:\n{log_tail(folder / launchers.LOG)}")
            time.sleep(0.1)
        log = folder / "profile.log"
        request = [sys.executable, *EVERSTEP, "profile", str(run_dir), f"--steps={STEPS}"]
        with command(request, log) as profiling:
            wait_for(profiling, log, lambda: "everstep profile", session.limit_seconds)
        has_failed = any(isinstance(it, FailureEntry) for it in read_journal(run_dir))
    yield promise("profiling causes no failure", not has_failed)

    (trace,) = run_dir.glob("logs/profile-*/*.json.gz")
    events = json.loads(gzip.decompress(trace.read_bytes()))["traceEvents"]
    steps = {event["name"] for event in events if event["name"].startswith("ProfilerStep#")}
    yield promise("steps in the trace", len(steps) == STEPS, len(steps))
    if session.machine.is_emulated:
        yield needs("a profiler that can trace the GPU", remedies.PROFILER)
    else:
        count = sum(event.get("cat") == "kernel" for event in events)
        yield promise("CUDA kernels in the trace", count > 0, count)
    yield measured("size of the trace, MB", trace.stat().st_size / 1e6)
