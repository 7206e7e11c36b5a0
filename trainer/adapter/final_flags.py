"""Finds the moment at which a script's flags are final. The read stops there, and a rank reports.

That is the call of `pretrain`. Up to 0.17, `pretrain` itself has the flags parsed, so it is the end
of `set_global_variables`, whoever calls that. With Bridge, it is the end of the validation.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from typing import Any, Final

from everstep.trainer.adapter.mimo.feature import FINDING_GRIDS
from everstep.trainer.features.reduced_tp.guest_model.limits import sizes_of
from everstep.trainer.features.reduced_tp.guest_model.model import flags_of
from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.container import View
from everstep.trainer.hooks.hooks import Feature
from everstep.trainer.hooks.library import Library, parsed_flags
from everstep.trainer.hooks.names import imported_version
from everstep.trainer.hooks.wrapping import Call


class FinalFlags:
    """The hooks that pass a copy of the flags to `report`, once for each call of `pretrain`."""

    def __init__(self, report: Callable[[Namespace], None]) -> None:
        self._report = report
        self._awaits_flags = False

    def pretrain(self, call: Call) -> Any:
        args = parsed_flags(call)
        self._awaits_flags = args is None
        if args is not None:
            self._report(_copy_of(args))
        return call()

    def set_global_variables(self, call: Call) -> Any:
        result = call()
        args = parsed_flags()
        if self._awaits_flags and args is not None:
            self._awaits_flags = False
            self._report(_copy_of(args))
        return result

    def validate_bridge(self, call: Call) -> None:
        call()
        self._report(bridge_config.final_flags(call.arguments["cfg"]))


_NAME = "confirming the flags"
_WITHOUT = "The ranks do not check what was read of the script."
_SET_GLOBALS = (
    "megatron.training.global_vars:set_global_variables"
    " or megatron.training.arguments:parse_and_validate_args"
)

FINAL_FLAGS: Final = Feature(
    _NAME,
    _WITHOUT,
    hooks=FINDING_GRIDS.hooks,
    # A script's wrapper may still change the flags.
    inner_hooks={
        FinalFlags: {
            "pretrain": FinalFlags.pretrain,
            _SET_GLOBALS: FinalFlags.set_global_variables,
        }
    },
)

BRIDGE_FINAL_FLAGS: Final = Feature(
    _NAME, _WITHOUT, hooks={FinalFlags: {bridge_config.VALIDATE: FinalFlags.validate_bridge}}
)


def _copy_of(args: Namespace) -> Namespace:
    flags = dict(vars(args))
    if isinstance(args, View):
        parsed = Namespace(**flags | vars(Library().parsed_arguments()))
        if flags_of(sizes_of(parsed)) != flags_of(sizes_of(args)):
            flags["why_no_guests"] = (
                "the script sets sizes in its config container; pass them as flags"
            )
    if imported_version() >= (0, 20) and flags.get("freeze_all_layers"):
        # Megatron then loads only the weights.
        flags["finetune"] = True
    return Namespace(**flags)
