"""Reports committed steps to the controller.

Only the last rank is certain to have the loss, and only on its GPU. That rank copies a step's
metrics to the host during the next step, and sends them to the other ranks in their next vote
(`votes`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property, partial

import msgspec
import torch
from msgspec.structs import replace
from torch import Tensor

from everstep.elastic.protocol.messages import StepDone, StepMetrics
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.megatron_loop.adapter import library
from everstep.trainer.megatron_loop.adapter.steps.loop import Logged
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.host_copies import HostCopies
from everstep.trainer.process.gpu_metrics import MemoryGauge, gpus_of, peak_flops, peak_memory

GRAD_NORM, VALID_LOSS = "grad norm", "validation loss"


class StepReports:
    """The steps that this rank has not yet reported to the controller, oldest first.

    `peak_memory` is this rank's peak GPU memory after its newest step, and `save_seconds` is the
    time for which saves have blocked it since.
    """

    def __init__(self, assignment: Assignment, link: AgentLink) -> None:
        self._assignment, self._link = assignment, link
        self._waiting: dict[int, Future[StepDone]] = {}
        self._metrics: dict[int, StepMetrics] = {}
        self._announced, self.peak_memory = -1, 0
        self._gauge = MemoryGauge(assignment.plan.generation)
        self._valid_loss: Tensor | None = None
        self._valid_seconds = self.save_seconds = 0.0
        self._stream: torch.cuda.Stream | None = None

    @cached_property
    def _device(self) -> torch.device:
        """This rank's GPU. Asking sooner would start CUDA before the script does."""
        return torch.device("cuda", torch.cuda.current_device())

    @cached_property
    def _thread(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(1, "figures", torch.cuda.set_device, (self._device.index,))

    @property
    def unreported(self) -> list[Future[StepDone]]:
        """The unsent step reports. A snapshot stores them, so restarted ranks can send them."""
        return list(self._waiting.values())

    @cached_property
    def _peak_flops(self) -> float | None:
        """The GPU's peak FLOP/s, which is known only after the script has parsed its flags."""
        return peak_flops(self._assignment.config, self._device, library.current().arguments())

    def take_over(self, unreported: tuple[StepDone, ...]) -> None:
        """Queue the step reports that the previous ranks had not sent before the restart.

        They come from the snapshot that this rank has loaded.
        """
        assignment, now = self._assignment, self._assignment.spec.clock.now()
        for done in unreported:
            own = replace(done, member=assignment.spec.member, own_seconds=0.0, memory=None)
            if assignment.snapshots.folder:
                # The step may be from an earlier start, whose plans the controller does not know.
                own = replace(own, generation=assignment.plan.generation, started_at=now, at=now)
                own = replace(own, peak_memory_bytes=None)
            self._waiting[done.step] = self._thread.submit(replace, own)

    def add_evaluation(self, losses: dict[str, Tensor], seconds: float) -> None:
        """Record an evaluation's loss and duration, to be reported with the next step."""
        self._valid_loss, self._valid_seconds = next(iter(losses.values()), None), seconds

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
        assignment, now = self._assignment, self._assignment.spec.clock.now()
        gpus, peak = gpus_of(assignment.config, assignment.plan), self._peak_flops
        self.peak_memory = peak_memory(self._device) or 0
        first = logged.samples.start if assignment.config.train.batch_tolerance else None
        metrics_with = partial(_metrics, logged, gpus, peak, first)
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
        if assignment.rank == assignment.world_size - 1:
            self._stream = self._stream or torch.cuda.Stream()
            named = {**logged.losses, GRAD_NORM: logged.grad_norm, VALID_LOSS: self._valid_loss}
            tensors = {name: value for name, value in named.items() if isinstance(value, Tensor)}
            copies = HostCopies(tensors, self._stream)
        self._valid_loss, self._valid_seconds, self.save_seconds = None, 0.0, 0.0

        def completed() -> StepDone:
            metrics = metrics_with(copies.result()) if copies else done.step_metrics
            return replace(done, step_metrics=metrics, own_seconds=own_seconds())

        self._waiting[step] = self._thread.submit(completed)
        return done

    def result_of(self, step: int) -> StepResult:
        """Wait for the loss and gradient norm of an unreported step, which the last rank has."""
        return self._waiting[step].result().step_metrics.as_result(step)

    def news(self) -> Callable[[], bytes]:
        """Return a function that serializes the step metrics not yet sent to the other ranks."""
        fresh = [done for step, done in self._waiting.items() if step > self._announced]
        self._announced = max(self._waiting, default=self._announced)
        return lambda: msgspec.msgpack.encode(
            {d.result().step: d.result().step_metrics for d in fresh}
        )

    def receive(self, news: bytes) -> None:
        """Store the step metrics, such as the loss, that the last rank sent to all other ranks."""
        self._metrics |= msgspec.msgpack.decode(news, type=dict[int, StepMetrics])

    def wait_for_gpu(self) -> None:
        """Wait until the background thread has stopped using the GPU."""
        for pending in self._waiting.values():
            pending.result()

    def close(self) -> None:
        """End the background thread, once the GPU is idle."""
        if "_thread" in vars(self):
            self._thread.shutdown()

    def report(self, committed: int, *, is_saved: bool = False) -> list[StepDone]:
        """Send the controller the reports of all steps up to `committed`, and return them.

        Steps whose metrics have not arrived yet are reported later. `is_saved` is true if step
        `committed` is safe in a checkpoint, in which case it may not be in an in-memory snapshot
        yet.
        """
        awaited, reported = self._assignment.reports_for_all, []
        for step in [step for step in self._metrics if step <= committed]:
            metrics, waiting = self._metrics.pop(step), self._waiting.pop(step, None)
            if waiting is not None:
                done = replace(waiting.result(), step_metrics=metrics, awaited=awaited)
                is_own = (step, done.generation) == (committed, self._assignment.plan.generation)
                done = replace(done, is_saved=is_saved and is_own)
                (self._link.send if awaited else self._link.send_later)(done)
                reported.append(done)
        return reported


def _metrics(
    logged: Logged, gpus: int, peak: float | None, first: int | None, tensors: dict[str, Tensor]
) -> StepMetrics:
    """Return a step's metrics. The loss is the first value that the loss function reports."""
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
        first_sample=first,
        flops=logged.flops,
        gpus=gpus,
        peak_flops=peak,
    )
