"""A check of `everstep profile`. Only a real GPU produces CUDA kernels in the trace."""

from __future__ import annotations

import gzip
import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from statistics import median

from everstep.elastic.run_files.tail import Tail
from everstep.trainer.own_loop.gpu_check.jobs import (
    LARGE,
    MEGABYTE,
    NO_BURN_IN,
    SMALL,
    grid,
)
from everstep.trainer.selftest.commands import (
    DEMO_CONFIG,
    EVERSTEP,
    RunError,
    command,
    everstep_command,
    log_tail,
)
from everstep.trainer.selftest.gpu_check import remedies
from everstep.trainer.selftest.gpu_check.session import (
    Row,
    Session,
    is_emulated,
    measured,
    needs,
    promise,
)

TIMED_STEPS = 12


def profiled(session: Session) -> Iterator[Row]:
    """Run `everstep profile` on a job of one worker that has the default timeouts."""
    sizes = SMALL if is_emulated() else LARGE
    settings = (*grid(1, 1), *sizes, NO_BURN_IN, "train.dtype=bfloat16", "train.steps=100000")
    folder, log = session.folder / "profiled", session.folder / "profiled.log"
    lines, deadline = Tail(folder / "steps.jsonl"), time.monotonic() + session.limit_seconds
    with command(everstep_command(DEMO_CONFIG, settings, folder), log) as job:

        def next_step_seconds() -> float:
            lines.read()
            ended_at: list[float] = []
            while len(ended_at) < TIMED_STEPS:
                if job.poll() is not None or time.monotonic() > deadline:
                    raise RunError(f"The job is not training. Its log ends with:\n{log_tail(log)}")
                time.sleep(0.1)
                ended_at += [line["at"] for line in lines.read()]
            return median(later - earlier for earlier, later in pairwise(ended_at))

        before = next_step_seconds()
        asking = [sys.executable, *EVERSTEP, "profile", str(folder), "--timeout", "120"]
        code = subprocess.run(asking, stdout=sys.stderr, check=False).returncode
        after = next_step_seconds()
    shutil.rmtree(folder / "checkpoints", ignore_errors=True)
    failures = [
        event for event in Tail(folder / "journal.jsonl").read() if event["event"] == "failure"
    ]
    yield promise("a trace is written, and no worker fails", code == 0 and not failures)
    for trace in folder.glob("logs/profile-*/*.json.gz"):
        events = json.loads(gzip.decompress(trace.read_bytes()))["traceEvents"]
        steps = {event["name"] for event in events if event["name"].startswith("ProfilerStep#")}
        yield promise("steps in the trace", len(steps) == 3, len(steps))
        kernels = sum(event.get("cat") == "kernel" for event in events)
        if is_emulated():
            yield needs("a profiler that can trace the GPU", remedies.PROFILER)
        else:
            yield promise("CUDA kernels in the trace", kernels > 0, kernels)
        yield measured("size of the trace, MB", trace.stat().st_size / MEGABYTE)
    yield measured("step time after profiling, relative to before", after / before)
