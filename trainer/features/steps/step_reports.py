"""Reports committed steps to the controller, and the progress between two commits.

Only the last rank is certain to have the loss, and only on its GPU. That rank copies a step's
metrics to the host during the next step, compares them with the loss curve so far, and sends both
to the other ranks in their next vote (`votes`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property, partial
from typing import Any

import msgspec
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
from everstep.trainer.features.numerics import loss_history
from everstep.trainer.features.numerics.judging.loss_curve import LossCurve, Point, Reading
from everstep.trainer.features.numerics.readings import METRICS
from everstep.trainer.features.steps.loop import Logged
from everstep.trainer.hooks import library

GRAD_NORM = "grad norm"
VALID_LOSS = "validation loss"


class StepReports:
    """The steps that this rank has not yet reported to the controller, oldest first.

    `peak_memory` is this rank's peak GPU memory after its newest step, and `save_seconds` is the
    time for which saves have blocked it since.
    """

    def __init__(self, assignment: RankContext, link: AgentLink) -> None:
        self._assignment = assignment
        self._link = link
        self._waiting: dict[int, Future[StepDone]] = {}
        self._received: dict[int, tuple[StepMetrics, Reading]] = {}
        self._has_loss = assignment.rank == assignment.world_size - 1
        self._curve = self._new_curve()
        self._unsent: dict[int, Reading] = {}
        self.newest: Reading | None = None
        """The latest reading that a vote has brought. `spike_since` is of the same step."""
        self.spike_since: int | None = None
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

    def _new_curve(self) -> LossCurve:
        config = self._assignment.config
        rolls_back = config.rerun.on_correct_result == "rollback"
        return LossCurve(config.spike.model_copy(), rolls_back=rolls_back)

    def follow_settings(self) -> None:
        """Judge the steps from now on by the settings that an update has changed."""
        curve = self._new_curve()

        def switch() -> None:
            for point in self._curve.points:
                curve.add(*point)
            self._curve = curve

        self._thread.submit(switch).result()

    def saved_curve(self) -> dict[str, str]:
        """Return what a snapshot's values must hold for `take_over`."""
        return loss_history.encode(self._curve) if self._has_loss else {}

    def take_over(self, unreported: tuple[StepDone, ...], values: dict[str, Any]) -> None:
        """Continue the previous ranks' loss curve, and queue the reports that they had not sent.

        The arguments come from the snapshot that this rank has loaded, and are empty without one.
        """
        assignment = self._assignment
        now = self._assignment.spec.clock.now()
        if self._has_loss:
            before = unreported[0].step if unreported else assignment.plan.resume_step
            loss_history.restore(self._curve, assignment, values, before)
        for done in unreported:
            own = replace(done, member=assignment.spec.member, own_seconds=0.0, memory=None)
            if assignment.megatron.folder:
                # The step may be from an earlier start, whose plans the controller does not know.
                own = replace(own, generation=assignment.plan.generation, started_at=now, at=now)
                own = replace(own, peak_memory_bytes=None)
            self._waiting[done.step] = self._thread.submit(self._judged_again, own)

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
            return self._judged(whole, has_loss=has_loss, is_skipped=logged.is_skipped)

        self._waiting[step] = self._thread.submit(completed)
        return done

    def _judged(self, done: StepDone, *, has_loss: bool, is_skipped: bool) -> StepDone:
        """Add a step to the loss curve, and note in its report whether a spike lasts."""
        if not self._has_loss:
            return done
        metrics = done.step_metrics
        curve = self._curve
        point = Point(done.step, metrics.loss if has_loss else 0.0, metrics.grad_norm)
        # Megatron skips the update after an overflow in float16, which is part of normal training.
        is_sound = is_skipped or math.isfinite(point.loss + point.grad_norm)
        self._unsent[done.step] = curve.add(*point) if is_sound else curve.not_finite(point)
        return replace(done, step_metrics=replace(metrics, spike_since=curve.spike_since))

    def _judged_again(self, done: StepDone) -> StepDone:
        """Add a step to the loss curve that earlier ranks have accepted."""
        if not self._has_loss:
            return done
        metrics = done.step_metrics
        curve = self._curve
        self._unsent[done.step] = curve.add(done.step, metrics.loss, metrics.grad_norm)
        return replace(done, step_metrics=replace(metrics, spike_since=curve.spike_since))

    def result_of(self, step: int) -> StepResult:
        """Wait for the loss and gradient norm of an unreported step, which the last rank has."""
        return self._waiting[step].result().step_metrics.as_result(step)

    def unsent_metrics(self) -> Callable[[], bytes]:
        """Return a function that serializes the step metrics not yet sent to the other ranks."""
        fresh = {step: done for step, done in self._waiting.items() if step > self._announced}
        self._announced = max(self._waiting, default=self._announced)
        return lambda: msgspec.msgpack.encode(
            {step: (it.result().step_metrics, self._unsent.pop(step)) for step, it in fresh.items()}
        )

    def receive(self, encoded: bytes) -> None:
        """Store the step metrics, such as the loss, that the last rank sent to all other ranks."""
        for step, (metrics, reading) in METRICS.decode(encoded).items():
            if self.newest is None or step > self.newest.point.step:
                self._received[step] = metrics, reading
                self.newest = reading
                self.spike_since = metrics.spike_since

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
        """Report the newest step that all ranks have vouched for, unless it is committed."""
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
