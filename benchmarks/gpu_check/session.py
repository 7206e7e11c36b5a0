"""What each check is given, and what it finds."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from benchmarks.lib.common import BenchmarkError
from benchmarks.lib.ranks import RankMain, run_forked
from everstep.elastic.agent.spawn import ForkServer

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
    """The names of the GPUs (`cards`), and the versions of the libraries.

    `has_fp8` says whether the GPUs support FP8 and Transformer Engine is installed.
    """

    cards: tuple[str, ...]
    torch: str
    megatron: str
    nccl: tuple[int, ...]
    has_fp8: bool
    is_emulated: bool

    def __str__(self) -> str:
        libraries = f"torch {self.torch}, megatron-core {self.megatron}"
        if self.is_emulated:
            return f"No real GPU: {len(self.cards)} GPUs and NCCL are emulated on CPUs; {libraries}"
        nccl = ".".join(map(str, self.nccl))
        return f"{len(self.cards)} x {self.cards[0]}, {libraries}, NCCL {nccl}"


@dataclass(frozen=True, slots=True)
class Session:
    """One run of all checks, whose files go to `folder`; `deadline` is by the monotonic clock."""

    machine: Machine
    server: ForkServer
    folder: Path
    deadline: float

    @property
    def limit_seconds(self) -> float:
        """The timeout of the next program. If it hangs, time is left for the later ones."""
        left = self.deadline - time.monotonic()
        if left < 10:
            raise BenchmarkError("no time is left for it; --seconds gives more")
        return min(left - 5, MOST_SECONDS)

    def ranks(self, name: str, main: RankMain, size: int, *arguments: Any) -> list[Any]:
        """As `benchmarks.lib.ranks.run_ranks`, with the logs under `name`."""
        logs, limit = self.folder / name, self.limit_seconds
        return run_forked(self.server, main, size, logs, *arguments, limit_seconds=limit)


def is_emulated() -> bool:
    """Whether this process runs under ``python -m tests.emulator``."""
    return "EMULATED_GPUS" in os.environ
