"""What the probes record in a job's ranks. Times are seconds since the epoch, as in the journal."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec


class Started(msgspec.Struct, frozen=True, tag=True):
    """A run of the script has reached its first optimizer update."""

    world_size: int
    built_at: float = 0.0
    """The time at which it had built its model, and began to build the optimizer."""
    first: int = 0
    """The iterations that were done before the job's first step."""
    megatron: str = ""
    """The directory from which it imported megatron.core."""
    has_dropout: bool = False
    is_float32: bool = True


class State(msgspec.Struct, frozen=True, tag=True):
    """The digests of a rank's state just before a step's update, by name, and their cost."""

    step: int
    weights: dict[str, str]
    optimizer: dict[str, str] = {}
    others: dict[str, str] = {}
    """Buffers, counters and whatever else the step's passes may have changed already."""
    seconds: float = 0.0

    @property
    def digests(self) -> dict[str, str]:
        """All digests, with the weights first."""
        return self.weights | self.optimizer | self.others


class Update(msgspec.Struct, frozen=True, tag=True):
    """An optimizer update, which began at the time `at`."""

    step: int
    at: float
    peak_bytes: int = 0
    is_skipped: bool = False
    fingerprint: str = ""
    """A digest of some weights before the update, if the script has no known step counter."""


class Metric(msgspec.Struct, frozen=True, tag=True):
    """A step's loss or gradient norm."""

    step: int
    name: str
    value: float


class Killed(msgspec.Struct, frozen=True, tag=True):
    """The process is about to kill itself."""

    at: float


Record = Started | State | Update | Metric | Killed


@dataclass
class Process:
    """The records of a rank under one plan. A process that recovers in place gives several."""

    rank: int
    start: Started
    states: dict[int, State] = field(default_factory=dict)
    updates: dict[int, Update] = field(default_factory=dict)
    metrics: dict[tuple[int, str], float] = field(default_factory=dict)
    killed_at: float | None = None


def now() -> float:
    """Return the time of a record. It decides nothing, and must be comparable between nodes."""
    return time.time()  # noqa: TID251


def append(folder: str, rank: int, record: Record) -> None:
    """Add a record to the file of a rank."""
    with Path(folder, f"rank-{rank}.jsonl").open("ab") as file:
        # The rank's previous process may have been killed in the middle of a line.
        file.write(b"\n" + msgspec.json.encode(record))


def read(folder: str, ranks: Sequence[int]) -> list[Process]:
    """Return the processes of some ranks, each rank's in the order in which they ran."""
    processes: list[Process] = []
    decoder = msgspec.json.Decoder(Record)
    for rank in ranks:
        path = Path(folder, f"rank-{rank}.jsonl")
        for line in path.read_bytes().splitlines() if path.exists() else ():
            with suppress(msgspec.DecodeError):
                match record := decoder.decode(line):
                    case Started():
                        processes.append(Process(rank, record))
                    case State():
                        processes[-1].states[record.step] = record
                    case Update():
                        processes[-1].updates[record.step] = record
                    case Metric():
                        processes[-1].metrics[record.step, record.name] = record.value
                    case Killed():
                        processes[-1].killed_at = record.at
    return processes
