"""Runs a real job with faults, and replays the same failures in the simulator with measured costs.

Four CPU workers lose single workers and a node, get them back, and have one device quarantined. The
workers share the cores, so they sleep in proportion to their shard instead of computing
(`benchmarks.lib.waiting_devices`). `python -m benchmarks.simulate` prints the comparison.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import groupby
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.lib.breakdowns import time_breakdown_of
from everstep.elastic.run_files.lines import read_journal
from everstep.elastic.run_files.time_breakdown import State
from everstep.trainer.config.file import load
from everstep.trainer.model.job_shape import job_shape
from everstep.trainer.operations.simulation_costs import calibrate
from everstep.trainer.selftest.commands import DEMO_CONFIG, read_lines, run_everstep
from everstep.trainer.simulation.engine import simulate
from everstep.trainer.simulation.failures import DAY, Failure
from everstep.trainer.simulation.scenario import Policy, Scenario

SETTINGS = (
    *("cluster.devices_per_node=2", "cluster.tensor_across_nodes=false", "parallel.tensor=2"),
    *("model.num_layers=1", "model.hidden_size=32", "model.ffn_hidden_size=64"),
    *("model.num_attention_heads=4", "model.num_query_groups=2", "train.seq_length=4"),
    *("train.global_batch_size=96", "train.micro_batch_size=48"),
    *("train.weights_digest_every=0", "train.steps=70"),
)
FAULTS: list[dict[str, Any]] = [
    dict(zip(("at_step", "phase", "kind", "target", "heal_at_step"), fault, strict=True))
    for fault in (
        (10, "backward", "sigkill", {"replica": 1, "slot": 1}, 30),
        (20, "forward", "segfault", {"replica": 0, "slot": 0}, 36),
        (44, "backward", "sigkill", {"node": 1}, 54),
        (62, "grad_sync", "raise", {"replica": 0, "slot": 1}, 0),
    )
]
WAITING = ("-c", "from benchmarks.lib.waiting_devices import main; main()")

Degrees = tuple[tuple[int, int], ...]


class Course(NamedTuple):
    """A run's successive sets of TP degrees, as in a `Layout`, and its goodput."""

    degrees: list[Degrees]
    goodput: float


def record(run_dir: Path) -> None:
    """Run the job, which takes two and a half minutes."""
    run_everstep(DEMO_CONFIG, SETTINGS, FAULTS, run_dir, program=WAITING)


def replay(run_dir: Path) -> tuple[Course, Course]:
    """Return the course of the real job, and the simulated course.

    The simulator gets only the times at which GPUs failed and returned, and the mean costs. It does
    not model startup, so the real startup time is added to its wall time.
    """
    config = load(DEMO_CONFIG, SETTINGS)
    journal, steps = read_lines(run_dir / "journal.jsonl"), read_lines(run_dir / "steps.jsonl")
    seconds = time_breakdown_of(list(read_journal(run_dir)), steps).seconds()
    costs = calibrate(run_dir)
    wall, startup, node = sum(seconds.values()), costs["restart"], config.cluster.devices_per_node
    scenario = Scenario(
        job_shape(config),
        domain=node,
        node=node,
        days=(wall - startup) / DAY,
        # The run's goodput is relative to its own steps, and not to Megatron's. Nothing hangs.
        costs=costs | {"everstep_ratio": 1.0, "hang": 0.0},
    )
    failures = _failures(journal, journal[0]["at"] + startup, node)
    result = simulate(scenario, failures, [Policy.EVERSTEP], timeline=True)[Policy.EVERSTEP]
    plans = (entry["degrees"] for entry in journal if entry["event"] == "plan")
    real = (tuple(sorted(Counter(row[0] for row in rows).items(), reverse=True)) for rows in plans)
    simulated = (layout.degrees for _, layout in result.timeline)
    return (
        Course(_changes(real), seconds[State.PRODUCTIVE] / wall),
        Course(_changes(simulated), result.seconds["training"] / wall),
    )


def _failures(journal: Sequence[dict[str, Any]], began: float, node: int) -> list[Failure]:
    """Return the journal's failures in the simulator's format.

    A GPU is down from its fault until it has a new worker and is out of quarantine. Faults that one
    plan handles, such as those of a node's workers, count as simultaneous.
    """
    failures, first = [], 0.0
    for position, entry in enumerate(journal):
        if entry["event"] == "plan":
            first = 0.0
        elif entry["event"] == "failure":
            first = first or entry["fault_at"] or entry["detected_at"]
            host, index = map(int, re.findall(r"\d+", entry["device"]))
            back = _return_of(entry, journal[position:])
            failures.append(Failure(first - began, host * node + index, 1, back - first))
    return sorted(failures)


def _return_of(failure: dict[str, Any], later: Iterable[dict[str, Any]]) -> float:
    device, released = failure["device"], 0.0
    for entry in later:
        if entry["event"] == "quarantined" and entry["device"] == device:
            released = entry["release_at"]
        elif entry["event"] == "workers_ready":
            others = set(entry["ready"]) - {failure["member"]}
            if any(member.startswith(f"{device}#") for member in others):
                return float(max(released, entry["at"]))
    return inf


def _changes(degrees: Iterable[Degrees]) -> list[Degrees]:
    return [value for value, _ in groupby(degrees)]
