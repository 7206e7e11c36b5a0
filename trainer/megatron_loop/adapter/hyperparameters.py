"""Lets the command of an updated job decide its learning rate and the like, and not its state.

A snapshot or a checkpoint has these values too. Megatron refuses a schedule that differs from the
loaded one. It matches the optimizer's parameter groups by their learning rates, so it cannot load
a checkpoint with another --lr at all, and it silently takes the loaded betas.
"""

from __future__ import annotations

from typing import Any, Final

from everstep.trainer.megatron_loop.adapter.wrapping import Call, around

PRIVATE = (
    "megatron.core.optimizer.optimizer:param_group_identifier_keys",
    "megatron.core.optimizer_param_scheduler:OptimizerParamScheduler.load_state_dict",
)

_OF_A_GROUP: Final = ("max_lr", "min_lr", "start_wd", "end_wd", "betas", "eps", "momentum")


def follow_the_command() -> None:
    """Act as --override-opt-param-scheduler does, in any version, and for Adam's betas too."""
    from megatron.core.optimizer import distrib_optimizer, optimizer
    from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler

    # Groups that differ only in these values may be confused, as `load` replaces them anyway. The
    # other keys keep their places, which Megatron has noted.
    keys = optimizer.param_group_identifier_keys
    keys = tuple(f"no {key}" if key in _OF_A_GROUP else key for key in keys)
    for module in optimizer, distrib_optimizer:
        vars(module)["param_group_identifier_keys"] = keys
    commanded: dict[int, list[dict[str, Any]]] = {}

    def build(call: Call) -> None:
        call()
        scheduler = call.arguments["self"]
        if not scheduler.use_checkpoint_opt_param_scheduler:
            scheduler.override_opt_param_scheduler = True
            commanded[id(scheduler)] = [
                {key: group[key] for key in _OF_A_GROUP if key in group}
                for group in scheduler.optimizer.param_groups
            ]

    def load(call: Call) -> None:
        # The optimizer is loaded before its scheduler.
        scheduler = call.arguments["self"]
        groups = scheduler.optimizer.param_groups
        for group, values in zip(groups, commanded.get(id(scheduler), ()), strict=False):
            group.update(values)
        call()

    around(OptimizerParamScheduler, "__init__", build)
    around(OptimizerParamScheduler, "load_state_dict", load)
