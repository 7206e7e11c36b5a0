"""The model and the state of one slot, and their switch from one layout to the next.

Where a plan changes this slot's layout, what the slot lacks is received beside the present state,
which stays valid until the runtime calls `promote`, once every worker has received its own. Then
the next state takes its place, without a second copy of what stays. Where a plan leaves the
replica's layout as it is, state and model stay, and the slot only sends. `trainer.step.resharding`
exchanges the state, `trainer.step.restoring` reads it from a checkpoint, and `trainer.step.loop`
runs the steps on it.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.elastic.checkpoint.manifest import saved_tensors
from everstep.elastic.protocol.plan import Plan, StateSource
from everstep.ntp.comm.partial_sums import PartialSums
from everstep.ntp.comm.process_groups import ProcessGroups
from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK, TensorSpec
from everstep.ntp.layout.description import EMBEDDING
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.parts import Part
from everstep.ntp.layout.stages import (
    Chunk,
    copied_names,
    stage_chunks,
    stage_specs,
)
from everstep.ntp.layout.sync_plan import plan_sync
from everstep.ntp.model.binding import bind_counters, bind_parameters
from everstep.ntp.model.definition import ModelNumerics
from everstep.ntp.model.global_state import clear_method_caches, forget_group_sizes
from everstep.ntp.model.layers import build_chunk
from everstep.ntp.model.local_shards import LocalShards
from everstep.ntp.model.pipeline import ForwardBackward
from everstep.ntp.model.slot import Slot
from everstep.ntp.reshard.chunks import TransferLimits
from everstep.ntp.reshard.layout_change import LayoutChange
from everstep.ntp.sync.bucket_sync import SyncGroups
from everstep.ntp.sync.grad_sync import GradientSync
from everstep.ntp.sync.parameter_gather import ParameterGather
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.described import described, expert_blocks, sharded
from everstep.trainer.model.provider import definition_of
from everstep.trainer.model.request import request_of
from everstep.trainer.rerun.runtime import Reruns
from everstep.trainer.rerun.spike import SpikeDetector
from everstep.trainer.rerun.state_check import HeldState, StateCheck
from everstep.trainer.script.passes import ScriptPasses
from everstep.trainer.script.running import recipe_of
from everstep.trainer.step.held_parts import HeldPart
from everstep.trainer.step.initial_weights import initialize, own_values, read_initial
from everstep.trainer.step.loss_scale import LossScale, initial_scale
from everstep.trainer.step.optim import adam_settings
from everstep.trainer.step.resharding import Resharding
from everstep.trainer.step.restoring import Restoring
from everstep.trainer.step.shard_state import ModelBuffers, ShardState, SlotBuffers, state_dtype
from everstep.trainer.step.team_experts import ExpertSwitch, TeamExperts
from everstep.trainer.step.team_links import link_to_team
from everstep.trainer.step.train_state import NextState, TrainState

DTYPES = {
    "float64": torch.float64,
    "float32": torch.float32,
    "bfloat16": torch.bfloat16,
    "float16": torch.float16,
}


class LayoutSwitch:
    """What a slot has under the present plan, and what it has received for the next one.

    `token` is that of the job, and `metrics` name those of its script. `spikes` knows the newest
    steps, and `sums` the run of the step in flight.
    """

    def __init__(
        self,
        config: RunConfig,
        groups: ProcessGroups,
        device: torch.device,
        token: str,
        metrics: tuple[str, ...] = (),
    ) -> None:
        self._config = config
        self._groups = groups
        self._device = device
        self._model = sharded(config)
        self._definition = definition_of(request_of(config))
        self._numerics = model_numerics(config)
        self._metrics = metrics
        self._passes: Callable[..., ForwardBackward] = ForwardBackward
        if script := config.script.called:
            whole, length = self._definition.config, config.train.seq_length
            self._passes = partial(ScriptPasses, recipe_of(script)[0].loss, whole, length, metrics)
        self._resharding = Resharding(
            groups,
            TransferLimits(
                chunk_bytes=config.train.reshard_chunk_bytes,
                timeout_seconds=config.health.collective_timeout_seconds,
            ),
            state_dtype(self._numerics.dtype),
            device,
        )
        self._experts = ExpertSwitch(
            groups,
            self._resharding.limits,
            partial(self._specs_of, of_team=True),
            self._numerics.dtype,
            device,
        )
        self._restoring = Restoring(
            groups,
            config.checkpoint.location,
            saved_tensors(
                described(config),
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
    def _has_loss_scale(self) -> bool:
        return self._config.train.dtype == "float16"

    def donate(self, plan: Plan, place: Coordinate) -> None:
        """Send what others need of the shards held at `place`, which `plan` does not fill."""
        for each in self.current.held:
            self._resharding.send(plan, place, each.state)
        self._agree_on_loss_scale(self.loss_scale)
        self._experts.donate(plan, self.current.experts)

    def reshard(self, plan: Plan, place: Coordinate) -> None:
        """Receive what this slot lacks for `plan` beside the present shards, which stay valid."""
        layout = plan.layout.replica(place.replica)
        current = self._current
        if current is not None and current.place == place and current.state.layout == layout:
            # Nothing changes for this replica: keep the model, and all that it still holds.
            held = self._exchanged(plan, place, stays=True)
            scale = self._agree_on_loss_scale(self.loss_scale)
            experts = self._experts.receive(plan, place, current.experts)
            is_same = not experts or isinstance(experts[0], ShardState)
            chunks = current.chunks if is_same else self._built(plan, place)
            self._next = NextState(plan, place, held, chunks, scale, experts, stays=True)
            return
        scale = initial_scale(self._config.train)
        fresh: dict[Part | None, ShardState] = {}
        copies: tuple[ShardState, ...] = ()
        if plan.state_source is not StateSource.PEERS:
            self.spikes.forget()
            copies = self._experts.fresh(plan, place)
            fresh = {
                part: self._state_of(plan, place, part)
                for part in plan.parts
                if plan.holds(place.replica, part)
            }
        parts: Mapping[Part | None, ShardState | LayoutChange] = fresh
        experts = copies
        states = (*fresh.values(), *copies)
        match plan.state_source:
            case StateSource.INITIALIZE:
                seed, model = self._config.train.seed, self._definition.config
                # A layer of a hybrid model adds to the residual stream once, not twice.
                layers = model.num_layers / (2 if model.is_hybrid_model else 1)
                deviation = model.init_method_std
                own = own_values(self._definition, self._model.tensors, seed)
                for state in states:
                    initialize(state, seed, deviation, layers, plan.draws_by_counters, own)
                if self._config.checkpoint.initial:
                    given = self._config, described(self._config).tensors, states
                    self._restoring.read_initial(plan, place, partial(read_initial, *given))
            case StateSource.CHECKPOINT:
                manifest = self._restoring.read(plan, place, tuple(fresh.values()), copies[:1])
                known = manifest is not None and manifest.loss_scale
                scale = self._agree_on_loss_scale(LossScale(*known) if known else None)
                for state in fresh.values():
                    self._resharding.hand_out(plan, place, state)
                self._experts.hand_out(plan, place, copies)
                for state in states:
                    state.publish()
            case StateSource.PEERS:
                parts = self._exchanged(plan, place, stays=False)
                scale = self._agree_on_loss_scale(self.loss_scale if current else None)
                experts = self._experts.receive(plan, place, current.experts if current else None)
        self._next = NextState(plan, place, parts, self._built(plan, place), scale, experts)

    def _built(self, plan: Plan, place: Coordinate) -> tuple[nn.Module, ...]:
        """The chunks of a place, without parameters."""
        slot = Slot.of(plan.layout.replica(place.replica).shards, place.slot, self._groups.tensor)
        slot.blocks = expert_blocks(self._config)
        if (experts := plan.experts) is not None:
            own = experts.atoms(experts.held[place.slot_ref][0])
            slot.owned = {**slot.owned, experts.axis: own}
        return tuple(
            build_chunk(self._definition, self._numerics, slot, chunk)
            for chunk in self._chunks_of(place.stage)
        )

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
            held = (plan.comes_from(place), had) if had is not None else None
            if not plan.holds(place.replica, part):
                if held is not None:
                    self._resharding.send(plan, *held)
            elif stays and had is not None:
                self._resharding.send(plan, place, had)
                found[part] = had
            else:
                layout = plan.layout.replica(place.replica)
                specs = self._specs_of(place.stage)
                shards = LocalShards(specs, layout.shards, place.slot, part)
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
        following, self._next = self._next, None
        assert following is not None, "a plan is promoted once its state is received"
        plan, place = following.plan, following.place
        # A model that is kept may have outlived an abandoned plan with another TP degree.
        forget_group_sizes()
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
        is_bound = present is not None and present.chunks is following.chunks
        if present is not None and not is_bound:
            clear_method_caches(present.chunks)
        had = present.experts.held if present and present.experts else ()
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
        model = model or states.get(None) or self._buffers_of(plan, place)
        bias_rate = self._definition.config.moe_router_bias_update_rate
        settings = replace(adam_settings(self._config.train), bias_rate=bias_rate)
        copies = self._experts.promote(plan, place, following.experts, had, settings)
        if not is_bound:
            own = copies[0].state if copies else None
            bind_parameters(
                following.chunks,
                model.shards,
                model.parameters,
                model.gradients,
                self._accumulated,
                (own.shards, own.parameters, own.gradients) if own else None,
            )
        # Each part has all replicated tensors.
        first = next(iter(states.values()))
        bind_counters(following.chunks, first.shards, first.master)
        held = tuple(
            kept.get(part) or HeldPart(part, each, model, settings) for part, each in states.items()
        )
        self._current = self._joined(plan, place, model, held, copies, following.chunks)

    def discard(self) -> None:
        """Drop the state received last, if any."""
        self._next = None

    def release(self) -> None:
        """Drop all state: others go on without this worker."""
        self._next = None
        if self._current is not None:
            clear_method_caches(self._current.chunks)
            self._current = None
            # A model with recomputation is a reference cycle, and holds all parameters and
            # gradients. A restore from a checkpoint needs their memory at once.
            gc.collect()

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
        copies: tuple[HeldPart, ...],
        chunks: tuple[nn.Module, ...],
    ) -> TrainState:
        """The TrainState of `plan` on these buffers, and the parts and copies that are held."""
        train, groups = self._config.train, self._groups
        slot, model = cast(Slot, chunks[0].slot), self._definition.config
        link_to_team(slot, plan, place, groups, self._config, model, self._device)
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
            passes=self._passes(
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
            check=self._state_check(plan, place, state, held, copies),
            experts=TeamExperts(plan, place, copies, groups, train.gradient_bucket_bytes)
            if copies
            else None,
        )

    def _state_check(
        self,
        plan: Plan,
        place: Coordinate,
        state: SlotBuffers,
        held: tuple[HeldPart, ...],
        copies: tuple[HeldPart, ...],
    ) -> StateCheck:
        sdc, sharded = self._config.sdc, state.shards.sharded
        return StateCheck(
            sdc.every_steps,
            HeldState(None, (state.gradients,), sharded) if sdc.check_reduced else None,
            plan,
            place,
            [HeldState(e.part, e.state.persistent, e.state.shards.sharded) for e in held],
            HeldState(None, (state.parameters,), sharded) if plan.holders else None,
            self._groups,
            self._device,
            [HeldState(None, e.state.persistent, e.state.shards.total) for e in copies],
        )

    @property
    def _is_tied_across_stages(self) -> bool:
        return self._model.shares_embedding and self._config.parallel.pipeline > 1

    def _buffers_of(self, plan: Plan, place: Coordinate) -> ModelBuffers:
        """Buffers for the model of `place`, whose optimizer has other ones."""
        return ModelBuffers(
            self._specs_of(place.stage),
            plan.layout.replica(place.replica),
            place.slot,
            self._numerics.dtype,
            self._device,
            copied_names(self._model, self._chunks_of(place.stage)),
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
            copied_names(self._model, self._chunks_of(place.stage)),
            persistent,
            part,
        )

    def _specs_of(self, stage: int, of_team: bool = False) -> tuple[TensorSpec, ...]:
        """The tensors of a stage that replicas own, or those that teams do."""
        parallel = self._config.parallel
        shared = (EXPERT, EXPERT_BLOCK) if parallel.shares_experts else ()
        specs = stage_specs(self._model, self._chunks_of(stage), parallel.sequence_parallel)
        return tuple(spec for spec in specs if (spec.axis in shared) == of_team)

    def _chunks_of(self, stage: int) -> tuple[Chunk, ...]:
        parallel = self._config.parallel
        return stage_chunks(self._model.layers, parallel.pipeline, stage, parallel.virtual_pipeline)


def model_numerics(config: RunConfig) -> ModelNumerics:
    """How the job computes its model."""
    model = config.model
    return ModelNumerics(
        dtype=DTYPES[config.train.dtype],
        sequence_parallel=config.parallel.sequence_parallel,
        recompute=model.recompute_granularity,
        implementation=model.transformer_impl,
        sums_shared_keys=described(config).sums_shared_keys,
        shares_sequences=config.parallel.context > 1,
    )
