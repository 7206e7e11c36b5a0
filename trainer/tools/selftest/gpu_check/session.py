"""The session that each check receives, and the result rows that it yields."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from everstep.trainer.tools.selftest.commands import RunError
from everstep.trainer.tools.selftest.ranks import RankMain, rank_server, run_forked

# The timeout of one program, with GPUs and cores to itself and without.
MAX_SECONDS = 180.0
MAX_SHARED_SECONDS = 600.0


class CheckRefused(Exception):
    """No check can start. The message has the remedy."""


class OutOfTimeError(RunError):
    """Too little of the time limit (--seconds) is left to start another job."""


class RowVerdict(StrEnum):
    """The outcome of one row of a check."""

    HOLDS = "holds"
    FAILS = "fails"
    MEASURED = "measured"
    NOT_MEASURED = "not a measurement"
    """The row is a time or a speed on GPUs that were shared or emulated."""
    NOT_TRIED = "not tried"


@dataclass(frozen=True, slots=True)
class Row:
    """One result of a check. A row has a `remedy` if, and only if, it was skipped."""

    what: str
    verdict: RowVerdict
    figure: float | str = ""
    remedy: str = ""


def promise(what: str, holds: bool, figure: float | str = "") -> Row:
    """Return a row that passes or fails, and so determines the exit code."""
    return Row(what, RowVerdict.HOLDS if holds else RowVerdict.FAILS, figure)


def measured(what: str, figure: float) -> Row:
    """Return a row that only reports a figure. For a time or a speed, see `Session.timed`."""
    return Row(what, RowVerdict.MEASURED, figure)


def needs(what: str, remedy: str) -> Row:
    """Return a row that names what this machine lacks for a check, and how to get it."""
    return Row(f"needs {what}", RowVerdict.NOT_TRIED, remedy=remedy)


@dataclass(frozen=True, slots=True)
class Machine:
    """The names of the GPUs (`cards`), and the versions of the libraries.

    `has_fp8` says whether the GPUs support FP8 and Transformer Engine is installed, and `has_fp4`
    says the same of NVFP4 and MXFP8. `free_bytes` is the memory that all GPUs together have left.
    """

    cards: tuple[str, ...]
    torch: str
    megatron: str
    nccl: tuple[int, ...]
    has_fp8: bool
    is_emulated: bool
    has_fp4: bool = False
    free_bytes: int = 0

    def __str__(self) -> str:
        libraries = f"torch {self.torch}, megatron-core {self.megatron}"
        nccl = ".".join(map(str, self.nccl))
        if self.is_emulated and self.cards[0].startswith("Stub"):
            return f"No real GPU: {len(self.cards)} stub GPUs; {libraries}, NCCL {nccl}"
        if self.is_emulated:
            return f"No real GPU: {len(self.cards)} GPUs and NCCL are emulated on CPUs; {libraries}"
        return f"{len(self.cards)} x {self.cards[0]}, {libraries}, NCCL {nccl}"


@dataclass(frozen=True, slots=True)
class Session:
    """One run of a check. Its files go to `folder`, and `deadline` is a monotonic time."""

    machine: Machine
    folder: Path
    deadline: float
    gpus: int = 1
    """How many its jobs use, spares included."""
    is_alone: bool = False
    """Whether no other check runs meanwhile."""

    @property
    def shares_gpus(self) -> bool:
        """Whether several ranks of a job run on one GPU."""
        return self.gpus > len(self.machine.cards)

    @property
    def is_measurable(self) -> bool:
        """Whether each rank has a real GPU to itself."""
        return self.is_alone and not (self.shares_gpus or self.machine.is_emulated)

    def timed(self, what: str, figure: float) -> Row:
        """Return a row that reports a time or a speed."""
        verdict = RowVerdict.MEASURED if self.is_measurable else RowVerdict.NOT_MEASURED
        return Row(what, verdict, figure)

    @property
    def limit_seconds(self) -> float:
        """The timeout of the next program, which leaves time for later checks if the program
        hangs."""
        return self.limit_for(1)

    def limit_for(self, programs: int) -> float:
        """Return the timeout of several programs together."""
        left = self.deadline - time.monotonic()
        if left < 10:
            raise OutOfTimeError("No time is left for this check. Increase --seconds.")
        each = MAX_SECONDS if self.is_measurable else MAX_SHARED_SECONDS
        return min(left - 5, programs * each)

    def ranks(self, name: str, main: RankMain, size: int, *args: Any) -> list[Any]:
        """Run `main` like `run_forked`, with the logs in the directory `name`."""
        logs = self.folder / name
        limit = self.limit_seconds
        with rank_server(logs) as server:
            return run_forked(server, main, size, logs, *args, limit_seconds=limit)


@dataclass(frozen=True, slots=True)
class Check:
    """A check, and what it needs."""

    run: Callable[[Session], Iterator[Row]]
    gpus: tuple[int, ...] = (1,)
    """The numbers of GPUs with which it can run, from the largest on."""
    is_timed: bool = False
    """Whether its times matter enough for other checks to wait."""
    needs_megatron: bool = True


def is_emulated() -> bool:
    """Return whether this process has emulated GPUs, or the stub GPUs of everstep's tests."""
    return "EMULATED_GPUS" in os.environ
