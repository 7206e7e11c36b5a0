"""Tells the controller of steps, once they are committed.

Only the last rank is sure to have the loss, and only on its GPU. So it copies the figures of a step
to the host beside the next step, and sends them to the other ranks with its ballot.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone, StepMetrics
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.loop import Logged
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.host_copies import HostCopies
from everstep.trainer.process.gpu_metrics import gpus_of, peak_flops, peak_memory

GRAD_NORM, VALID_LOSS = "grad norm", "validation loss"


class StepReports:
    """The steps of this rank that the controller has not been told of, oldest first.

    `peak_memory` is that of this rank after its newest step.
    """

    def __init__(self, assignment: Assignment, link: AgentLink) -> None:
        self._assignment, self._link = assignment, link
        self._waiting: dict[int, Future[StepDone]] = {}
        self._figures: dict[int, StepMetrics] = {}
        self._announced = -1
        self._device, self.peak_memory = torch.device("cuda", assignment.gpu), 0
        self._valid_loss: Tensor | None = None
        self._valid_seconds = self._save_seconds = 0.0
        self._stream: torch.cuda.Stream | None = None
        self._thread = ThreadPoolExecutor(1, "figures", torch.cuda.set_device, (assignment.gpu,))

    @property
    def unreported(self) -> list[Future[StepDone]]:
        """What a snapshot carries along, for the processes that load it to report."""
        return list(self._waiting.values())

    @cached_property
    def _peak_flops(self) -> float | None:
        """Known only once the script has parsed its flags."""
        return peak_flops(self._assignment.config, self._device, library.current().arguments())

    def take_over(self, unreported: tuple[StepDone, ...]) -> None:
        """Report the steps that came with a snapshot too."""
        assignment, now = self._assignment, self._assignment.spec.clock.now()
        for done in unreported:
            own = replace(done, member=assignment.spec.member, own_seconds=0.0)
            if assignment.snapshots.folder:
                # It may be of an earlier start, whose plans the controller does not know.
                own = replace(own, generation=assignment.plan.generation, started_at=now, at=now)
                own = replace(own, peak_memory_bytes=None)
            self._waiting[done.step] = self._thread.submit(replace, own)

    def add_evaluation(self, losses: dict[str, Tensor], seconds: float) -> None:
        """An evaluation belongs to the step that begins with the evaluated weights."""
        self._valid_loss, self._valid_seconds = next(iter(losses.values()), None), seconds

    def add_save(self, seconds: float) -> None:
        """Training stood still so long for a checkpoint, which delays the next step."""
        self._save_seconds += seconds

    def add(
        self, step: int, logged: Logged, started_at: float, own_seconds: Callable[[], float]
    ) -> StepDone:
        """A step is done; returns its report without what is still on the GPU. `own_seconds` is
        called in the background."""
        assignment, now = self._assignment, self._assignment.spec.clock.now()
        gpus, peak = gpus_of(assignment.config, assignment.plan), self._peak_flops
        self.peak_memory = peak_memory(self._device) or 0
        done = StepDone(
            generation=assignment.plan.generation,
            member=assignment.spec.member,
            replica=assignment.place.replica,
            step=step,
            figures=_figures(logged, {}, gpus, peak),
            sharded_digest=None,
            replicated_digest=None,
            started_at=started_at,
            compute_seconds=now - started_at,
            at=now,
            valid_seconds=self._valid_seconds,
            save_seconds=self._save_seconds,
            peak_memory_bytes=self.peak_memory or None,
        )
        copies = None
        if assignment.rank == assignment.world_size - 1:
            self._stream = self._stream or torch.cuda.Stream()
            named = {**logged.losses, GRAD_NORM: logged.grad_norm, VALID_LOSS: self._valid_loss}
            tensors = {name: each for name, each in named.items() if isinstance(each, Tensor)}
            copies = HostCopies(tensors, self._stream)
        self._valid_loss, self._valid_seconds, self._save_seconds = None, 0.0, 0.0

        def completed() -> StepDone:
            figures = _figures(logged, copies.result(), gpus, peak) if copies else done.figures
            return replace(done, figures=figures, own_seconds=own_seconds())

        self._waiting[step] = self._thread.submit(completed)
        return done

    def news(self) -> Callable[[], bytes]:
        """The figures that the other ranks lack, for the next ballot."""
        fresh = [done for step, done in self._waiting.items() if step > self._announced]
        self._announced = max(self._waiting, default=self._announced)
        return lambda: msgspec.msgpack.encode({d.result().step: d.result().figures for d in fresh})

    def hear(self, news: bytes) -> None:
        """Take what the last rank sent with its ballot."""
        self._figures |= msgspec.msgpack.decode(news, type=dict[int, StepMetrics])

    def wait_for_gpu(self) -> None:
        """Wait until the background thread leaves the GPU alone."""
        for each in self._waiting.values():
            each.result()

    def report(self, committed: int, *, is_saved: bool = False) -> list[StepDone]:
        """Report the steps up to this one, as far as their figures were heard; returns them.
        `is_saved`: its checkpoint commits it, and no snapshot may have it yet."""
        awaited, reported = self._assignment.speaks_for_all, []
        for step in [step for step in self._figures if step <= committed]:
            figures, waiting = self._figures.pop(step), self._waiting.pop(step, None)
            if waiting is not None:
                done = replace(waiting.result(), figures=figures, awaited=awaited)
                is_own = (step, done.generation) == (committed, self._assignment.plan.generation)
                done = replace(done, is_saved=is_saved and is_own)
                (self._link.send if awaited else self._link.send_later)(done)
                reported.append(done)
        return reported


def _figures(
    logged: Logged, tensors: dict[str, Tensor], gpus: int, peak: float | None
) -> StepMetrics:
    """The loss is the first value that the script's loss function reports."""
    values = {name: float(tensor) for name, tensor in tensors.items() if tensor.numel() == 1}
    norm = values.pop(GRAD_NORM, 0.0)
    if isinstance(logged.grad_norm, float):
        norm = logged.grad_norm
    valid_loss = values.pop(VALID_LOSS, None)
    losses, samples = list(values.items()), logged.samples
    return StepMetrics(
        loss=losses[0][1] if losses else math.nan,
        grad_norm=math.nan if logged.is_skipped else norm,
        tokens=logged.tokens,
        sample_digest=f"{samples.start}-{samples.stop - 1}",
        valid_loss=valid_loss,
        loss_scale=logged.loss_scale,
        learning_rate=logged.learning_rate if isinstance(logged.learning_rate, float) else None,
        samples=len(samples),
        metrics=tuple(losses[1:]),
        flops=logged.flops,
        gpus=gpus,
        peak_flops=peak,
    )
