"""The model that one worker trains: a megatron-core GPT with the state of the worker's TP rank.

This module resets and applies a step's gradients, and saves the state.
`trainer.own_loop.step.layout_switch` carries the state from plan to plan, and
`trainer.own_loop.step.loop` runs the steps on it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import torch
from torch import Tensor

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.data_order import data_step
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.messages import Finalize, StepMetrics
from everstep.ntp.layout.model_metadata import EMBEDDING
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.trainer.config.ramp import batch_size
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schedule import rates_of, schedule_at
from everstep.trainer.config.stages import stage_at
from everstep.trainer.own_loop.checkpoint.saved_job import SlotState
from everstep.trainer.own_loop.checkpoint.saver import Saver
from everstep.trainer.own_loop.config.ramp import deferred_samples
from everstep.trainer.own_loop.data.sampling import format_digest
from everstep.trainer.own_loop.script.task import Task
from everstep.trainer.own_loop.step.layout_switch import LayoutSwitch
from everstep.trainer.own_loop.step.vote import Vote
from everstep.trainer.own_loop.worker.trainable import StepOutcome
from everstep.trainer.process.gpu_metrics import gpus_of, peak_flops, peak_memory

MAX_UNFINALIZED = 16
"""The most checkpoints that may be waiting for their manifests. There are rarely more than two."""


class Training(LayoutSwitch):
    """A worker's megatron-core GPT model and optimizer, with methods to update and save them.

    This implements `trainer.own_loop.worker.trainable.Trainable`. `saver` is None if checkpoints
    are off. `token` is the job's authentication token, and `data_seconds` returns how long the step
    waited for data. `on_step` is called after each optimizer step, and returns the text that the
    script's callback printed.
    """

    def __init__(
        self,
        config: RunConfig,
        groups: ProcessGroups,
        device: torch.device,
        in_optimizer: Callable[[], None],
        saver: Saver | None = None,
        token: str = "",
        data_seconds: Callable[[], float] = lambda: 0.0,
        task: Task | None = None,
        on_step: Callable[[int, StepMetrics], str] = lambda _step, _metrics: "",
    ) -> None:
        super().__init__(config, groups, device, token, task or Task(config))
        self._data_seconds = data_seconds
        self._on_step = on_step
        self._saver = saver
        self._in_optimizer = in_optimizer
        self._peak_flops = peak_flops(config, device, self._definition.config)
        self._flops_per_token = cache(self._model.flops_per_token)
        # The learning rates of the step that was applied last.
        self._rates: list[float] = []
        # The loss scales of saved steps, for their manifests.
        self._saved_scales: dict[int, tuple[float, ...]] = {}

    @property
    def loss_factor(self) -> float:
        """The factor that multiplies the current step's losses before backward."""
        return self.loss_scale.factor(self.stage.train)

    def is_overflow(self, vote: Vote) -> bool:
        """Return whether a step is not finite because of a loss scale that can still be lowered."""
        falls = self.loss_scale.value > self._config.train.min_loss_scale
        return self._has_loss_scale and falls and not vote.is_finite

    def enter_stage(self, step: int) -> bool:
        """Switch to the training stage of `step`, and return whether the computation changes.

        If more than the learning rate changes, earlier step times and losses are not comparable.
        """
        current, before = self.current, self.stage
        self.stage = now = stage_at(current.train, step)
        if now.computes_like(before):
            return False
        self._link(current.plan, current.place, current.chunks)
        self.spikes.forget()
        return True

    def apply(self, step: int, vote: tuple[float, ...]) -> None:
        """Clip and apply the all-reduced gradients, unless they are not finite or are skipped."""
        fields = Vote.of(vote)
        train, plan = self.current.train, self.current.plan
        self._rates = rates_of(
            train, step, deferred_samples(train, plan, step) + self.loss_scale.samples
        )
        if fields.is_finite and not fields.skipped:
            self._update(step, fields)
        self.current.check.updated(step)
        if self._has_loss_scale:
            samples = batch_size(train, step) if plan.first_of(step) is None else plan.size_of(step)
            self.loss_scale = self.loss_scale.after(fields.is_finite, train, samples)
        self._learn(step, fields)
        self._prepare_to_save()

    def _learn(self, step: int, fields: Vote) -> None:
        """Pass a step's loss and gradient norm to the spike detector.

        Steps in the learning rate warm-up are skipped, because their losses are not typical.
        """
        origin, rates = schedule_at(self.current.train, step)
        updates = step - (origin or self.loss_scale.overflows)
        if not fields.is_finite or updates < rates.warmup_steps:
            return
        bounds, loss, norm = fields.bounds, fields.loss, fields.grad_norm
        is_spike = bounds is not None and bounds.exceeded_by(loss, norm) is not None
        self.spikes.observe(loss, norm, fields.in_a_row + 1 if is_spike else 0)

    def _update(self, step: int, fields: Vote) -> None:
        if self._saver is not None:
            self._saver.wait_for_copy()
        train = self._config.train
        clip = min(1.0, train.clip_grad / (fields.grad_norm + 1e-6)) if train.clip_grad else 1.0
        rates, updates = self._rates, step - self.loss_scale.overflows
        scale = clip / (fields.tokens or 1) / self.loss_factor
        for number, optimizer in enumerate(self.current.held):
            optimizer.update(
                updates, rates, scale, (lambda: None) if number else self._in_optimizer
            )

    def describe(self, step: int, vote: tuple[float, ...]) -> StepOutcome:
        """Return the metrics and weight checksums of `step`, right after its optimizer update."""
        fields = Vote.of(vote)
        every = self._config.train.weights_digest_every
        digests: list[tuple[int, int]] = []
        last = step == self._config.train.steps - 1
        if every and (last or (step + 1) % every == 0):
            digests = [optimizer.digest.parts() for optimizer in self.current.held]
        own, replicated = digests[0] if digests else (None, None)
        train, plan, sums = self.current.data_train, self.current.plan, vote[len(fields) :]
        names = [*self.task.metrics, *(f"valid {name}" for name in self.task.metrics)]
        varies = train.batch_ramp or train.stages
        samples = batch_size(train, data_step(step, plan.left_out)) if varies else None
        if (first := plan.first_of(step)) is not None:
            samples = plan.size_of(step)
        length = (stage := stage_at(self.current.train, step)).train.seq_length
        positions = (samples or train.global_batch_size) * length
        metrics = StepMetrics(
            loss=fields.loss,
            grad_norm=fields.grad_norm,
            tokens=int(fields.tokens),
            sample_digest=format_digest(int(fields.digest_upper), int(fields.digest_lower)),
            valid_loss=fields.valid_loss,
            loss_scale=self.loss_scale.value if self._has_loss_scale else None,
            learning_rate=self._rates[0],
            samples=samples,
            first_sample=first,
            stage=stage.number if train.stages else None,
            flops=positions * self._flops_per_token(length),
            gpus=gpus_of(self._config, plan),
            peak_flops=self._peak_flops,
            metrics=tuple(
                (name, total / count)
                for name, total, count in zip(names, sums[::2], sums[1::2], strict=True)
                if count
            ),
        )
        printed = self._on_step(step, metrics)
        return StepOutcome(
            metrics,
            own,
            replicated,
            self.current.reruns.difference,
            self._data_seconds(),
            tuple(digest for digest, _ in digests[1:]),
            printed,
            peak_memory(self._device),
        )

    def promote(self) -> None:
        """Switch to the shards received for the new layout, and abandon any save in progress."""
        self.drop_save()
        super().promote()

    @property
    def is_writing(self) -> bool:
        """Whether this TP rank's shard of an earlier checkpoint is still being written."""
        return self._saver is not None and self._saver.is_busy

    def save(self, checkpoint: CheckpointId, tiers: frozenset[Tier]) -> None:
        """Start to write this rank's shard of `checkpoint` to the storage `tiers`."""
        assert self._saver is not None, "Checkpoints are off."
        self._prepare_to_save()
        if self._has_loss_scale:
            self._saved_scales[checkpoint.step] = self.loss_scale.record
            if len(self._saved_scales) > MAX_UNFINALIZED:
                del self._saved_scales[min(self._saved_scales)]
        self._saver.save(checkpoint, tiers)

    def _prepare_to_save(self) -> None:
        if self._saver is not None:
            plan, place, dense = self.current.plan, self.current.place, self.current.state
            states = [SlotState(dense.shards, dense.persistent, plan.holders)]
            if plan.experts is not None:
                own = self.current.held[1].state
                ep_group = plan.experts.layout, plan.experts.held[place.slot_ref][0]
                states.append(SlotState(own.shards, own.persistent, ep_group=ep_group))
            self._saver.prepare(plan.layout, place, states)

    def drop_save(self) -> None:
        """Abandon the save in progress, if there is one."""
        if self._saver is not None:
            self._saver.drop()

    def finalize(self, plan: OwnLoopPlan, finalize: Finalize) -> None:
        """Start writing the manifest that completes a checkpoint saved under `plan`.

        Any thread may call this.
        """
        assert self._saver is not None, "Checkpoints are off."
        scale = self._saved_scales.get(finalize.checkpoint.step)
        self._saver.finalize(plan.layout, finalize, scale, plan.trial or plan.update)

    def abandon(self) -> None:
        """Cancel the data-parallel gradient reduction of a step that will not be completed."""
        if self._current is not None:
            self._current.sync.abandon()

    def begin_gradients(self, step: int) -> None:
        """Zero the gradients for `step`, unless it reuses gradients from before a failure."""
        plan, place = self.current.plan, self.current.place
        if step != plan.resume_step or not plan.kept_from(place.replica):
            self.current.clear_gradients()
        elif place.stage > 0 and (tied := self._tied_gradient()) is not None:
            # The first stage keeps the sum of both stages, which must not be added a second time.
            tied.zero_()

    def sum_tied_gradients(self) -> None:
        """Sum the gradients of a tied weight between the two pipeline stages that hold it.

        Call this right after backward, before the ranks check whether another replica has failed.
        Otherwise one stage could stop for that failure while the other still waits for it here.
        """
        tied = self._tied_gradient()
        if tied is not None:
            self.current.passes.sum_tied(tied)

    def _tied_gradient(self) -> Tensor | None:
        """Return the embedding's gradient if it is tied across pipeline stages, or else None."""
        if self._is_tied_across_stages and any(
            e.name == EMBEDDING for e in self.current.state.specs
        ):
            return self.current.held[0].gradient(EMBEDDING)
        return None
