"""Finds the training state of a MIMO model in which each module has its own parallel layout.

Megatron wraps the modules of such a model one by one.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import torch

from everstep.trainer.features.snapshots.training_state.mimo_loaders import ReplicaLoaders
from everstep.trainer.features.snapshots.training_state.optimizer_state import (
    OptimizerState,
    Owners,
)


def has_grids(model: list[Any]) -> bool:
    """Return whether this is a MIMO model whose modules have their own `HyperCommGrid`s.

    A homogeneous MIMO model has none, and is wrapped as a whole like any other model.
    """
    # Every job asks this, also with a Megatron that has no MIMO models.
    return any(kind.__name__ == "MimoModel" for kind in type(model[0]).__mro__)


def as_chain(optimizer: Any) -> Any:
    """Return the optimizer with `chained_optimizers`, which the MIMO optimizer of 0.19 lacks."""
    if hasattr(optimizer, "_active_optimizers") and not hasattr(optimizer, "chained_optimizers"):
        return SimpleNamespace(chained_optimizers=optimizer._active_optimizers)
    return optimizer


def state_of(mimo: Any, optimizer: Any) -> tuple[str, OptimizerState]:
    """Return this rank's coordinates in its MIMO modules, and their weights and optimizer state."""
    places = {module: _place(name, module) for name, module in _modules(mimo).items()}
    first, *others = [(dense, experts) for _, dense, experts in places.values()]
    position = ", ".join(position for position, _, _ in places.values())
    return position, OptimizerState(list(places), as_chain(optimizer), *first, others)


def loaders_of(model: list[Any]) -> ReplicaLoaders | None:
    """Return the tracker of this rank's data loaders, if its MIMO module has its own GPUs."""
    if not has_grids(model) or model[0].role.mode.value == "colocated":
        return None
    name, module = next(iter(_modules(model[0]).items()))
    groups = _groups(module)
    if _shards_weights(groups):
        return None
    return ReplicaLoaders(_ranks(name, groups, "pp", "tp", "cp"), groups.dp.rank())


def _modules(mimo: Any) -> dict[str, Any]:
    named = {"language": mimo.language_model, **mimo.modality_submodules}
    return {name: module for name, module in named.items() if module is not None}


def _place(name: str, module: Any) -> tuple[str, Owners, Owners]:
    """Return this rank's model-parallel coordinates in a MIMO module, and its two DP groups.

    One group has the ranks with the same dense parameters, and the other those with the same
    experts, as in `state._place_in_the_job`. The coordinates do not depend on the number of
    replicas.
    """
    from megatron.core.utils import get_pg_rank, get_pg_size

    groups = _groups(module)
    if _shards_weights(groups):
        alone = Owners(f"{name} rank {torch.distributed.get_rank()}")
        return alone.name, alone, alone

    def owners(replicas: str, *kinds: str) -> Owners:
        group = getattr(groups, replicas, None)
        return Owners(_ranks(name, groups, *kinds), get_pg_rank(group), get_pg_size(group), group)

    position = _ranks(name, groups, "pp", "tp", "cp", "ep", "expt_tp")
    return position, owners("dp_cp", "pp", "tp"), owners("expt_dp", "pp", "ep", "expt_tp")


def _groups(module: Any) -> Any:
    from megatron.core.process_groups_config import ProcessGroupCollection
    from megatron.core.utils import unwrap_model

    own = getattr(unwrap_model(module), "pg_collection", None)
    return own or ProcessGroupCollection.use_mpu_process_groups()


def _shards_weights(groups: Any) -> bool:
    """Return whether generalized tensor parallelism shards the weights."""
    from megatron.core.utils import get_pg_size

    return any(get_pg_size(getattr(groups, k, None)) > 1 for k in ("gtp_remat", "expt_gtp_remat"))


def _ranks(name: str, groups: Any, *kinds: str) -> str:
    from megatron.core.utils import get_pg_rank

    return name + "".join(f" ({kind} {get_pg_rank(getattr(groups, kind, None))})" for kind in kinds)
