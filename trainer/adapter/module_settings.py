"""The settings of a MIMO job that follow from its modules' parallel layouts, not its flags."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict
from math import lcm
from typing import Any

from everstep.elastic.planning.shape.module_grids import LANGUAGE
from everstep.trainer.adapter import features
from everstep.trainer.adapter.mimo.reading import Grids

_OF_ONE_GRID = "context", "adjacent_replicas", "virtual_stages", "microbatch_group"


def of_language_model(args: Namespace, grids: Grids) -> Namespace:
    """Return a MIMO job's flags with `world_size` set to the language model's number of ranks.

    The flags describe only the language model, not the encoders.
    """
    sizes = (len(module.ranks) for module in grids.modules if module.name == LANGUAGE)
    return Namespace(**vars(args) | {"world_size": next(sizes, args.world_size)})


def add_grids(
    settings: dict[str, Any], reasons: dict[str, str], args: Namespace, grids: Grids
) -> None:
    """Adjust the `settings` and `reasons` of the language model's flags to all MIMO modules."""
    if not grids.all:
        return
    megatron = settings["megatron"]
    modules = grids.modules
    del megatron["guests"]
    reasons["guests"] = "the modules of a MIMO model have grids of their own"
    reasons["other_degrees"] = reasons["fewer_stages"] = ""
    for feature in "batch_tolerance", "skips":
        reasons[feature] = "the modules of a MIMO model have their own data loaders"
    why_not_fewer = grids.why_not_fewer(args) or features.why_not_fewer(args, is_mimo=True)
    reasons["fewer_replicas"] = why_not_fewer
    if not modules:
        tensor = args.tensor_model_parallel_size
        together = lcm(megatron["replicas_together"] * tensor, grids.ranks_together)
        megatron["replicas_together"] = together // tensor
        return
    for name in _OF_ONE_GRID:
        megatron.pop(name, None)
    ranks = modules[-1].ranks.stop
    megatron |= {"replicas_together": 1, "modules": [asdict(module) for module in modules]}
    settings["script"]["world_size"] = ranks
    settings["parallel"] |= {"tensor": 1, "pipeline": 1, "replicas": ranks}
