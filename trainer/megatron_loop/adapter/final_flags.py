"""Finds the moment at which a script's flags are final. The read stops there, and a rank reports.

That is the call of `pretrain`. Up to 0.17, `pretrain` itself has the flags parsed, so it is the end
of `set_global_variables`, whoever calls that. With Bridge, it is the end of the validation.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable
from dataclasses import fields
from typing import Any, Final

from everstep.trainer.megatron_loop.adapter.bridge import config as bridge_config
from everstep.trainer.megatron_loop.adapter.hooks import Feature
from everstep.trainer.megatron_loop.adapter.mimo.feature import FINDING_GRIDS
from everstep.trainer.megatron_loop.adapter.wrapping import Call


def parsed_flags() -> Namespace | None:
    """Return the flags if the script has had Megatron validate them, without importing it."""
    return getattr(sys.modules.get("megatron.training.global_vars"), "_GLOBAL_ARGS", None)


class FinalFlags:
    """The hooks that pass a copy of the flags to `report`, once for each call of `pretrain`."""

    def __init__(self, report: Callable[[Namespace], None]) -> None:
        self._report = report
        self._awaits_flags = False

    def pretrain(self, call: Call) -> Any:
        args = parsed_flags()
        self._awaits_flags = args is None
        if args is not None:
            self._report(_as_configured(args, call.arguments.get("cfg_container")))
        return call()

    def set_global_variables(self, call: Call) -> Any:
        result = call()
        args = parsed_flags()
        if self._awaits_flags and args is not None:
            self._awaits_flags = False
            self._report(_as_configured(args, None))
        return result

    def validate_bridge(self, call: Call) -> None:
        call()
        self._report(bridge_config.final_flags(call.arguments["cfg"]))


_NAME = "confirming the flags"
_WITHOUT = "The ranks do not check what was read of the script."

FINAL_FLAGS: Final = Feature(
    _NAME,
    _WITHOUT,
    hooks=FINDING_GRIDS.hooks,
    # A script's wrapper may still change the flags.
    inner_hooks={
        FinalFlags: {
            "pretrain": FinalFlags.pretrain,
            # These matter up to 0.17.
            "megatron.training.global_vars:set_global_variables?": FinalFlags.set_global_variables,
            "megatron.training.initialize:set_global_variables?": FinalFlags.set_global_variables,
        }
    },
)

BRIDGE_FINAL_FLAGS: Final = Feature(
    _NAME, _WITHOUT, hooks={FinalFlags: {bridge_config.VALIDATE: FinalFlags.validate_bridge}}
)


def _as_configured(args: Namespace, container: Any) -> Namespace:
    """Return the flags, updated with the values that the script set in its config container.

    Megatron uses the container's values from version 0.21 on.
    """
    from megatron.core import package_info

    flags, version = dict(vars(args)), (package_info.MAJOR, package_info.MINOR)
    if version >= (0, 21) and container is not None:
        for section in (container.train, container.checkpoint):
            names = {each.name for each in fields(section)} & flags.keys()
            flags |= {name: getattr(section, name) for name in names}
    if version >= (0, 20) and flags.get("freeze_all_layers"):
        # Megatron then loads only the weights.
        flags["finetune"] = True
    return Namespace(**flags)
