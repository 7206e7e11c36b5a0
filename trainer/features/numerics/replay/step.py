"""Runs the passes of a recorded step again, between its first run and its update.

A replay is only a witness: afterwards everything is as the first run left it, so a healthy job
keeps its bits even if its kernels are not deterministic. Only a NaN is replaced, by a redo.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cached_property
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.health.error_causes import OF_ALLOCATION, ErrorCause, device_error
from everstep.trainer.base.errors import classify
from everstep.trainer.features.fewer_replicas import audit
from everstep.trainer.features.numerics.judging.verdict import SAME_SPIKE, distance
from everstep.trainer.features.numerics.replay.generators import DrawnFrom, Generators
from everstep.trainer.features.numerics.replay.model import Model
from everstep.trainer.features.numerics.replay.state import State
from everstep.trainer.features.numerics.replay.tape import Obstacle, Sizes, Tape
from everstep.trainer.features.numerics.rerun_hooks.local_results import LocalResults

NOISE: Final = 4
"""How many times further from a replay than the other replay the first run's outputs may be."""
_OBSTACLES: Final = (None, *Obstacle)


@contextmanager
def _as_own_bug() -> Iterator[None]:
    """Make an error in a replay cost the job its replays, since the script ran without any."""
    try:
        yield
    except Exception as error:
        if OF_ALLOCATION.search(repr(device_error(error))):
            # With that error as its cause or in its text, this one would count as the job's.
            raise AssertionError("A replay needs more memory than is free") from None
        if classify(error)[0] is not ErrorCause.SCRIPT:
            raise
        raise AssertionError(f"A replay has raised {error!r}") from error


class Run(NamedTuple):
    """What this rank has computed in one run of the passes."""

    readings: tuple[float, ...]
    """The mean size of the model's outputs, which for GPT is the loss, and the buckets' norms."""
    rise: float
    """The largest reading as a multiple of its median. That of a NaN is infinite."""
    has_untracked_state: bool = False
    """Whether the model has used a generator or a variable that the tape does not follow."""


class Measured(NamedTuple):
    """The `readings` of a run, and the sums of its `outputs`."""

    readings: tuple[float, ...]
    outputs: list[float]

    @classmethod
    def read(cls, sizes: Sizes, norms: list[Tensor]) -> Measured:
        """Wait for the GPU, and return the values."""
        on_gpu = sizes.sums + norms
        values = torch.stack(on_gpu).tolist() if on_gpu else []
        outputs = values[: len(sizes.sums)]
        return cls((sum(outputs) / (sizes.elements or 1), *values[len(outputs) :]), outputs)


class Recording(NamedTuple):
    """The first run of a step."""

    step: int
    schedule: Callable[..., Any]
    arguments: dict[str, Any]
    before: State
    tape: Tape
    norms: list[Tensor]
    reports: list[Any]
    """The list from which Megatron will log the step's losses."""


class _FirstRun:
    """A copy of all that the first run has left in `model`, and in the script's `functions`."""

    def __init__(self, model: Model, functions: list[object]) -> None:
        self._state = model.state(*functions, is_complete=True)
        self._gradients = [(it, it.to("cpu", copy=True)) for it in model.gradients()]
        self._generators = Generators(self._state.generators)
        self._random = self._generators.state()

    @torch.no_grad()
    def put_back(self) -> None:
        self._state.put_back()
        for gradient, copy in self._gradients:
            gradient.copy_(copy)
        self.put_generators_back()

    def put_generators_back(self) -> None:
        self._generators.put_back(self._random)


class Step:
    """A step that may be replayed. All ranks must create it, and call its methods, together."""

    def __init__(
        self,
        recording: Recording,
        first: Measured,
        rise_of: Callable[[tuple[float, ...]], float],
        model: Model,
        local: LocalResults,
    ) -> None:
        self.number = recording.step
        self.first = Run(first.readings, rise_of(first.readings))
        self._recording = recording
        self._rise_of = rise_of
        self._model = model
        self._local = local
        self._outputs = [first.outputs]
        self._needs_loss = False
        # Putting a tensor back makes it look changed, so this is asked before any replay.
        self._lacks_loss = not recording.tape.has_loss_functions
        self._changes = recording.before.changes()
        obstacle = recording.tape.obstacle()
        if not model.has_room_for_gradients():
            obstacle = obstacle or Obstacle.NO_HOST_MEMORY
        worst, has_own_code = _largest(_OBSTACLES.index(obstacle), model.has_own_code)
        self.has_own_code = bool(has_own_code)
        """Whether the model of any rank has modules, hooks or patches of the script's."""
        self.why_impossible = obstacle.value if (obstacle := _OBSTACLES[int(worst)]) else ""
        """A clause that says why no rank may call `replay`, or ""."""

    @_as_own_bug()
    def replay(self) -> Run:
        """Run the passes again, and leave no trace of that."""
        run, outputs = self._replay()
        if not self._needs_loss and self._has_spoiled_gradients(run, outputs):
            self._needs_loss = True
            run, outputs = self._replay()
        self._outputs.append(outputs)
        return run

    @_as_own_bug()
    def redo(self) -> bool:
        """Replace a first run that is not finite after two replays, and return whether that worked.

        The script's loss function runs again only if the model's outputs were wrong.
        """
        from megatron.core.rerun_state_machine import get_rerun_state_machine

        recording = self._recording
        first, one, other = self._outputs[0], *self._outputs[-2:]
        is_wrong = not _gap(first, other) <= NOISE * _gap(one, other)
        needs_loss, lacks_loss = _largest(is_wrong, self._lacks_loss)
        if needs_loss and lacks_loss:
            return False
        first_run = self._first_run
        measured, reports = self._run(nullcontext(), with_losses=bool(needs_loss))
        if math.inf in _largest(self._rise_of(measured.readings)):
            first_run.put_back()
            return False
        if needs_loss:
            recording.reports[:] = reports
        # The script may have drawn more numbers after its last call of the model.
        first_run.put_generators_back()
        get_rerun_state_machine().rerun_requested = False
        self._local.error = None
        return True

    def _replay(self) -> tuple[Run, list[float]]:
        recording = self._recording
        first_run = self._first_run
        measured, _ = self._run(drawn_from := DrawnFrom(), with_losses=self._needs_loss)
        has_missed = not self._changes <= recording.before.changes()
        for generator, state in drawn_from.states.items():
            generator.set_state(state)
        first_run.put_back()
        has_untracked_state = has_missed or any(
            it not in recording.tape.generators for it in drawn_from.states
        )
        run = Run(measured.readings, self._rise_of(measured.readings), has_untracked_state)
        return run, measured.outputs

    def _has_spoiled_gradients(self, run: Run, outputs: list[float]) -> bool:
        """Return whether the tape's gradients are the loss's answer to wrong outputs, as to NaNs.

        They then keep the spike alive in a replay whose outputs are right.
        """
        lacks_loss = run.has_untracked_state or self._lacks_loss
        gap, is_refused, old_rise, new_rise = _largest(
            distance(self._outputs[0], outputs), lacks_loss, self.first.rise, run.rise
        )
        return gap >= SAME_SPIKE and not is_refused and new_rise >= old_rise / 2

    def _run(self, around: Any, *, with_losses: bool = False) -> tuple[Measured, list[Any]]:
        recording = self._recording
        recording.before.put_back()
        self._model.zero_gradients()
        iterators = recording.arguments.get("data_iterator")
        sizes = Sizes()
        replaced = {
            "forward_step_func": recording.tape.player(sizes, around, with_losses=with_losses),
            "data_iterator": [None] * len(iterators) if isinstance(iterators, list) else None,
        }
        # On fewer replicas, the audit of the step's samples must see the run that has read them.
        audited = patch.dict(vars(audit.current)) if audit.current else nullcontext()
        with audited, self._local.unchecked() as norms:
            reports = recording.schedule(**recording.arguments | replaced)
        return Measured.read(sizes, norms), reports

    @cached_property
    def _first_run(self) -> _FirstRun:
        """The copy is made before the first replay, which many steps never get."""
        return _FirstRun(self._model, self._recording.tape.loss_functions)


def _gap(one: list[float], other: list[float]) -> float:
    return math.fsum(abs(a - b) for a, b in zip(one, other, strict=True))


def _largest(*values: float) -> list[float]:
    """Return the largest that any rank has of each value."""
    shared = torch.tensor(values, dtype=torch.float64, device="cuda")
    dist.all_reduce(shared, dist.ReduceOp.MAX)
    return shared.tolist()
