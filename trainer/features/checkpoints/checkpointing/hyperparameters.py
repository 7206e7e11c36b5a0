"""Takes the learning rate and similar values from the command line instead of the loaded state.

A snapshot or a checkpoint stores these values too. Megatron rejects a schedule that differs from
the stored one, and silently keeps the stored betas. Megatron also matches optimizer parameter
groups by their learning rates, so it cannot load a checkpoint with another --lr, even with
--override-opt-param-scheduler.
"""

from __future__ import annotations

from typing import Any, Final

from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.wrapping import Call

_SCHEDULE_KEYS: Final = ("max_lr", "min_lr", "start_wd", "end_wd")
_OPTIMIZER_KEYS: Final = ("betas", "eps", "momentum")


class Hyperparameters:
    """Makes --override-opt-param-scheduler apply a new learning rate and weight decay.

    A job that `everstep update` has changed behaves as if it had that flag, and also takes Adam's
    betas and epsilon from its command.
    """

    def __init__(self, *, is_updated: bool) -> None:
        self._is_updated = is_updated
        self._keys = _SCHEDULE_KEYS + (_OPTIMIZER_KEYS if is_updated else ())
        self._commanded: dict[int, list[dict[str, Any]]] = {}

    def build(self, call: Call) -> None:
        call()
        scheduler = call.arguments["self"]
        if self._is_updated and not scheduler.use_checkpoint_opt_param_scheduler:
            scheduler.override_opt_param_scheduler = True
        if self._is_updated or scheduler.override_opt_param_scheduler:
            _match_groups_without(self._keys)
        if scheduler.override_opt_param_scheduler:
            self._commanded[id(scheduler)] = [
                {key: group[key] for key in self._keys if key in group}
                for group in scheduler.optimizer.param_groups
            ]

    def load(self, call: Call) -> None:
        # Megatron loads the optimizer before its scheduler.
        scheduler = call.arguments["self"]
        groups = scheduler.optimizer.param_groups
        for group, values in zip(groups, self._commanded.get(id(scheduler), ()), strict=False):
            group.update(values)
        call()


def _match_groups_without(ignored: tuple[str, ...]) -> None:
    """Make Megatron ignore some keys when it matches a checkpoint's parameter groups to its own.

    Groups that differ only in the `ignored` keys may be mixed up. That is harmless, because the
    command line's values then replace the loaded ones. The ignored keys are renamed and not
    removed, because Megatron relies on the positions of the other keys.
    """
    from megatron.core.optimizer import distrib_optimizer, optimizer

    keys = getattr(optimizer, "param_group_identifier_keys", ())
    keys = tuple(f"no {key}" if key in ignored else key for key in keys)
    for module in optimizer, distrib_optimizer:
        hooks.replace(module, "param_group_identifier_keys", keys)
