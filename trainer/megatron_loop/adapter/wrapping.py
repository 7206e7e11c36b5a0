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

    def __init__(
        self, function: Callable[..., Any], arguments: dict[str, Any], positional: list[str]
    ) -> None:
        self._function, self.arguments, self._positional = function, arguments, positional

    def __call__(self) -> Any:
        named = self.arguments.copy()
        return self._function(*[named.pop(name) for name in self._positional], **named)


def around(owner: object, name: str, wrapper: Callable[[Call], Any]) -> None:
    """Send calls of `owner.name` to `wrapper`. It finds arguments by name, as their order differs
    between versions of Megatron. The wrapper that was added last is the outermost."""
    function = getattr(owner, name)
    # `Signature.bind` would take a tenth of a millisecond, a dozen times in each step.
    parameters = inspect.signature(function).parameters.values()
    names = [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]

    @wraps(function)
    def wrapped(*given: Any, **named: Any) -> Any:
        # What goes to `*args` has no name, so it is known by its number.
        positional = [*names[: len(given)], *map(str, range(len(names), len(given)))]
        arguments = dict(**dict(zip(positional, given, strict=True)), **named)
        return wrapper(Call(function, arguments, positional))

    setattr(owner, name, wrapped)


def edit_arguments(edit: Callable[[Namespace], None]) -> None:
    """Have `edit` change the parsed flags, before Megatron validates them and derives others."""
    from megatron.training import arguments

    def validate(call: Call) -> Any:
        edit(call.arguments["args"])
        return call()

    around(arguments, "validate_args", validate)
