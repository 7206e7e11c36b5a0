"""Measures how long each save method stalls training, and defines the jobs that are measured.

Each rank runs `benchmarks.lib.saves`. A second table compares everstep's saves with their targets.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import torch
from rich.table import Table

from benchmarks.lib.samples import Budget, results_table, spread, take_turns, verdict
from benchmarks.lib.saves import PAUSES, Saved, save_thrice
from benchmarks.lib.ways_to_save import EVERSTEP, WAYS
from everstep.elastic.agent.spawn import ForkServer
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.config.file import load
from everstep.trainer.model.own_loop.metadata import model_metadata
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.selftest.commands import DEMO_CONFIG
from everstep.trainer.selftest.ranks import run_forked

LIMIT_SECONDS = 120.0
"""Time limit for one run of a system."""

FIRST, LATER, OVERLAPPED = PAUSES
MAX_OVER_COPY = {FIRST: 1.3, LATER: 1.3, OVERLAPPED: 1.0}
MAX_MS = 125.0
"""Target for the first stall with the small state: half of a 0.25 s step."""

MAX_OVER_OTHERS = {FIRST: 0.25, LATER: 1.0}
MAX_OVER_STATE = 1.01


REPLICAS = 2


@dataclass(frozen=True, slots=True)
class Size:
    """A model's settings, named for the size of its state in float32."""

    name: str
    settings: tuple[str, ...]


SMALL = Size("14 MB", ("model.num_layers=6",))
LARGE = Size(
    "200 MB", ("model.num_layers=6", "model.hidden_size=512", "model.ffn_hidden_size=1272")
)


@dataclass(frozen=True, slots=True)
class Job:
    """A job with two replicas and `ranks` ranks in total."""

    ranks: int
    size: Size

    def __str__(self) -> str:
        return f"{self.size.name}, {self.ranks} ranks"

    @property
    def settings(self) -> tuple[str, ...]:
        """Overrides of the demo job's settings."""
        degree = self.ranks // REPLICAS
        return (
            "job=checkpoint",
            f"cluster.devices_per_node={degree}",
            f"parallel.tensor={degree}",
            f"parallel.replicas={REPLICAS}",
            "train.dtype=float32",
            *self.size.settings,
        )

    @property
    def state_bytes(self) -> int:
        """Bytes of the state: master parameters and two moments."""
        shape = model_metadata(load(DEMO_CONFIG, self.settings))
        whole = full_layout(shape.counts, 1, 1).replicas[0]
        state = ShardState(shape.tensors, whole, 0, torch.float32, torch.device("meta"))
        return sum(flat.nbytes for flat in state.persistent)

    def payload(self, location: Path) -> str:
        """Create the directory `location`, and return the JSON of a job that saves there."""
        location.mkdir(parents=True)
        settings = (*self.settings, f"checkpoint.location={location}")
        return load(DEMO_CONFIG, settings).model_dump_json()


@dataclass(frozen=True, slots=True)
class Stalls:
    """The slowest rank's stall in each run, in milliseconds and relative to the baseline copy."""

    saves: list[float]
    over_copy: list[float]

    @classmethod
    def of(cls, moment: str, runs: Sequence[Sequence[Saved]]) -> Stalls:
        """Collect the stalls of the save `moment` from all runs."""
        saves = [1e3 * max(rank.stalls[moment].save for rank in run) for run in runs]
        copies = [1e3 * max(rank.stalls[moment].bare for rank in run) for run in runs]
        return cls(saves, [save / copy for save, copy in zip(saves, copies, strict=True)])


def measure_stalls(job: Job, budget: Budget, scratch: Path, server: ForkServer) -> Iterator[Table]:
    """Run all save methods in turns. Yield a table of all methods, and one of everstep's
    targets."""

    def run(way: str, folder: Path) -> list[Saved]:
        payload = job.payload(folder / "saves")
        arguments = (folder / "logs", payload, way)
        return run_forked(server, save_thrice, job.ranks, *arguments, limit_seconds=LIMIT_SECONDS)

    found, missing = take_turns(WAYS, budget, run, scratch / str(job))
    stalls = {
        way: {moment: Stalls.of(moment, results) for moment in PAUSES}
        for way, results in found.items()
    }
    yield _all_ways(job, stalls, missing)
    if EVERSTEP in found:
        yield _targets(job, stalls, found[EVERSTEP][0])


def _all_ways(
    job: Job, stalls: Mapping[str, Mapping[str, Stalls]], missing: Mapping[str, str]
) -> Table:
    columns = [column for moment in PAUSES for column in (f"{moment}, ms", "/ plain copy")]
    table = results_table(f"How long a save stalls training: {job}", "runs", *columns)
    for way, moments in stalls.items():
        cells = [
            cell for of in moments.values() for cell in (spread(of.saves), spread(of.over_copy))
        ]
        table.add_row(way, str(len(moments[FIRST].saves)), *cells)
    for way in missing:
        table.add_row(way, "none")
    table.caption = "\n".join(f"{way}: {reason}" for way, reason in missing.items())
    return table


def _targets(job: Job, stalls: Mapping[str, Mapping[str, Stalls]], run: Sequence[Saved]) -> Table:
    table = results_table(
        f"everstep's saves against their targets: {job}", "measured", "target", ""
    )

    def add(what: str, values: Sequence[float], most: float) -> None:
        table.add_row(what, spread(values), f"{most:g}", verdict(median(values), most))

    ours = stalls[EVERSTEP]
    for moment, most in MAX_OVER_COPY.items():
        add(f"{moment}, relative to a plain copy", ours[moment].over_copy, most)
    if job.size is SMALL:
        add(f"{FIRST}, ms", ours[FIRST].saves, MAX_MS)
    for moment, most in MAX_OVER_OTHERS.items():
        others = {way: median(of[moment].saves) for way, of in stalls.items() if way != EVERSTEP}
        if others:
            best = min(others, key=others.__getitem__)
            add(f"{moment}, relative to {best}", [median(ours[moment].saves) / others[best]], most)
    for what in ("written", "read"):
        ratio = sum(getattr(rank, what) for rank in run) / job.state_bytes
        found = f"{ratio:.4f}", f"{MAX_OVER_STATE:g}", verdict(ratio, MAX_OVER_STATE)
        table.add_row(f"bytes {what}, relative to the state's size", *found)
    return table
