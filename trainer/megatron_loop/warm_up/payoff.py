"""Finds out whether it pays for a job's pipeline stages to warm up before they start.

In a first iteration, each stage compiles only once the one before it has sent its activations. A
warm-up lets all compile at once, but runs the script's set-up twice more. The last rank compares
the two after each start, and leaves the result for the next one. This module does not import torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from everstep.elastic.linux.threads import Threads
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.output import say
from everstep.health.formatting import duration
from everstep.trainer.config.run import RunConfig
from everstep.trainer.megatron_loop.base.assignment import RankContext

FILE: Final = "first_iteration.json"
"""The name of the `FirstIteration` in the run's `logs`."""
SET_UP_SECONDS: Final = 20.0
"""The assumed time of a script's set-up, until a warm-up has measured it."""
WORTH_SAYING_SECONDS: Final = 30.0


class Play(NamedTuple):
    """A run of the script in a warm-up: all its `seconds`, and those of its step."""

    seconds: float
    step_seconds: float


plays: list[Play] = []
"""The runs of this process's warm-up, if it has had one."""


class FirstIteration(msgspec.Struct, frozen=True):
    """The seconds by which a start exceeds a usual iteration, in both ways of compiling."""

    in_turn: float
    side_by_side: float
    """This includes the warm-up."""
    has_warmed_up: bool = False
    """Whether `side_by_side` has been measured, at this start or an earlier one."""
    was_refused: bool = False
    """Whether this start's warm-up has failed. The next start does without one."""

    @property
    def saving(self) -> float:
        """The seconds that a warm-up is expected to save at the next start."""
        return 0.0 if self.was_refused else self.in_turn - self.side_by_side


def after_warm_up(stages: int, first: float, usual: float, runs: Sequence[Play]) -> FirstIteration:
    """Judge a start with these warm-up `runs`, whose `first` iteration took so many seconds."""
    excess = max(0.0, first - usual)
    compiling = sum(max(0.0, run.step_seconds - usual) for run in runs)
    # The first run also starts CUDA, which the rank would do anyway.
    set_up = runs[-1].seconds - runs[-1].step_seconds
    warm_up = compiling + len(runs) * (set_up + usual)
    return FirstIteration(stages * compiling + excess, warm_up + excess, has_warmed_up=True)


def after_plain_start(
    stages: int, first: float, usual: float, before: FirstIteration | None
) -> FirstIteration:
    """Judge a start without a warm-up, whose `first` iteration took so many seconds."""
    excess = max(0.0, first - usual)
    # Only a measurement tells compiling from what no warm-up saves, such as connecting NCCL.
    if before is not None and before.has_warmed_up:
        return FirstIteration(excess, before.side_by_side, has_warmed_up=True)
    return FirstIteration(excess, excess / stages + 2 * (SET_UP_SECONDS + usual))


def has_stages_to_warm(config: RunConfig) -> bool:
    """Return whether a job could warm up its pipeline stages."""
    megatron = config.megatron
    return config.parallel.pipeline > 1 and megatron.may_stay and not megatron.modules


def may_pay(config: RunConfig, logs: Path) -> bool:
    """Return whether the job's first ranks should warm up. This reads the run directory."""
    if config.megatron.warm_up != "script" or not has_stages_to_warm(config):
        return False
    last = _read(logs)
    return last is None or last.saving > 0


class FirstIterationTimer:
    """Times the first two iterations after a job's start, on the last rank."""

    def __init__(self, assignment: RankContext) -> None:
        self._assignment = assignment
        self._seconds: list[float] = []
        is_last = assignment.rank == assignment.world_size - 1
        is_start = not assignment.megatron.start_seconds or bool(assignment.why_cold)
        self._is_timing = is_last and is_start and has_stages_to_warm(assignment.config)

    def add(self, seconds: float) -> None:
        """Note the duration of an iteration."""
        if not self._is_timing:
            return
        self._seconds.append(seconds)
        if len(self._seconds) == 2:
            self._is_timing = False
            Threads().submit(self._record, *self._seconds)

    def _record(self, first: float, usual: float) -> None:
        assignment = self._assignment
        stages = assignment.config.parallel.pipeline
        before = _read(assignment.logs)
        if plays:
            now = after_warm_up(stages, first, usual, plays)
        else:
            now = after_plain_start(stages, first, usual, before)
        # A new run may only have lacked its data indexes.
        if assignment.why_cold and assignment.plan.resume_step:
            now = msgspec.structs.replace(now, was_refused=True)
        if note := self._note(first, now, before):
            say(note)
        with suppress(OSError):
            replace_file(assignment.logs / FILE, msgspec.json.encode(now))

    def _note(self, first: float, now: FirstIteration, before: FirstIteration | None) -> str:
        config = self._assignment.config
        if why := self._assignment.why_cold:
            return f"The pipeline stages have started without a warm-up, because {why}."
        if plays and now.saving <= 0:
            return "Warming up the pipeline stages has saved no time, so the next start will not."
        has_said = before is not None and before.saving > WORTH_SAYING_SECONDS
        if config.megatron.warm_up == "script" or has_said or now.saving <= WORTH_SAYING_SECONDS:
            return ""
        return (
            f"The first iteration took {duration(first)}. If the {config.parallel.pipeline} "
            "pipeline stages spent that compiling in turn, --set megatron.warm_up=script might "
            f"save {duration(now.saving)} at each start (docs/in-place.md)."
        )


def _read(logs: Path) -> FirstIteration | None:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((logs / FILE).read_bytes(), type=FirstIteration)
    return None
