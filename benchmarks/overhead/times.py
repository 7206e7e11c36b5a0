"""Times everstep and Megatron in turns (`benchmarks.lib.pairs`), on CPUs over gloo."""

from __future__ import annotations

import json
from pathlib import Path

from benchmarks.lib.pairs import Done, done_by, done_by_everstep, run_in_turns, steps_of_job
from benchmarks.overhead.commands import with_everstep, with_megatron
from benchmarks.overhead.jobs import REPLICAS, RESULT_FILE, Job

MAX_RATIO = 1.03


def time_pair(
    shards_optimizer: bool, length: int, steps: int, everstep_first: bool, scratch: Path
) -> tuple[Done, Done]:
    """Time `steps` steps of everstep and of Megatron. Both shard the optimizer, or neither does."""
    job = Job(1, shards_optimizer, is_counted=False, length=length, steps=steps_of_job(steps))
    ours, theirs = scratch / "everstep", scratch / "megatron"
    commands = [
        ("everstep", (with_everstep(job, ours), ours / "run")),
        ("Megatron", (with_megatron(job, theirs), theirs)),
    ]
    jobs = run_in_turns(dict(commands if everstep_first else reversed(commands)), steps)
    files = (theirs / RESULT_FILE.format(rank) for rank in range(REPLICAS))
    by_rank = [json.loads(file.read_text())["ended_at"] for file in files]
    ended_at = [max(of_step) for of_step in zip(*by_rank, strict=True)]
    return done_by_everstep(jobs["everstep"], steps), done_by(jobs["Megatron"], ended_at, steps)
