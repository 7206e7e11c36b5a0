"""Notes what a script does on its way to `pretrain`, for the rank that confirms its settings."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from everstep.trainer.hooks.bridge import config as bridge_config
from everstep.trainer.hooks.wrapping import Call


class UneditedFlags:
    """The hooks that copy the flags into `values`, before a plan chooses what the ranks load."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}

    def validate(self, call: Call) -> Any:
        self.values = self.values or dict(vars(call.arguments["args"]))
        return call()

    def validate_bridge(self, call: Call) -> Any:
        self.values = self.values or vars(bridge_config.flags_of(call.arguments["cfg"]))
        return call()


@dataclass(frozen=True)
class NewOptimizers:
    """The hook that calls `report` for each optimizer. One before `pretrain` is another loop's."""

    report: Callable[[], None]

    def build(self, call: Call) -> Any:
        self.report()
        return call()
