"""Moves one TP rank's model and optimizer state from one parallel layout to the next.

If a plan changes this rank's layout, the rank receives the missing state into separate buffers. The
current state stays valid until every worker has received its new state and the runtime calls
`promote`. The new state then replaces the old one, without a second copy of the elements that stay.
If a plan leaves the replica's layout unchanged, the rank keeps its state and its model, and only
sends. `trainer.own_loop.step.resharding` exchanges the state, `trainer.own_loop.step.restoring`
reads it from a checkpoint, and `trainer.own_loop.step.loop` runs the training steps.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.elastic.checkpoint.manifest import saved_tensors
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.plan import StateSource
from everstep.ntp.layout.atoms import EXPERT, EXPERT_BLOCK
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.model_metadata import EMBEDDING
from everstep.ntp.layout.stages import (
    Chunk,
    copied_names,
    stage_chunks,
    stage_specs,
)
from everstep.ntp.uneven.comm.partial_sums import PartialSums
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.model.binding import tensors_of
from everstep.ntp.uneven.model.definition import ModelNumerics
from everstep.ntp.uneven.model.frozen import train_biases_of_frozen_weights
from everstep.ntp.uneven.model.global_state import clear_method_caches, forget_group_sizes
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.rotary import set_rotary_base
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.reshard.chunks import TransferLimits
from everstep.ntp.uneven.reshard.layout_change import free
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.stages import stage_at
from everstep.trainer.numerics.spike import SpikeDetector
from everstep.trainer.own_loop.config.updated import train_under
from everstep.trainer.own_loop.model.metadata import expert_blocks, model_metadata, sharded
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.own_loop.rerun.runtime import Reruns
from everstep.trainer.own_loop.rerun.state_check import StateCheck
from everstep.trainer.own_loop.rerun.state_digest import Compared
from everstep.trainer.own_loop.script.task import Task
from everstep.trainer.own_loop.step.data_parallel import connect
from everstep.trainer.own_loop.step.ep_group_links import link_to_ep_group
from everstep.trainer.own_loop.step.initial_weights import initialize, own_values, read_initial
from everstep.trainer.own_loop.step.loss_scale import NO_SCALE, LossScale, initial_scale
from everstep.trainer.own_loop.step.optim import Optimizer, adam_settings
from everstep.trainer.own_loop.step.resharding import Resharding, StageStates
from everstep.trainer.own_loop.step.restoring import Restoring
from everstep.trainer.own_loop.step.shard_state import ShardState, state_dtype
from everstep.trainer.own_loop.step.train_state import NextState, Totals, TrainState

DTYPES = {
    "float64": torch.float64,
    "float32": torch.float32,
    "bfloat16": torch.bfloat16,
    "float16": torch.float16,
}


class LayoutSwitch:
    """Holds a rank's model and optimizer state, and reshards them when the layout changes.

    `token` is the job's authentication token. `spikes` is the loss spike detector, and `sums`
    records checksums of the tensors that this rank exchanges during a step.
    """

    def __init__(
        self,
        config: RunConfig,
        groups: ProcessGroups,
        device: torch.device,
        token: str,
        task: Task,
    ) -> None:
        self._config = config
        self._groups = groups
        self._device = device
        self._model = sharded(config)
        self._definition = definition_of(request_of(config))
        self._numerics = model_numerics(config)
        self.task, self._passes = task, task.passes(self._definition.config)
        self._dtype = state_dtype(self._numerics.dtype)
        self._bucket_elements = max(1, config.train.gradient_bucket_bytes // self._dtype.itemsize)
        self._resharding = Resharding(
            groups,
            TransferLimits(
                chunk_bytes=config.train.reshard_chunk_bytes,
                timeout_seconds=config.health.collective_timeout_seconds,
            ),
            self._dtype,
            device,
        )
        self._restoring = Restoring(
            groups,
            config.checkpoint.location,
            saved_tensors(
                model_metadata(config),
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
        self.stage = stage_at(config.train, 0)
        """The training stage of the current step."""
        self.loss_scale = initial_scale(config.train)
        self.spikes = SpikeDetector(config.spike)
        self.sums = PartialSums(self._dtype)
        if config.rerun.mode != "disabled":
            groups.tensor.sums = self.sums

    @property
    def current(self) -> TrainState:
        """The model and optimizer state that training steps currently use."""
        assert self._current is not None, "No plan has been adopted yet."
        return self._current

    @property
    def _has_loss_scale(self) -> bool:
        return self._config.train.dtype == "float16"

    def donate(self, plan: OwnLoopPlan, place: Coordinate) -> None:
        """Send this worker's weights and optimizer state to its peers before it leaves the job."""
        self._resharding.exchange(plan, self._had, None)
        self._agree_on_loss_scale(self.loss_scale)

    def reshard(self, plan: OwnLoopPlan, place: Coordinate) -> None:
        """Receive the shards that this rank needs for `plan`. Its current shards stay valid."""
        if plan.state_source is StateSource.PEERS:
            self._next = self._from_peers(plan, place)
            return
        self.spikes.forget()
        scale, states = initial_scale(self._config.train), self._states_of(plan, place, None)
        if plan.state_source is StateSource.INITIALIZE:
            self._initialize(plan, place, states)
        else:
            manifest = self._restoring.read(plan, place, states[:1], states[1:2])
            known = manifest is not None and manifest.loss_scale
            scale = self._agree_on_loss_scale(LossScale.of(known) if known else None)
            # The ranks that have read the checkpoint send its state to the others.
            both = StageStates(place.stage, states)
            self._resharding.exchange(plan, both, both)
        self._next = NextState(plan, place, states, (), self._built(plan, place), scale)

    @property
    def _had(self) -> StageStates | None:
        if (current := self._current) is None:
            return None
        return StageStates(current.place.stage, [optimizer.state for optimizer in current.held])

    def _initialize(
        self, plan: OwnLoopPlan, place: Coordinate, states: Sequence[ShardState]
    ) -> None:
        seed, model = self._config.train.seed, self._definition.config
        # A layer of a hybrid model adds to the residual stream once, not twice.
        layers = model.num_layers / (2 if model.is_hybrid_model else 1)
        own = own_values(self._definition, self._model.tensors, seed)
        for state in states:
            initialize(state, seed, model.init_method_std, layers, plan.draws_by_counters, own)
        if self._config.checkpoint.initial:
            given = self._config, model_metadata(self._config).tensors, states
            self._restoring.read_initial(plan, place, partial(read_initial, *given))

    def _from_peers(self, plan: OwnLoopPlan, place: Coordinate) -> NextState:
        current, states = self._current, self._states_of(plan, place, ())
        changes = self._resharding.exchange(plan, self._had, StageStates(place.stage, states))
        scale = self._agree_on_loss_scale(self.loss_scale if current else None)
        # A replica whose layout stays keeps its model, unless its experts change.
        if (
            current is not None
            and (current.place, current.state.layout) == (place, states[0].layout)
            and (len(states) == 1 or states[1].shards.is_like(current.held[1].state.shards))
        ):
            return NextState(plan, place, states, changes, current.chunks, scale)
        return NextState(plan, place, states, changes, self._built(plan, place), scale)

    def _built(self, plan: OwnLoopPlan, place: Coordinate) -> tuple[nn.Module, ...]:
        """Build this rank's model chunks for a new layout, without allocating their parameters."""
        slot = Slot.of(plan.layout.replica(place.replica).shards, place.slot, self._groups.tensor)
        slot.blocks = expert_blocks(self._config)
        if (experts := plan.experts) is not None:
            own = experts.atoms(experts.held[place.slot_ref][0])
            slot.owned = {**slot.owned, experts.axis: own}
        numerics = self._numerics
        if plan.keeps_kernels:
            numerics = replace(numerics, implementation=numerics.implementation or "local")
        return tuple(
            build_chunk(self._definition, numerics, slot, chunk)
            for chunk in self._chunks_of(place.stage)
        )

    def _agree_on_loss_scale(self, known: LossScale | None) -> LossScale:
        """Share the loss scale with the ranks that lack it, such as new workers, and return it.

        All ranks that take part in resharding must call this.
        """
        if not self._has_loss_scale:
            return self.loss_scale
        fields = torch.tensor(known or NO_SCALE, dtype=torch.float64)
        fields = fields.to(self._device)
        dist.all_reduce(fields, dist.ReduceOp.MAX, group=self._groups.reshard_group)
        agreed = self._groups.reshard_group.read_together(fields).tolist()
        return LossScale.of(agreed) if agreed[0] else initial_scale(self._config.train)

    def promote(self) -> None:
        """Switch to the weights and optimizer state that were received for the new layout."""
        following, self._next = self._next, None
        assert following is not None, "A plan is promoted only after its state was received."
        plan, place = following.plan, following.place
        # A model that is kept may have outlived an abandoned plan with another TP degree.
        forget_group_sizes()
        self.loss_scale = following.loss_scale
        present, self._current = self._current, None
        had = present.held if present else ()
        keeps_model = present is not None and present.chunks is following.chunks
        if present is not None:
            present.sync.close()
            if not keeps_model:
                clear_method_caches(present.chunks)
        totals = present.totals if present and keeps_model else Totals()
        del present
        held = self._promoted(following, had, keeps_model)
        self._current = self._joined(plan, place, held, totals, following.chunks)

    def _promoted(
        self, following: NextState, had: Sequence[Optimizer], keeps_model: bool
    ) -> tuple[Optimizer, ...]:
        """Build the optimizers for the new layout, reusing memory of the old optimizers (`had`)."""
        masters = [state.master for state in following.states if state.persistent]
        stay = {n for n, e in enumerate(had) if any(e.state.master is it for it in masters)}
        for number, optimizer in enumerate(had):
            # A model that is kept keeps its gradients, even if its optimizer shard changes.
            if not keeps_model or (number > 0 and number not in stay):
                optimizer.close()
        for change in following.changes:
            change.complete()
        for number, optimizer in enumerate(had):
            for buffer in () if number in stay else optimizer.state.persistent:
                free(buffer)
        bias_rate = self._definition.config.moe_router_bias_update_rate
        settings = replace(adam_settings(self._config.train), bias_rate=bias_rate)
        tensors = {name: e for chunk in following.chunks for name, e in tensors_of(chunk).items()}
        held = []
        for number, state in enumerate(following.states):
            if keeps_model and number in stay:
                # An aborted all-gather may have written anything, also over this rank's own part.
                had[number].publish()
                held.append(had[number])
                continue
            own = tensors if number < 2 else {}
            before = had[0] if keeps_model and number == 0 else None
            held.append(Optimizer(state, own, self._numerics.dtype, settings, before))
        for chunk in () if keeps_model else following.chunks:
            # Moving the chunk earlier would allocate GPU memory for its empty parameters too.
            chunk.to(self._device)
            train_biases_of_frozen_weights(chunk)
        return tuple(held)

    def discard(self) -> None:
        """Drop the shards that were received for a new layout, if there are any."""
        self._next = None

    def release(self) -> None:
        """Drop the model and optimizer state, because the job continues without this worker."""
        self._next = None
        if self._current is not None:
            clear_method_caches(self._current.chunks)
            self._current = None
            # A model with recomputation is a reference cycle, and holds all parameters and
            # gradients. A restore from a checkpoint needs their memory at once.
            gc.collect()

    def _joined(
        self,
        plan: OwnLoopPlan,
        place: Coordinate,
        held: tuple[Optimizer, ...],
        totals: Totals,
        chunks: tuple[nn.Module, ...],
    ) -> TrainState:
        """Build this rank's training state for a new layout, and connect it to the other ranks."""
        groups, parallel = self._groups, self._config.parallel
        self._link(plan, place, chunks)
        groups.gathers = bool(plan.holders)
        specs = stage_specs(self._model, self._chunks_of(place.stage), parallel.sequence_parallel)
        return TrainState(
            plan=plan,
            place=place,
            train=train_under(self._config.train, plan),
            held=held,
            totals=totals,
            chunks=chunks,
            passes=self._passes(
                chunks,
                self._groups.tensor,
                self._groups.pipeline,
                self._device,
                self._groups.tensor.sums,
            ),
            sync=connect(plan, place, groups, held, chunks, specs, self._is_tied_across_stages),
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
            check=self._state_check(plan, place, held),
        )

    def _link(self, plan: OwnLoopPlan, place: Coordinate, chunks: Sequence[nn.Module]) -> None:
        """Set up the model's expert and context parallelism, and set its current rotary base."""
        slot, model = cast(Slot, chunks[0].slot), self._definition.config
        config = self._config.model_copy(update={"train": self.stage.train})
        link_to_ep_group(slot, plan, place, self._groups, config, model, self._device)
        for chunk in chunks:
            set_rotary_base(chunk, self.stage.rotary_base)

    def _state_check(
        self, plan: OwnLoopPlan, place: Coordinate, held: Sequence[Optimizer]
    ) -> StateCheck:
        sdc, buckets = self._config.sdc, held[0].buckets
        kinds = [
            [bucket for bucket in buckets if bucket.is_replicated == is_replicated]
            for is_replicated in (False, True)
        ]
        states = [
            [Compared.of(flat, shards.sharded) for shards, flat in optimizer.state.kinds]
            for optimizer in held
        ]
        gradients = Compared(*([bucket.own_gradients for bucket in kind] for kind in kinds))
        parameters = Compared(
            *([tensor for bucket in kind for tensor in bucket.tensors.values()] for kind in kinds)
        )
        return StateCheck(
            sdc.every_steps,
            states,
            gradients if sdc.check_reduced else None,
            parameters if plan.holders else None,
            plan,
            place,
            self._groups,
            self._device,
        )

    @cached_property
    def _is_tied_across_stages(self) -> bool:
        """Whether a trainable embedding is tied between the first and last pipeline stages."""
        is_trained = any(e.name == EMBEDDING and not e.is_frozen for e in self._model.tensors)
        return is_trained and self._model.shares_embedding and self._config.parallel.pipeline > 1

    def _states_of(
        self, plan: OwnLoopPlan, place: Coordinate, buffers: Sequence[Tensor] | None
    ) -> list[ShardState]:
        """Create the optimizer states of the rank at `place`.

        The first is for the dense tensors. One more follows for each set of experts that the rank
        owns or backs up.
        """
        parallel, chunks = self._config.parallel, self._chunks_of(place.stage)
        specs = stage_specs(self._model, chunks, parallel.sequence_parallel)
        expert_axes = (EXPERT, EXPERT_BLOCK) if parallel.shares_experts else ()
        state = partial(
            ShardState,
            dtype=self._dtype,
            device=self._device,
            copies=copied_names(self._model, chunks),
            persistent=buffers,
            bucket_elements=self._bucket_elements,
        )
        dense = [spec for spec in specs if spec.axis not in expert_axes]
        layout = plan.layout.replica(place.replica)
        states = [state(dense, layout, place.slot, part=plan.part_of(place.replica))]
        if (experts := plan.experts) is not None:
            shared = [spec for spec in specs if spec.axis in expert_axes]
            held = experts.held[place.slot_ref]
            states += [
                state(shared, experts.layout.replica(ep_group), slot) for ep_group, slot in held
            ]
        return states

    def _chunks_of(self, stage: int) -> tuple[Chunk, ...]:
        parallel = self._config.parallel
        return stage_chunks(self._model.layers, parallel.pipeline, stage, parallel.virtual_pipeline)


def model_numerics(config: RunConfig) -> ModelNumerics:
    """Return the settings that determine how the job computes its model."""
    model = config.model
    return ModelNumerics(
        dtype=DTYPES[config.train.dtype],
        sequence_parallel=config.parallel.sequence_parallel,
        recompute=model.recompute_granularity,
        implementation=model.transformer_impl,
        sums_shared_keys=model_metadata(config).sums_shared_keys,
        shares_sequences=config.parallel.context > 1,
        fixed_microbatches=bool(config.train.fixed_microbatches),
        token_ids=config.softmax_rows,
    )
