"""What one worker trains: a GPT on megatron-core, with the state of the slot that it fills.

Where a plan changes this slot's layout, what the slot lacks is received beside the present state,
which stays valid until the runtime calls `promote`, once every worker has received its own. Then
the next state takes its place, without a second copy of what stays. Where a plan leaves the
replica's layout as it is, state and model stay, and the slot only sends. `trainer.step.resharding`
exchanges the state, `trainer.step.restoring` reads it from a checkpoint, and `trainer.step.loop`
runs the steps on it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier, saved_tensors
from everstep.elastic.protocol.messages import Seal, StepFigures
from everstep.elastic.protocol.plan import Plan, StateSource
from everstep.elastic.protocol.salvage import StepShare
from everstep.elastic.worker.trainable import StepOutcome
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.model_shape import EMBEDDING
from everstep.ntp.layout.parts import Part
from everstep.ntp.layout.stages import (
    Chunk,
    TransformerImplementation,
    copied_names,
    stage_chunks,
    stage_specs,
)
from everstep.ntp.layout.sync_plan import plan_sync
from everstep.ntp.model.layers import bind_parameters, build_chunk
from everstep.ntp.model.local_shards import LocalShards
from everstep.ntp.model.megatron_layers import ModelNumerics
from everstep.ntp.model.pipeline import ForwardBackward
from everstep.ntp.reshard.chunks import TransferLimits
from everstep.ntp.reshard.layout_change import LayoutChange
from everstep.ntp.sync.bucket_sync import SyncGroups
from everstep.ntp.sync.grad_sync import GradientSync
from everstep.ntp.sync.parameter_gather import ParameterGather
from everstep.trainer.checkpoint.saved_job import SlotState
from everstep.trainer.checkpoint.saver import Saver
from everstep.trainer.config.run import RunConfig, model_shape
from everstep.trainer.data.sampling import format_digest
from everstep.trainer.rerun.runtime import Reruns
from everstep.trainer.rerun.spike import Bounds, SpikeDetector
from everstep.trainer.rerun.state_check import HeldState, StateCheck
from everstep.trainer.step.held_parts import HeldPart, weights_digests
from everstep.trainer.step.initial_weights import initialize
from everstep.trainer.step.loss_scale import LossScale, initial_scale
from everstep.trainer.step.optim import adam_settings
from everstep.trainer.step.resharding import Resharding
from everstep.trainer.step.restoring import Restoring
from everstep.trainer.step.schedule import schedule_of
from everstep.trainer.step.shard_state import (
    ModelBuffers,
    ShardState,
    SlotBuffers,
    state_dtype,
)

DTYPES = {
    "float64": torch.float64,
    "float32": torch.float32,
    "bfloat16": torch.bfloat16,
    "float16": torch.float16,
}


MOST_UNSEALED = 16
"""Saves whose manifests may still be written; there are hardly ever more than two."""


class Vote(NamedTuple):
    """Fields of the commit vote; each is the sum over all ranks.

    Gradients are sums over tokens, so `square_norm` is that of the summed gradient. The digest's
    halves are exact as long as a batch has at most 2**21 samples. Four fields count ranks: those
    that were asked to stop after this step, those that were asked for a checkpoint of either tier,
    and those that still write their share of one.

    `informed` ranks know enough steps to say what is believed of this one; the three fields before
    it are sums over these. `skipped` is set behind the vote: the step has no update, whatever its
    numbers are.
    """

    square_norm: float
    loss_sum: float
    tokens: float
    digest_upper: float
    digest_lower: float
    pause: float
    save: float
    save_locally: float
    writing: float
    loss_bounds: float = 0.0
    norm_bounds: float = 0.0
    spikes: float = 0.0
    informed: float = 0.0
    valid_loss_sum: float = 0.0
    valid_tokens: float = 0.0
    skipped: float = 0.0

    @property
    def bounds(self) -> Bounds | None:
        """What is believed of the step; None where no rank knows."""
        if not self.informed:
            return None
        return Bounds(self.loss_bounds / self.informed, self.norm_bounds / self.informed)

    @property
    def in_a_row(self) -> int:
        """How many steps right before this one were spikes, as far as a rank knows."""
        return round(self.spikes / self.informed) if self.informed else 0

    @property
    def loss(self) -> float:
        """The mean loss."""
        return self.loss_sum / self.tokens

    @property
    def valid_loss(self) -> float | None:
        """The mean loss on validation data; None where the step does not measure it."""
        return self.valid_loss_sum / self.valid_tokens if self.valid_tokens else None

    @property
    def saves(self) -> frozenset[Tier]:
        """The tiers for which a checkpoint was asked for."""
        asked = {Tier.SHARED: self.save, Tier.LOCAL: self.save_locally}
        return frozenset(tier for tier, ranks in asked.items() if ranks)

    @property
    def grad_norm(self) -> float:
        """Norm of the gradient of the mean loss."""
        return math.sqrt(self.square_norm) / self.tokens if self.is_finite else math.nan

    @property
    def is_finite(self) -> bool:
        """Whether loss and gradients are numbers."""
        return math.isfinite(self.square_norm) and math.isfinite(self.loss_sum)


@dataclass(frozen=True, slots=True)
class TrainState:
    """All that one slot trains with under one plan: model, shards, gradient sync, optimizer, and
    what is done about wrong numbers."""

    plan: Plan
    place: Coordinate
    state: SlotBuffers
    held: tuple[HeldPart, ...]
    chunks: tuple[nn.Module, ...]
    passes: ForwardBackward
    sync: GradientSync
    gather: ParameterGather | None
    reruns: Reruns
    check: StateCheck

    @property
    def gives_loss(self) -> bool:
        """Whether this rank reports the loss of its replica."""
        is_last = self.place.stage == self.plan.stages - 1
        return is_last and self.place.slot == self.state.layout.active[0]

    def share(self, step: int, replica: int | None = None) -> StepShare:
        """The samples of this replica, or of another one, in `step`."""
        wanted = self.place.replica if replica is None else replica
        return next(share for number, share in self.plan.shares(step) if number == wanted)


@dataclass(frozen=True, slots=True)
class NextState:
    """What becomes the TrainState of a plan: the state of each part that is held, or what was
    received of it.

    `chunks` have no parameters yet, unless the model `stays`.
    """

    plan: Plan
    place: Coordinate
    parts: Mapping[Part | None, ShardState | LayoutChange]
    chunks: tuple[nn.Module, ...]
    loss_scale: LossScale
    stays: bool = False


class Training:
    """Implements `elastic.worker.trainable.Trainable` for a GPT on megatron-core.

    Without a `saver`, no checkpoint is ever asked for. `token` is that of the job, and
    `data_seconds` says how long the step waited for data. `spikes` knows the newest steps, and
    `sums` the run of the step in flight.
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
    ) -> None:
        self._data_seconds = data_seconds
        self._saver = saver
        self._config = config
        self._groups = groups
        self._device = device
        self._in_optimizer = in_optimizer
        self._shape = model_shape(config)
        self._numerics = model_numerics(config)
        self._resharding = Resharding(
            groups,
            TransferLimits(
                chunk_bytes=config.train.reshard_chunk_bytes,
                timeout_seconds=config.health.collective_timeout_seconds,
            ),
            state_dtype(self._numerics.dtype),
            device,
        )
        self._restoring = Restoring(
            groups,
            config.checkpoint.location,
            saved_tensors(
                self._shape,
                config.parallel.pipeline,
                config.parallel.virtual_pipeline,
                config.parallel.sequence_parallel,
            ),
            config.health.progress_initial_seconds,
            device,
            token,
        )
        self._current: TrainState | None = None
        self._next: NextState | None = None
        self.loss_scale = initial_scale(config.train)
        # Those of saved steps, for their manifests.
        self._saved_scales: dict[int, LossScale] = {}
        self.spikes = SpikeDetector(config.spike)
        self.sums = PartialSums(state_dtype(self._numerics.dtype))
        if config.rerun.mode != "disabled":
            groups.tensor.sums = self.sums

    @property
    def current(self) -> TrainState:
        """The state that steps run on."""
        assert self._current is not None, "no plan was adopted yet"
        return self._current

    @property
    def loss_factor(self) -> float:
        """By what the losses of the step in flight are multiplied for its gradients."""
        return self.loss_scale.factor(self._config.train)

    @property
    def _has_loss_scale(self) -> bool:
        return self._config.train.dtype == "float16"

    def is_overflow(self, vote: Vote) -> bool:
        """Whether a step is not finite because the loss scale was too large, which then falls."""
        falls = self.loss_scale.value > self._config.train.min_loss_scale
        return self._has_loss_scale and falls and not vote.is_finite

    def apply(self, step: int, vote: tuple[float, ...]) -> None:
        """Clip and apply the summed gradients of `step`; nothing where they are not finite, or the
        vote says so."""
        fields = Vote(*vote)
        if fields.is_finite and not fields.skipped:
            self._update(step, fields)
        self.current.check.updated(step)
        if self._has_loss_scale:
            self.loss_scale = self.loss_scale.after(fields.is_finite, self._config.train)
        self._learn(step, fields)
        self._prepare_to_save()

    def _learn(self, step: int, fields: Vote) -> None:
        """Remember the figures of a step, behind the warm-up, whose curves are different."""
        if not fields.is_finite or step < self._config.train.warmup_steps:
            return
        bounds, loss, norm = fields.bounds, fields.loss, fields.grad_norm
        is_spike = bounds is not None and (loss > bounds.loss or norm > bounds.grad_norm)
        self.spikes.observe(loss, norm, fields.in_a_row + 1 if is_spike else 0)

    def _update(self, step: int, fields: Vote) -> None:
        if self._saver is not None:
            self._saver.wait_for_copy()
        train = self._config.train
        clip = min(1.0, train.clip_grad / (fields.grad_norm + 1e-6)) if train.clip_grad else 1.0
        rate = schedule_of(train).rate(step)
        scale = clip / fields.tokens / self.loss_factor
        for number, each in enumerate(self.current.held):
            each.update(step, rate, scale, (lambda: None) if number else self._in_optimizer)

    def describe(self, step: int, vote: tuple[float, ...]) -> StepOutcome:
        """Describe `step`, which was just applied."""
        fields = Vote(*vote)
        every = self._config.train.weights_digest_every
        digests: list[int] = []
        replicated = None
        last = step == self._config.train.steps - 1
        if every and (last or (step + 1) % every == 0):
            current = self.current
            holders, replica = current.plan.holders, current.place.replica
            digests, replicated = weights_digests(current.held, holders, replica)
        figures = StepFigures(
            loss=fields.loss,
            grad_norm=fields.grad_norm,
            tokens=int(fields.tokens),
            sample_digest=format_digest(int(fields.digest_upper), int(fields.digest_lower)),
            valid_loss=fields.valid_loss,
            loss_scale=self.loss_scale.value if self._has_loss_scale else None,
            learning_rate=schedule_of(self._config.train).rate(step),
        )
        return StepOutcome(
            figures,
            digests[0] if digests else None,
            replicated,
            self.current.reruns.difference,
            self._data_seconds(),
            tuple(digests[1:]),
        )

    def donate(self, plan: Plan, place: Coordinate) -> None:
        """Send what others need of the shards held at `place`, which `plan` does not fill."""
        for each in self.current.held:
            self._resharding.send(plan, place, each.state)
        self._agree_on_loss_scale(self.loss_scale)

    def reshard(self, plan: Plan, place: Coordinate) -> None:
        """Receive what this slot lacks for `plan` beside the present shards, which stay valid."""
        layout = plan.layout.replica(place.replica)
        current = self._current
        if current is not None and current.place == place and current.state.layout == layout:
            # Nothing changes for this replica: keep the model, and all that it still holds.
            held = self._exchanged(plan, place, stays=True)
            scale = self._agree_on_loss_scale(self.loss_scale)
            self._next = NextState(plan, place, held, current.chunks, scale, stays=True)
            return
        if plan.state_source is not StateSource.PEERS:
            self.spikes.forget()
        scale = initial_scale(self._config.train)
        fresh: dict[Part | None, ShardState] = {}
        if plan.state_source is not StateSource.PEERS:
            fresh = {
                part: self._state_of(plan, place, part)
                for part in plan.parts
                if plan.holds(place.replica, part)
            }
        parts: Mapping[Part | None, ShardState | LayoutChange] = fresh
        match plan.state_source:
            case StateSource.INITIALIZE:
                model = self._config.model
                seed, layers = self._config.train.seed, model.num_layers
                for state in fresh.values():
                    initialize(state, seed, model.init_method_std, layers, plan.draws_by_counters)
            case StateSource.CHECKPOINT:
                manifest = self._restoring.read(plan, place, tuple(fresh.values()))
                known = manifest is not None and manifest.loss_scale
                scale = self._agree_on_loss_scale(LossScale(*known) if known else None)
                for state in fresh.values():
                    self._resharding.hand_out(plan, place, state)
                    state.publish()
            case StateSource.PEERS:
                parts = self._exchanged(plan, place, stays=False)
                scale = self._agree_on_loss_scale(self.loss_scale if current else None)
        models = tuple(
            build_chunk(
                self._shape,
                self._numerics,
                chunk,
                layout.shards,
                place.slot,
                layout.degree,
                self._groups.tensor,
                self._device,
            )
            for chunk in self._chunks_of(place.stage)
        )
        self._next = NextState(plan, place, parts, models, scale)

    def _exchanged(
        self, plan: Plan, place: Coordinate, *, stays: bool
    ) -> dict[Part | None, ShardState | LayoutChange]:
        """Receive what this slot lacks of each part, and send what others need of those that it
        had.

        `stays`: its layout does not change.
        """
        current = self._current
        before = {each.part: each.state for each in current.held} if current is not None else {}
        found: dict[Part | None, ShardState | LayoutChange] = {}
        for part in plan.parts:
            had = before.get(part)
            if current is not None and had is not None:
                if stays and plan.holds(place.replica, part):
                    self._resharding.send(plan, place, had)
                    found[part] = had
                    continue
                if not plan.holds(place.replica, part):
                    self._resharding.send(plan, current.place, had)
                    continue
            if plan.holds(place.replica, part):
                layout = plan.layout.replica(place.replica)
                specs = self._specs_of(place.stage)
                shards = LocalShards(specs, layout.shards, place.slot, part)
                held = (current.place, had) if current is not None and had is not None else None
                found[part] = self._resharding.receive(plan, place, shards, held)
        return found

    def _agree_on_loss_scale(self, known: LossScale | None) -> LossScale:
        """The loss scale that some ranks of the meeting group know; all of them take part."""
        if not self._has_loss_scale:
            return self.loss_scale
        fields = torch.tensor(known or (0.0, 0, -math.inf), dtype=torch.float64)
        fields = fields.to(self._device)
        dist.all_reduce(fields, dist.ReduceOp.MAX, group=self._groups.meeting)
        value, fine, left = self._groups.meeting.read_together(fields).tolist()
        if not value:
            return initial_scale(self._config.train)
        return LossScale(value, int(fine), int(left))

    def promote(self) -> None:
        """Switch to the state received last."""
        self.drop_save()
        following, self._next = self._next, None
        assert following is not None, "a plan is promoted once its state is received"
        plan, place = following.plan, following.place
        self.loss_scale = following.loss_scale
        present = self._current
        # Messages that refer to gradients, and the buffers of the optimizer, go first.
        self._current = None
        model = present.state if present is not None and following.stays else None
        kept: dict[Part | None, HeldPart] = {}
        before: dict[Part | None, ShardState] = {}
        if present is not None:
            if model is None:
                present.state.free_volatile()
            before = {each.part: each.state for each in present.held}
            kept = {e.part: e for e in present.held if following.parts.get(e.part) is e.state}
        del present
        states: dict[Part | None, ShardState] = {}
        for part, each in following.parts.items():
            if isinstance(each, LayoutChange):
                old = before.pop(part, None)
                if old is not None and part is not None:
                    old.free_volatile()
                persistent = each.complete(old.flat if old is not None else None)
                each = self._state_of(plan, place, part, persistent)
            states[part] = each
        del before
        if model is None:
            model = state = states.get(None) or self._buffers_of(plan, place)
            bind_parameters(
                following.chunks,
                state.shards,
                state.parameters,
                state.gradients,
                self._numerics.implementation,
                self._accumulated,
            )
        settings = adam_settings(self._config.train)
        held = tuple(
            kept.get(part) or HeldPart(part, each, model, settings) for part, each in states.items()
        )
        self._current = self._joined(plan, place, model, held, following.chunks)

    def discard(self) -> None:
        """Drop the state received last, if any."""
        self._next = None

    def release(self) -> None:
        """Drop all state: others go on without this worker."""
        self._current = self._next = None

    @property
    def is_writing(self) -> bool:
        """Whether the share of an earlier checkpoint is still written."""
        return self._saver is not None and self._saver.is_busy

    def save(self, checkpoint: CheckpointId, tiers: frozenset[Tier]) -> None:
        """Write this slot's share of `checkpoint`, of the present state, for these tiers."""
        assert self._saver is not None, "checkpoints are off"
        self._prepare_to_save()
        if self._has_loss_scale:
            self._saved_scales[checkpoint.step] = self.loss_scale
            if len(self._saved_scales) > MOST_UNSEALED:
                del self._saved_scales[min(self._saved_scales)]
        self._saver.save(checkpoint, tiers)

    def _prepare_to_save(self) -> None:
        if self._saver is not None:
            current = self.current
            states = [
                SlotState(each.state.shards, each.state.persistent, self._owns(each.part))
                for each in current.held
            ]
            self._saver.prepare(current.plan.layout, current.place, states)

    def _owns(self, part: Part | None) -> bool:
        """Whether this replica writes a part, of all that hold it."""
        plan, place = self.current.plan, self.current.place
        return part is None or plan.holders[part.number][0] == place.replica

    def drop_save(self) -> None:
        """Give up what `save` has begun, if anything."""
        if self._saver is not None:
            self._saver.drop()

    def seal(self, plan: Plan, seal: Seal) -> None:
        """Make the checkpoint complete that was saved under `plan`; called in any thread."""
        assert self._saver is not None, "checkpoints are off"
        self._saver.seal(plan.layout, seal, self._saved_scales.get(seal.checkpoint.step))

    def abandon(self) -> None:
        """Drop the gradient sync of a step that was given up."""
        if self._current is not None:
            self._current.sync.abandon()

    def gather_parameters(self) -> None:
        """Get the parameters that other replicas have updated. Raises RuntimeError when a peer is
        lost; nothing is lost by that."""
        if self.current.gather is not None:
            self.current.gather.run()
            # What is computed with parameters that never came is not to be kept.
            self._groups.stage.settle(self._device)

    def begin_gradients(self, step: int) -> None:
        """Begin `step`, with the gradients that the plan keeps of it, or with none."""
        plan, place, state = self.current.plan, self.current.place, self.current.state
        if step != plan.resume_step or not plan.kept_from(place.replica):
            state.clear_gradients()
        elif place.stage > 0 and (tied := self._tied_gradient()) is not None:
            # The first stage keeps the sum of both; adding it once more would count it twice.
            tied.zero_()

    def sum_tied_gradients(self) -> None:
        """Give both stages that hold a tied weight the sum of its gradients in them.

        This comes before the boundary, as it is between stages of one replica: after it, a stage
        could wait for one that stopped because another replica was lost.
        """
        tied = self._tied_gradient()
        if tied is not None:
            self.current.passes.sum_tied(tied)

    def _tied_gradient(self) -> Tensor | None:
        """The gradient of a weight that another stage holds too; None without such a weight."""
        state = self.current.state
        if self._is_tied_across_stages:
            for placement in state.shards.placements:
                if placement.spec.name == EMBEDDING:
                    return state.shards.tensor(state.gradients, placement)
        return None

    def _accumulated(self, name: str) -> None:
        """Called when a backward pass has added to the gradient of a tensor."""
        # A tied weight is complete only once its two stages' gradients are summed.
        if name != EMBEDDING or not self._is_tied_across_stages:
            self.current.sync.ready(name)

    def _joined(
        self,
        plan: Plan,
        place: Coordinate,
        state: SlotBuffers,
        held: tuple[HeldPart, ...],
        chunks: tuple[nn.Module, ...],
    ) -> TrainState:
        """The TrainState of `plan` on these buffers, and the parts that are held."""
        train = self._config.train
        gather = None
        if plan.holders:
            gather = ParameterGather(
                plan.layout,
                plan.holders,
                place.slot_ref,
                state.specs,
                state.shards,
                state.parameters,
                plan.stage_ranks(),
                self._groups.stage,
            )
        sync = GradientSync(
            plan_sync(plan.layout),
            plan.layout,
            place.slot_ref,
            plan.stage_ranks(),
            state.shards,
            SyncGroups(self._groups.stage, self._groups.home),
            contributes_replicated=place.slot == state.layout.active[0],
            bucket_bytes=train.gradient_bucket_bytes,
            apart=frozenset({EMBEDDING}) if self._is_tied_across_stages else frozenset(),
        )
        return TrainState(
            plan=plan,
            place=place,
            state=state,
            held=held,
            chunks=chunks,
            passes=ForwardBackward(
                chunks,
                self._groups.tensor,
                self._groups.pipeline,
                self._device,
                self._groups.tensor.sums,
            ),
            sync=sync,
            gather=gather,
            reruns=Reruns(
                self._config.rerun,
                self._config.spike.patience,
                # Rounding errors grow like a random walk in a sum.
                math.sqrt(torch.finfo(self._numerics.dtype).eps),
                plan,
                place,
                self._groups,
                self._device,
                self.sums,
            ),
            check=StateCheck(
                self._config.sdc.every_steps,
                HeldState(None, (state.gradients,), state.shards.sharded)
                if self._config.sdc.check_reduced
                else None,
                plan,
                place,
                [
                    HeldState(each.part, each.state.persistent, each.state.shards.sharded)
                    for each in held
                ],
                HeldState(None, (state.parameters,), state.shards.sharded)
                if plan.holders
                else None,
                self._groups,
                self._device,
            ),
        )

    @property
    def _is_tied_across_stages(self) -> bool:
        return self._shape.tied and self._config.parallel.pipeline > 1

    def _buffers_of(self, plan: Plan, place: Coordinate) -> ModelBuffers:
        """Buffers for the model of `place`, whose optimizer has other ones."""
        return ModelBuffers(
            self._specs_of(place.stage),
            plan.layout.replica(place.replica),
            place.slot,
            self._numerics.dtype,
            self._device,
            copied_names(self._shape, self._chunks_of(place.stage)),
        )

    def _state_of(
        self,
        plan: Plan,
        place: Coordinate,
        part: Part | None,
        persistent: Sequence[Tensor] | None = None,
    ) -> ShardState:
        """The state of a part at `place`, with these master parameters and moments, if any."""
        dtype = self._numerics.dtype
        return ShardState(
            self._specs_of(place.stage),
            plan.layout.replica(place.replica),
            place.slot,
            # The model has a copy of its own.
            dtype if part is None else state_dtype(dtype),
            self._device,
            copied_names(self._shape, self._chunks_of(place.stage)),
            persistent,
            part,
        )

    def _specs_of(self, stage: int) -> tuple[TensorSpec, ...]:
        sequence_parallel = self._config.parallel.sequence_parallel
        return stage_specs(self._shape, self._chunks_of(stage), sequence_parallel)

    def _chunks_of(self, stage: int) -> tuple[Chunk, ...]:
        parallel = self._config.parallel
        return stage_chunks(self._shape.layers, parallel.pipeline, stage, parallel.virtual_pipeline)


def model_numerics(config: RunConfig) -> ModelNumerics:
    """The settings of the model besides its shape."""
    model = config.model
    return ModelNumerics(
        dtype=DTYPES[config.train.dtype],
        max_sequence_length=config.train.seq_length,
        rms_norm=model.normalization == "RMSNorm",
        norm_epsilon=model.layernorm_epsilon,
        rotary_base=model.rotary_base,
        rotary_percent=model.rotary_percent,
        activation=model.activation,
        sequence_parallel=config.parallel.sequence_parallel,
        recompute=model.recompute_granularity,
        implementation=TransformerImplementation(model.transformer_impl),
    )
