"""Decides whether a job's pipeline stages warm up before they start, with megatron.warm_up=script.

In a first iteration, each stage compiles only once the one before it has sent its activations. A
warm-up lets all compile at once, but runs the script's set-up twice more. The last rank compares
the two, and leaves the result for the next start. A run keeps its kernels, so a warm-up that has
stopped paying is not tried again. This module does not import torch.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from everstep.elastic.config.command_line import last_values
from everstep.elastic.linux.threads import Threads
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.output import say
from everstep.health.heartbeat import DEFAULT_TIMEOUT_SECONDS
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.config.run import RunConfig
from everstep.trainer.script import code_archive

FILE: Final = "first_iteration.json"
"""The name of the `FirstIteration` in the run's `logs`."""
SHARE_OF_TIMEOUT: Final = 0.75
"""Ranks that are ready wait under Megatron's timeout, also for the plain start that may follow."""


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
    """Whether `side_by_side` has been measured."""
    was_refused: bool = False
    """Whether the warm-up has failed."""

    @property
    def saving(self) -> float:
        """The seconds that a warm-up is expected to save at the next start."""
        return 0.0 if self.was_refused else self.in_turn - self.side_by_side


def after_warm_up(stages: int, usual: float, runs: Sequence[Play]) -> FirstIteration:
    """Judge a start with these warm-up `runs`, in a job whose iterations take `usual` seconds."""
    compiling = sum(max(0.0, run.step_seconds - usual) for run in runs)
    # The first run also starts CUDA, which the rank would do anyway.
    set_up = runs[-1].seconds - runs[-1].step_seconds
    warm_up = compiling + len(runs) * (set_up + usual)
    return FirstIteration(stages * compiling, warm_up, has_warmed_up=True)


def seconds_at_start(config: RunConfig, logs: Path) -> float:
    """Return the time in which the job's first ranks must warm up, or 0 if they should not."""
    megatron = config.megatron
    has_stages = config.parallel.pipeline > 1 and megatron.may_stay and not megatron.modules
    if megatron.warm_up != "script" or not has_stages or code_archive.is_guessed():
        return 0.0
    with suppress(OSError, msgspec.DecodeError):
        if msgspec.json.decode((logs / FILE).read_bytes(), type=FirstIteration).saving <= 0:
            return 0.0
    name = (
        "dist.distributed_timeout_minutes" if megatron.bridge else "--distributed-timeout-minutes"
    )
    minutes = "".join(last_values(config.script.arguments, name)[:1])
    return SHARE_OF_TIMEOUT * (
        60 * int(minutes) if minutes.isdecimal() else DEFAULT_TIMEOUT_SECONDS
    )


class FirstIterationTimer:
    """Judges the warm-up at a job's start, on the last rank and after the second iteration."""

    def __init__(self, assignment: RankContext) -> None:
        self._assignment = assignment
        self._iterations = 0
        is_last = assignment.rank == assignment.world_size - 1
        has_warmed_up = bool(plays) and not assignment.megatron.start_seconds
        self._is_judge = is_last and (has_warmed_up or bool(assignment.why_cold))

    def add(self, seconds: float) -> None:
        """Note the duration of an iteration."""
        self._iterations += 1
        if self._is_judge and self._iterations == 2:
            Threads().submit(self._record, seconds)

    def _record(self, usual: float) -> None:
        assignment = self._assignment
        file = assignment.logs / FILE
        if why := assignment.why_cold:
            say(f"The pipeline stages have started without a warm-up, because {why}.")
            # A new run may only have lacked its data indexes.
            if not assignment.plan.resume_step:
                return
            now = FirstIteration(0.0, 0.0, was_refused=True)
        else:
            now = after_warm_up(assignment.config.parallel.pipeline, usual, plays)
        if now.saving <= 0:
            say(f"The warm-up has saved no time. Later starts skip it, unless you delete {file}.")
        with suppress(OSError):
            replace_file(file, msgspec.json.encode(now))
