"""Wraps Megatron's functions with everstep's code. Megatron's own code still does the work."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any


class Call:
    """An intercepted call. A wrapper may change its `arguments`, and then calls this object."""

    def __init__(
        self, function: Callable[..., Any], arguments: dict[str, Any], positional: list[str]
    ) -> None:
        self._function, self.arguments, self._positional = function, arguments, positional

    def __call__(self) -> Any:
        named = self.arguments.copy()
        return self._function(*[named.pop(name) for name in self._positional], **named)


def wrap(function: Callable[..., Any], wrapper: Callable[[Call], Any]) -> Callable[..., Any]:
    """Return a function that passes each call of `function` to `wrapper`.

    The wrapper gets the arguments by name, because their order differs between versions of
    Megatron.
    """
    # `Signature.bind` would take a tenth of a millisecond, a dozen times in each step.
    parameters = inspect.signature(function).parameters.values()
    names = [p.name for p in parameters if p.kind <= p.POSITIONAL_OR_KEYWORD]

    @wraps(function)
    def wrapped(*given: Any, **named: Any) -> Any:
        # The values of `*args` have no names, so their indexes serve as keys.
        positional = [*names[: len(given)], *map(str, range(len(names), len(given)))]
        arguments = dict(**dict(zip(positional, given, strict=True)), **named)
        return wrapper(Call(function, arguments, positional))

    return wrapped


def around(owner: object, name: str, wrapper: Callable[[Call], Any]) -> None:
    """Wrap a method of a single object, or a function of another library than Megatron.

    Megatron's own functions and classes are patched by `hooks`.
    """
    setattr(owner, name, wrap(getattr(owner, name), wrapper))
