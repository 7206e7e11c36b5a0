"""What each check is given, and what it finds."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from enum import StrEnum
from importlib import import_module
from pathlib import Path
from typing import Any

from benchmarks.common import BenchmarkError
from benchmarks.ranks import RankMain, run_forked
from everstep.elastic.agent.spawn import ForkServer

ON_CPU = "EVERSTEP_CHECK_ON_CPU"
"""In the environment of all processes where CPUs take the place of two cards."""
MOST_SECONDS = 180.0


class Verdict(StrEnum):
    """What a row says of a promise."""

    HOLDS = "holds"
    FAILS = "fails"
    MEASURED = "measured"
    NOT_TRIED = "not tried"


@dataclass(frozen=True, slots=True)
class Row:
    """One finding."""

    what: str
    verdict: Verdict
    figure: float | str = ""


def promise(what: str, holds: bool, figure: float | str = "") -> Row:
    """A finding that decides the exit code."""
    return Row(what, Verdict.HOLDS if holds else Verdict.FAILS, figure)


def measured(what: str, figure: float) -> Row:
    """A finding that does not."""
    return Row(what, Verdict.MEASURED, figure)


def needs(what: str) -> Row:
    """Why a check cannot be made on this machine."""
    return Row(f"needs {what}", Verdict.NOT_TRIED)


@dataclass(frozen=True, slots=True)
class Machine:
    """The names of the `cards`, and versions. `has_fp8`: cards and Transformer Engine for it."""

    cards: tuple[str, ...]
    torch: str
    megatron: str
    nccl: tuple[int, ...]
    has_fp8: bool

    def __str__(self) -> str:
        nccl = ".".join(map(str, self.nccl)) or "imitated"
        return (
            f"{len(self.cards)} x {self.cards[0]}, torch {self.torch}, "
            f"megatron-core {self.megatron}, NCCL {nccl}"
        )


@dataclass(frozen=True, slots=True)
class Session:
    """One run of all checks, whose files go to `folder`; `deadline` is by the monotonic clock."""

    machine: Machine
    server: ForkServer
    folder: Path
    deadline: float

    @property
    def limit_seconds(self) -> float:
        """What the next program may take: one that hangs leaves time for those behind it."""
        left = self.deadline - time.monotonic()
        if left < 10:
            raise BenchmarkError("no time is left for it; --seconds gives more")
        return min(left - 5, MOST_SECONDS)

    def ranks(self, name: str, main: RankMain, size: int, *arguments: Any) -> list[Any]:
        """As `benchmarks.ranks.run_ranks`, with the logs under `name`."""
        logs, limit = self.folder / name, self.limit_seconds
        return run_forked(self.server, _rank, size, logs, *arguments, main, limit_seconds=limit)


def is_on_cpu() -> bool:
    """Whether CPUs take the place of cards."""
    return ON_CPU in os.environ


def imitate_nccl() -> None:
    """On CPUs, have this process take its way for NCCL, on groups with the rules of NCCL's."""
    if is_on_cpu():
        import_module("tests.gloo.strict_nccl").install()


def _rank(*arguments: Any) -> None:
    *its_own, main = arguments
    imitate_nccl()
    main(*its_own)
