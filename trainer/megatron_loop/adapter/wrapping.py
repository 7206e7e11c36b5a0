"""Puts everstep's code around Megatron's functions. Megatron's own code still does the work."""

from __future__ import annotations

import inspect
from argparse import Namespace
from collections.abc import Callable
from functools import wraps
from typing import Any

PRIVATE = ("megatron.training.arguments:validate_args",)


class Call:
    """A call that Megatron made. A wrapper may change its `arguments`, and then makes it."""

    def __init__(self, function: Callable[..., Any], bound: inspect.BoundArguments) -> None:
        self._function, self._bound = function, bound
        self.arguments = bound.arguments

    def __call__(self) -> Any:
        return self._function(*self._bound.args, **self._bound.kwargs)


def around(owner: object, name: str, wrapper: Callable[[Call], Any]) -> None:
    """Send calls of `owner.name` to `wrapper`. It finds arguments by name, as their order differs
    between versions of Megatron. The wrapper that was added last is the outermost."""
    function = getattr(owner, name)
    signature = inspect.signature(function)

    @wraps(function)
    def wrapped(*given: Any, **named: Any) -> Any:
        return wrapper(Call(function, signature.bind(*given, **named)))

    setattr(owner, name, wrapped)


def edit_arguments(edit: Callable[[Namespace], None]) -> None:
    """Have `edit` change the parsed flags, before Megatron validates them and derives others."""
    from megatron.training import arguments

    def validate(call: Call) -> Any:
        edit(call.arguments["args"])
        return call()

    around(arguments, "validate_args", validate)
