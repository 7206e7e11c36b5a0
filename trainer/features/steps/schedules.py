"""Lets hooks wrap the schedule of a `train_step` that looks it up, as Megatron's does up to 0.13.

Later versions pass it as `forward_backward_func`. The outermost hook adds that argument, and the
innermost one takes it away again, so the hooks between them need not know the difference.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.wrapping import Call


class ScheduleLookup:
    """The hooks that turn the lookup of the schedule into an argument, where it is not one."""

    def __init__(self) -> None:
        self._lookup = Name.parse("get_forward_backward_func")
        self._is_added = False
        self._schedule: Callable[..., Any] | None = None

    def add_argument(self, call: Call) -> Any:
        self._is_added = "forward_backward_func" not in call.arguments
        if self._is_added:
            call.arguments["forward_backward_func"] = self._lookup.in_use()()
        return call()

    def remove_argument(self, call: Call) -> Any:
        if self._is_added:
            self._schedule = call.arguments.pop("forward_backward_func")
        try:
            return call()
        finally:
            self._schedule = None

    def look_up(self, call: Call) -> Any:
        return call() if self._schedule is None else self._run

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        # A script's schedule may itself look up Megatron's.
        schedule = self._schedule
        self._schedule = None
        assert schedule is not None
        try:
            return schedule(*args, **kwargs)
        finally:
            self._schedule = schedule
