"""The complete state that a Megatron rank needs to continue as if it had never stopped.

The state has two parts. `optimizer` is large, and changes only in the optimizer step. The `values`
are small, and change as soon as the next forward pass begins. They include buffers such as the
expert bias, the FP8 amax history, the loss scale, random states and counters.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator, MutableMapping
from contextlib import suppress
from dataclasses import fields
from functools import cached_property
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from xxhash import xxh3_64_hexdigest

from everstep.trainer.features.snapshots.added_state import additions, audit
from everstep.trainer.features.snapshots.added_state.additions import PLAIN, Addition
from everstep.trainer.features.snapshots.fsdp.shards import is_megatron_fsdp, is_sharded_otherwise
from everstep.trainer.features.snapshots.shards.checksums import checksums
from everstep.trainer.features.snapshots.shards.plain_values import from_plain, to_plain
from everstep.trainer.features.snapshots.shards.restore import SnapshotMismatch
from everstep.trainer.features.snapshots.shards.snapshot_layout import Source
from everstep.trainer.features.snapshots.training_state import delayed_scaling, mimo_state
from everstep.trainer.features.snapshots.training_state.external_loaders import ExternalLoaders
from everstep.trainer.features.snapshots.training_state.optimizer_state import (
    OptimizerState,
    Owners,
    leaves,
)
from everstep.trainer.features.snapshots.training_state.random_states import (
    load_random_states,
    random_states,
)
from everstep.trainer.features.snapshots.training_state.spike_history import (
    load_spike_history,
    spike_history,
)
from everstep.trainer.hooks import library

COUNTERS = (
    "consumed_train_samples",
    "skipped_train_samples",
    "consumed_valid_samples",
    "consumed_train_bins",
)
"""The sample counters that Megatron keeps in its arguments up to version 0.20. Later versions keep
them in a TrainState."""
MAX_LOGITS = "current_max_attn_logits"
"""The attribute that --qk-clip reads. It is None between steps, unless an evaluation has set it."""
TRACKERS = ("_growth_tracker", "_hysteresis_tracker")
"""The counters of a loss scaler. Its other attributes are settings, which `everstep update` may
change."""

_Place = tuple[MutableMapping[str, Any], str]


def counters() -> Any:
    """Return the object on which Megatron counts iterations and samples."""
    return library.current().counters()


class Progress(NamedTuple):
    """The iteration and sample counters at the start of `step`, which user code may read."""

    step: int
    counters: dict[str, int]
    curr_iteration: int


def progress_at(step: int) -> Progress:
    """Return the iteration and sample counters of this rank, which is about to run `step`."""
    held = counters()
    names = (*COUNTERS, "iteration", "resume_iteration")
    counted = {name: int(getattr(held, name)) for name in names if hasattr(held, name)}
    return Progress(step, counted, getattr(library.current().arguments(), "curr_iteration", step))


class TrainingState:
    """The training state of this rank, in the objects that Megatron has built.

    `position` has the rank's model-parallel coordinates. `iteration` and `flops` are counters that
    older versions keep in local variables, so the loop's hooks set them here.
    """

    def __init__(self, model: list[Any], optimizer: Any, scheduler: Any) -> None:
        if mimo_state.has_grids(model):
            self.position, self.optimizer = mimo_state.state_of(model[0], optimizer)
        else:
            self.position, dense, experts = _place_in_the_job(model)
            self.optimizer = OptimizerState(model, optimizer, dense, experts)
        self.model = model
        self.iteration = 0
        self.flops = 0.0
        self.loaders = mimo_state.loaders_of(model) or ExternalLoaders()
        self._modules = _modules_of(model)
        self._scheduler = scheduler
        self._outermost = optimizer
        self._shapes = _shapes_of(model)
        trained = [p.requires_grad for chunk in model for p in chunk.parameters()]
        kinds = [type(leaf.optimizer).__name__ for leaf in self._leaves]
        structure = self._shapes, list(self._modules), trained, kinds, len(self._groups)
        self._structure = xxh3_64_hexdigest(repr(structure).encode())
        self.identity = self._structure, id(optimizer), id(scheduler), *map(id, model)
        """A value that is equal for two states of the same objects."""
        self._places: dict[str, _Place] | None = None
        self._with_extra_state: dict[str, nn.Module] = {}
        self._fp8_recipes: dict[str, Any] = {}
        self._random: dict[str, Any] = {}

    @property
    def is_from_snapshot(self) -> bool:
        """Whether this training state was restored from a snapshot."""
        return bool(self._random)

    @property
    def loss_scale(self) -> Tensor:
        """The factor by which Megatron scales the loss."""
        scale: Tensor = self._outermost.get_loss_scale()
        return scale

    def additions(self) -> dict[str, Addition]:
        """Return the places where a fork or a script may keep more state, by name.

        This also makes the next snapshot look for buffers and extra states that have appeared.
        """
        self._places = None
        has_fsdp = any(is_megatron_fsdp(it) or is_sharded_otherwise(it) for it in self.model)
        names = audit.restored_arguments().difference(COUNTERS)
        return {
            "the state in args": additions.Attributes(library.current().parsed_arguments(), names),
            **additions.of_modules(self._modules, has_fsdp=has_fsdp),
            **additions.of_optimizer(self._outermost),
        }

    def why_incomplete(self) -> str:
        """Return a sign that a checkpoint would keep something that a snapshot lacks, or ""."""
        known = {id(it) for module in self._modules.values() for it in _own_tensors(module)}
        for name, module in _modules_of(self.model).items():
            if not known.issuperset(map(id, _own_tensors(module))):
                return (
                    f"the module {name} was added to the model after its setup; build it in the "
                    "model provider"
                )
        optimizers = {type(it): it for it in (self._outermost, *self._leaves) if it is not None}
        return audit.why_not_by_code(library.current().arguments(), optimizers.values())

    def tensors(self) -> dict[str, Tensor]:
        """Return the small live tensors of the training state, such as buffers and FP8 scales.

        Copy them before the next forward pass.
        """
        if self._places is None:
            self._places = dict(self._find_tensors())
            self._find_extra_state()
        found = ((name, holder[key]) for name, (holder, key) in self._places.items())
        return {name: tensor for name, tensor in found if tensor is not None}

    def values(self) -> dict[str, Any]:
        """Return a copy of the host-side state, such as sample counters and random states.

        Call `tensors` first.
        """
        from megatron.core.num_microbatches_calculator import get_current_global_batch_size

        held = counters()
        if hasattr(held, "__dataclass_fields__"):
            counted = {field.name: getattr(held, field.name) for field in fields(held)}
        else:
            counted = {name: getattr(held, name) for name in COUNTERS if hasattr(held, name)}
        counted |= {"iteration": self.iteration, "num_floating_point_operations_so_far": self.flops}
        extra = {name: module.get_extra_state() for name, module in self._with_extra_state.items()}
        return {
            "shapes": self._shapes,
            "structure": self._structure,
            "counters": counted,
            "batch size": get_current_global_batch_size(),
            **self._scheduler_values(),
            "groups": [_plain(group) | {"params": len(group["params"])} for group in self._groups],
            "offloaded steps": [max(_steps(groups), default=0) for groups in self._inner_groups],
            "loss scalers": [{key: vars(s)[key] for key in TRACKERS} for s in self._scalers],
            "extra state": copy.deepcopy(extra) | self._fp8_recipes,
            "random": random_states(),
            "spikes": spike_history(),
            "loaders": self.loaders.positions(),
        }

    def fits(self, values: dict[str, Any]) -> bool:
        """Return whether a snapshot's `values` come from the same modules and optimizers."""
        # The snapshots of everstep 0.4 have only the shapes.
        saved = values["shapes"], values.get("structure", self._structure)
        return saved == (self._shapes, self._structure)

    def load_progress(self, values: dict[str, Any]) -> None:
        """Restore the counters from a snapshot, before the data loaders are built."""
        from megatron.core.num_microbatches_calculator import (
            get_current_global_batch_size,
            update_num_microbatches,
        )

        counted = values["counters"]
        vars(counters()).update(counted)
        self.iteration = counted["iteration"]
        self.flops = counted["num_floating_point_operations_so_far"]
        if hasattr(counters(), "resume_iteration"):
            counters().resume_iteration = self.iteration
            counters().resume_num_floating_point_operations = self.flops
        # Megatron must find the batch size of the last step: if the next is larger, it saves.
        before_last_step = max(0, counted["consumed_train_samples"] - values["batch size"])
        update_num_microbatches(consumed_samples=before_last_step)
        if get_current_global_batch_size() < values["batch size"]:
            # That step has deferred samples, so it began later.
            update_num_microbatches(consumed_samples=counted["consumed_train_samples"])
        self._random = values["random"]
        self.loaders.load(values["loaders"])

    def changed_counters(self, values: dict[str, Any]) -> list[str]:
        """Name the counters of the position in training that differ from a snapshot's."""
        live = {
            "iteration": library.current().first_iteration(),
            "consumed_train_samples": counters().consumed_train_samples,
        }
        saved = values["counters"]
        return [
            f"{key} from {saved[key]} to {now}" for key, now in live.items() if now != saved[key]
        ]

    def restored_tensors(self, small: Collection[str]) -> Iterator[tuple[str, Tensor]]:
        """Yield the live tensors that a snapshot restores. `small` names those of `tensors`."""
        yield from self.optimizer.restored_tensors()
        yield from ((f"the tensor {name}", it) for name, it in self._plain_tensors(small))

    def _plain_tensors(self, names: Collection[str]) -> Iterator[tuple[str, Tensor]]:
        for name, (holder, key) in self._find_tensors():
            if name in names and type(holder[key]) is Tensor:
                yield name, holder[key]

    def restored_values(self, values: dict[str, Any]) -> dict[str, Any]:
        """Return the live counterparts of the `values` that `load` restores, by name."""
        modules = {name: self._modules[name] for name in values["extra state"]}
        return {
            "the scheduler": self._scheduler and self._scheduler.state_dict(),
            "the parameter groups": [_plain(group) for group in self._groups],
            "the loss scaler": [vars(scaler)[key] for scaler in self._scalers for key in TRACKERS],
        } | {
            f"the extra state of {name}": module.get_extra_state()
            for name, module in modules.items()
            if not delayed_scaling.is_used_by(module)
        }

    def load(self, values: dict[str, Any], tensors: dict[str, Tensor]) -> None:
        """Restore the rest of `values` and `tensors`. This may be repeated, on all ranks."""
        if values["shapes"] != self._shapes:
            # Regions are flat, so a smaller model would find all that it looks for.
            raise SnapshotMismatch(
                f"The snapshot has {values['shapes']} at this rank, but the script's model has "
                f"{self._shapes}. The script must build the same model and optimizer as before."
            )
        if bool(values["loss scalers"]) != bool(self._scalers):
            who = "script" if self._scalers else "snapshot"
            raise SnapshotMismatch(
                f"Only the {who} has a dynamic loss scale. Unlike a checkpoint, a snapshot cannot "
                "follow a change of --fp16 or --loss-scale."
            )
        # Loading a scheduler rewrites the groups, which only the flags of an override may do.
        is_overridden = getattr(self._scheduler, "override_opt_param_scheduler", False)
        if not is_overridden:
            self._load_scheduler(values)
        self._load_groups(values["groups"])
        if is_overridden:
            self._load_scheduler(values)
        for groups, steps in zip(self._inner_groups, values["offloaded steps"], strict=True):
            for group in groups if steps else ():
                group["step"] = steps
        for scaler, saved in zip(self._scalers, values["loss scalers"], strict=True):
            vars(scaler).update(saved)
        for name, extra in values["extra state"].items():
            with additions.trusting_extra_state():
                self._modules[name].set_extra_state(copy.deepcopy(extra))
        self._load_tensors(tensors)
        delayed_scaling.register(self._modules.values())
        load_spike_history(*values["spikes"])

    def load_weights(self, source: Source, small: dict[str, Tensor]) -> list[str]:
        """Restore the weights and the optimizer, after `load` has restored the `small` tensors.

        Returns the names of all tensors that then differ from what was saved.
        """
        with delayed_scaling.casting_as_before(self._modules, small):
            differing = self.optimizer.load(source)
        # Casting a weight computes its inverse scale again, which may round differently.
        exact = {name for name in small if not name.endswith(delayed_scaling.OF_WEIGHT)}
        live = dict(self._plain_tensors(exact))
        found = checksums((name, tensor.cpu()) for name, tensor in live.items())
        saved = checksums((name, small[name].cpu()) for name in live)
        return differing + [f"the tensor {name}" for name in live if found[name] != saved[name]]

    def load_random_states(self) -> None:
        """Restore the random states. Call this last, as building data loaders may draw numbers."""
        load_random_states(self._random)

    @cached_property
    def _leaves(self) -> list[Any]:
        return list(leaves(mimo_state.as_chain(self._outermost)))

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return [group for leaf in self._leaves for group in leaf.optimizer.param_groups]

    @property
    def _inner_groups(self) -> list[list[dict[str, Any]]]:
        """The parameter groups that --optimizer-cpu-offload leaves on the GPU.

        These groups hold the optimizer's step count.
        """
        inner = (getattr(leaf.optimizer, "gpu_optimizer", None) for leaf in self._leaves)
        return [optimizer.param_groups if optimizer else [] for optimizer in inner]

    @property
    def _scalers(self) -> list[Any]:
        """The dynamic loss scalers. A constant one has no state."""
        scalers = (getattr(leaf, "grad_scaler", None) for leaf in self._leaves)
        return [scaler for scaler in scalers if hasattr(scaler, TRACKERS[0])]

    def _find_tensors(self) -> Iterator[tuple[str, _Place]]:
        """Yield the name of each small state tensor, such as a buffer or an FP8 scale.

        Each name comes with the dict and the key under which Megatron stores the tensor. The
        tensors are looked up again in every step, because Megatron replaces some of them.
        """
        for name, module in self._modules.items():
            for key in module._buffers:
                if key not in module._non_persistent_buffers_set:
                    yield f"{name}.{key}", (module._buffers, key)
            if MAX_LOGITS in vars(module):
                yield f"{name}.{MAX_LOGITS}", (vars(module), MAX_LOGITS)
            yield from delayed_scaling.places(name, module)
        for number, scaler in enumerate(self._scalers):
            yield f"loss scale {number}", (vars(scaler), "_scale")
        for number, group in enumerate(self._groups):
            for key in (key for key, value in group.items() if isinstance(value, Tensor)):
                yield f"group {number} {key}", (group, key)

    def _find_extra_state(self) -> None:
        for name, module in self._modules.items():
            if type(module).get_extra_state is nn.Module.get_extra_state:
                continue
            if delayed_scaling.is_used_by(module):
                # This call waits for the GPU, so it is made once. `tensors` has the changing parts.
                if name not in self._fp8_recipes:
                    self._fp8_recipes[name] = module.get_extra_state()
            elif additions.is_scripts(module.get_extra_state) or (
                not hasattr(module, "fp8_meta") and module.get_extra_state() is not None
            ):
                self._with_extra_state[name] = module

    def _scheduler_values(self) -> dict[str, Any]:
        state = self._scheduler and self._scheduler.state_dict()
        if state and len(_plain(state)) < len(state):
            # Otherwise the snapshot's own check tells whether torch can load the objects.
            with suppress(TypeError):
                return {"plain scheduler": to_plain(state)}
        return {"scheduler": copy.copy(state)}

    def _load_scheduler(self, values: dict[str, Any]) -> None:
        if self._scheduler is None:
            return
        state = from_plain(values.get("plain scheduler")) or copy.deepcopy(values["scheduler"])
        if hasattr(self._scheduler, "num_steps"):
            # Megatron adds the loaded steps to those that the scheduler has.
            self._scheduler.num_steps = 0
        self._scheduler.load_state_dict(state)

    def _load_groups(self, saved: list[dict[str, Any]]) -> None:
        kept = ["params"]
        if getattr(self._scheduler, "override_opt_param_scheduler", False):
            kept += ["max_lr", "min_lr"]
        # Groups without parameters count no steps, and the rank that saved may have had no others.
        most = torch.tensor(max(_steps(saved), default=0), device="cuda")
        torch.distributed.all_reduce(most, torch.distributed.ReduceOp.MAX)
        steps = int(most)
        for group, values in zip(self._groups, saved, strict=True):
            group.update({key: value for key, value in values.items() if key not in kept})
            # With other replicas a rank may get parameters of a group in which it had none.
            if steps and group["params"] and not values["params"]:
                group["step"] = steps

    @torch.no_grad()
    def _load_tensors(self, saved: dict[str, Tensor]) -> None:
        places = dict(self._find_tensors())
        for name, tensor in saved.items():
            if name not in places and name.endswith(delayed_scaling.OF_WEIGHT):
                # An update has turned --fp8-param-gather off.
                continue
            if name not in places and name.startswith("chunk "):
                # The module registers this buffer in its first forward pass.
                module, _, key = name.rpartition(".")
                self._modules[module].register_buffer(key, tensor.cuda())
                continue
            if name not in places:
                # An optimizer that is captured in a CUDA graph makes its step counter late.
                _, number, key = name.split(" ", 2)
                self._groups[int(number)][key] = tensor.cuda()
                continue
            holder, key = places[name]
            if holder[key] is None:
                holder[key] = tensor.cuda()
            elif (holder[key].dtype, holder[key].shape) == (tensor.dtype, tensor.shape):
                holder[key].copy_(tensor)
            else:
                # Megatron makes the expert bias float32 in the first forward pass.
                holder[key].data = tensor.to(holder[key].device, copy=True)


def _place_in_the_job(model: list[Any]) -> tuple[str, Owners, Owners]:
    """Return this rank's model-parallel coordinates, and its dense and expert DP groups.

    With generalized tensor parallelism, or an FSDP other than version 1 of Megatron-FSDP, each rank
    forms a group of its own. It then saves all of its state, and only a job of the same size can
    load the snapshot.
    """
    from megatron.core import parallel_state as grid

    args = library.current().arguments()
    is_regular = (
        grid.model_parallel_is_initialized()
        and not any(map(is_sharded_otherwise, model))
        and getattr(args, "gtp_weight_remat_size", 1) == 1
        and getattr(args, "expert_gtp_weight_remat_size", 1) == 1
    )
    if not is_regular:
        alone = Owners(f"rank {torch.distributed.get_rank()}")
        return alone.name, alone, alone
    stage = f"pp {grid.get_pipeline_model_parallel_rank()}"
    dense = f"{stage} tp {grid.get_tensor_model_parallel_rank()}"
    experts = f"{stage} ep {grid.get_expert_model_parallel_rank()}"
    experts += f" etp {grid.get_expert_tensor_parallel_rank()}"
    replicas = grid.get_data_parallel_group(with_context_parallel=True)
    expert_replicas = grid.get_expert_data_parallel_group()
    return (
        f"{dense} cp {grid.get_context_parallel_rank()} {experts}",
        Owners(dense, replicas.rank(), replicas.size(), replicas),
        Owners(experts, expert_replicas.rank(), expert_replicas.size(), expert_replicas),
    )


def _modules_of(model: list[Any]) -> dict[str, nn.Module]:
    return {
        f"chunk {number} {name}": module
        for number, chunk in enumerate(model)
        for name, module in chunk.named_modules()
    }


def _own_tensors(module: nn.Module) -> list[Tensor]:
    held = {**module._parameters, **module._buffers}
    transient = module._non_persistent_buffers_set
    return [it for key, it in held.items() if it is not None and key not in transient]


def _shapes_of(model: list[Any]) -> str:
    """Return a short summary of the parameters' names and shapes, and of their optimizer."""
    # Megatron-FSDP's modules have either its DTensors or the parameters that these were cut from.
    named = (pair for chunk in model for pair in chunk.named_parameters())
    shapes = [(name, getattr(p, "orig_param", p).shape) for name, p in named]
    elements = sum(s.numel() for _, s in shapes)
    digest = xxh3_64_hexdigest(repr(shapes).encode())
    # Stored snapshots have the flag's spelling, such as dist_muon, which the container changes.
    loop = library.current()
    optimizer = getattr(loop.parsed_arguments(), "optimizer", None) or loop.arguments().optimizer
    return f"{len(shapes)} tensors with {elements:,} parameters (shapes {digest[:8]}, {optimizer})"


def _steps(groups: list[dict[str, Any]]) -> Iterator[int]:
    return (group.get("step", 0) for group in groups)


def _plain(values: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if type(value) in PLAIN}
