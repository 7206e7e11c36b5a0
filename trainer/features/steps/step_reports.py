"""Reports committed steps to the controller, and the progress between two commits.

Only the last rank is certain to have the loss, and only on its GPU. That rank copies a step's
metrics to the host during the next step, has the `LossWatch` judge them, and sends them to the
other ranks in their next vote (`votes`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property, partial
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone, StepMetrics, StepTrained
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.base.host_copies import HostCopies, stream_for
from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import (
    MemoryGauge,
    gpus_of,
    peak_flops,
    peak_memory,
)
from everstep.trainer.features.numerics.judging.loss_curve import Reading
from everstep.trainer.features.numerics.loss_watch import LossWatch, Results
from everstep.trainer.features.steps.loop import Logged
from everstep.trainer.hooks import library

GRAD_NORM = "grad norm"
VALID_LOSS = "validation loss"


class StepReports:
    """The steps that this rank has not yet reported to the controller, oldest first.

    `peak_memory` is this rank's peak GPU memory after its newest step, and `save_seconds` is the
    time for which saves have blocked it since.
    """

    def __init__(self, assignment: RankContext, link: AgentLink, losses: LossWatch) -> None:
        self._assignment = assignment
        self._link = link
        self._waiting: dict[int, Future[StepDone]] = {}
        self._received: Results = {}
        self._has_loss = assignment.rank == assignment.world_size - 1
        self._losses = losses
        self._announced = -1
        self.peak_memory = 0
        self._committed_at: float | None = None
        self._gauge = MemoryGauge(assignment.plan.generation)
        self._valid_loss: Tensor | None = None
        self._valid_seconds = self.save_seconds = 0.0

    @cached_property
    def _device(self) -> torch.device:
        """This rank's GPU. Asking sooner would start CUDA before the script does."""
        return torch.device("cuda", torch.cuda.current_device())

    @cached_property
    def _thread(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(1, "figures", use_gpu, (self._device.index,))

    @property
    def unreported(self) -> list[Future[StepDone]]:
        """The unsent step reports. A snapshot stores them, so restarted ranks can send them."""
        return list(self._waiting.values())

    @cached_property
    def _peak_flops(self) -> float | None:
        """The GPU's peak FLOP/s, which is known only after the script has parsed its flags."""
        return peak_flops(self._assignment.config, self._device, library.current().arguments())

    @cached_property
    def _gpu_type(self) -> str:
        return torch.cuda.get_device_name(self._device)

    def follow_settings(self) -> None:
        """Judge the steps from now on by the settings that an update has changed."""
        self._thread.submit(self._losses.follow_settings).result()

    def take_over(self, unreported: tuple[StepDone, ...], values: dict[str, Any]) -> None:
        """Continue the previous ranks' loss curve, and queue the reports that they had not sent.

        The arguments come from the snapshot that this rank has loaded, and are empty without one.
        """
        assignment = self._assignment
        now = self._assignment.spec.clock.now()
        before = unreported[0].step if unreported else assignment.plan.resume_step
        self._losses.restore(values, before)
        # Earlier ranks have accepted these steps.
        judge = partial(self._losses.judged, has_loss=True, may_overflow=True)
        for done in unreported:
            own = replace(done, member=assignment.spec.member, own_seconds=0.0, memory=None)
            if assignment.megatron.folder:
                # The step may be from an earlier start, whose plans the controller does not know.
                own = replace(own, generation=assignment.plan.generation, started_at=now, at=now)
                own = replace(own, peak_memory_bytes=None)
            self._waiting[done.step] = self._thread.submit(judge, own)

    def add_evaluation(self, losses: dict[str, Tensor], seconds: float) -> None:
        """Record an evaluation's loss and duration, to be reported with the next step."""
        self._valid_loss = next(iter(losses.values()), None)
        self._valid_seconds = seconds

    def add_save(self, seconds: float) -> None:
        """Record the time for which a checkpoint save delayed the next step."""
        self.save_seconds += seconds

    def add(
        self, step: int, logged: Logged, started_at: float, own_seconds: Callable[[], float]
    ) -> StepDone:
        """Queue the report of a finished step, and return a preliminary version of it.

        That version lacks the metrics that are still on the GPU. A background thread adds them, and
        calls `own_seconds` to get the timing for straggler detection.
        """
        assignment = self._assignment
        now = self._assignment.spec.clock.now()
        gpus = gpus_of(assignment.config, assignment.plan)
        peak = self._peak_flops
        self.peak_memory = peak_memory(self._device) or 0
        first = logged.samples.start if assignment.config.train.batch_tolerance else None
        metrics_with = partial(_metrics, logged, gpus, self._gpu_type, peak, first)
        done = StepDone(
            generation=assignment.plan.generation,
            member=assignment.spec.member,
            replica=assignment.place.replica,
            step=step,
            step_metrics=metrics_with({}),
            sharded_digest=None,
            replicated_digest=None,
            started_at=started_at,
            compute_seconds=now - started_at,
            at=now,
            valid_seconds=self._valid_seconds,
            save_seconds=self.save_seconds,
            peak_memory_bytes=self.peak_memory or None,
            memory=self._gauge.after_step(self._device, self.peak_memory, len(logged.samples)),
        )
        copies = None
        if self._has_loss:
            named = {**logged.losses, GRAD_NORM: logged.grad_norm, VALID_LOSS: self._valid_loss}
            tensors = {name: value for name, value in named.items() if isinstance(value, Tensor)}
            copies = HostCopies(tensors, stream_for("losses"))
        self._valid_loss = None
        self._valid_seconds = 0.0
        self.save_seconds = 0.0
        has_loss = any(isinstance(it, Tensor) and it.numel() == 1 for it in logged.losses.values())

        def completed() -> StepDone:
            metrics = metrics_with(copies.result()) if copies else done.step_metrics
            whole = replace(done, step_metrics=metrics, own_seconds=own_seconds())
            # Megatron skips the update after an overflow in float16, as part of normal training.
            return self._losses.judged(whole, has_loss=has_loss, may_overflow=logged.is_skipped)

        self._waiting[step] = self._thread.submit(completed)
        return done

    def result_of(self, step: int) -> StepResult:
        """Wait for the loss and gradient norm of an unreported step, which the last rank has."""
        return self._waiting[step].result().step_metrics.as_result(step)

    def unsent_metrics(self) -> Callable[[], bytes]:
        """Return a function that serializes the step metrics not yet sent to the other ranks."""
        fresh = [done for step, done in self._waiting.items() if step > self._announced]
        self._announced = max(self._waiting, default=self._announced)
        return lambda: self._losses.encode(it.result() for it in fresh)

    def receive(self, encoded: bytes) -> None:
        """Store the step metrics, such as the loss, that the last rank sent to all other ranks."""
        self._received |= self._losses.receive(encoded)

    def wait_for_gpu(self) -> None:
        """Wait until the background thread has stopped using the GPU."""
        for pending in self._waiting.values():
            pending.result()

    def close(self) -> None:
        """End the background thread, once the GPU is idle."""
        if "_thread" in vars(self):
            self._thread.shutdown()

    def report(self, committed: int, *, is_saved: bool = False) -> list[tuple[StepDone, Reading]]:
        """Send the controller the reports of all steps up to `committed`, and return them.

        Steps whose metrics have not arrived yet are reported later. `is_saved` is true if step
        `committed` is safe in a checkpoint, in which case it may not be in an in-memory snapshot
        yet.
        """
        awaited = self._assignment.reports_for_all
        reported = []
        for step in [step for step in self._received if step <= committed]:
            metrics, reading = self._received.pop(step)
            waiting = self._waiting.pop(step, None)
            if waiting is not None:
                done = replace(waiting.result(), step_metrics=metrics, awaited=awaited)
                is_own = (step, done.generation) == (committed, self._assignment.plan.generation)
                done = replace(done, is_saved=is_saved and is_own)
                reported.append((done, reading))
        for done, _ in reported:
            # The last report takes the others along.
            is_last = done is reported[-1][0]
            (self._link.send if awaited and is_last else self._link.send_later)(done)
            self._committed_at = done.at
        return reported

    def report_trained(self) -> None:
        """Report the newest step that all ranks have confirmed, unless it is committed."""
        if (step := max(self._received, default=-1)) in self._waiting:
            done = self._waiting[step].result()
            metrics, _ = self._received[step]
            times = done.started_at, done.at, self._committed_at
            first = min(self._received)
            result = self._received[first][0].as_result(first)
            self._link.send(
                StepTrained(done.generation, done.member, step, metrics, *times, result)
            )


def _metrics(
    logged: Logged,
    gpus: int,
    gpu_type: str,
    peak: float | None,
    first: int | None,
    tensors: dict[str, Tensor],
) -> StepMetrics:
    """Return a step's metrics. The loss is the first value that the loss function reports."""
    values = {name: float(tensor) for name, tensor in tensors.items() if tensor.numel() == 1}
    norm = values.pop(GRAD_NORM, 0.0)
    if isinstance(logged.grad_norm, float):
        norm = logged.grad_norm
    valid_loss = values.pop(VALID_LOSS, None)
    losses = list(values.items())
    samples = logged.samples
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
        first_sample=first,
        flops=logged.flops,
        gpus=gpus,
        peak_flops=peak,
        gpu_type=gpu_type,
    )
