"""Wraps Megatron's functions with everstep's code. Megatron's own code still does the work."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import wraps
from typing import Any


@dataclass(slots=True, eq=False)
class Call:
    """An intercepted call. A wrapper may change its `arguments`, and then calls this object.

    The arguments go by name, because their order differs between versions of Megatron.
    """

    _function: Callable[..., Any]
    arguments: dict[str, Any]
    _positional: list[str]
    _wrappers: Sequence[Callable[[Call], Any]] = ()
    """The wrappers that the call has yet to pass, from the innermost to the outermost."""

    @classmethod
    def of(
        cls,
        function: Callable[..., Any],
        names: list[str],
        given: Sequence[Any],
        named: dict[str, Any],
        wrappers: Sequence[Callable[[Call], Any]],
    ) -> Call:
        """Return the call of a function whose positional parameters have these `names`."""
        # `Signature.bind` would take a tenth of a millisecond, a dozen times in each step.
        # The values of `*args` have no names, so their indexes serve as keys.
        positional = [*names[: len(given)], *map(str, range(len(names), len(given)))]
        arguments = dict(**dict(zip(positional, given, strict=True)), **named)
        return cls(function, arguments, positional, wrappers)

    def __call__(self) -> Any:
        named = self.arguments.copy()
        if self._wrappers:
            *inner, outermost = self._wrappers
            return outermost(Call(self._function, named, self._positional, inner))
        return self._function(*[named.pop(name) for name in self._positional], **named)


def positional_names(signature: inspect.Signature) -> list[str]:
    """Return the parameters that can be given by position."""
    return [it.name for it in signature.parameters.values() if it.kind <= it.POSITIONAL_OR_KEYWORD]


def wrap(function: Callable[..., Any], wrapper: Callable[[Call], Any]) -> Callable[..., Any]:
    """Return a function that passes each call of `function` to `wrapper`."""
    names = positional_names(inspect.signature(function))

    @wraps(function)
    def wrapped(*given: Any, **named: Any) -> Any:
        return Call.of(function, names, given, named, [wrapper])()

    return wrapped


def around(owner: object, name: str, wrapper: Callable[[Call], Any]) -> None:
    """Wrap a method of a single object, or a function of another library than Megatron.

    Megatron's own functions and classes are patched by `hooks`.
    """
    setattr(owner, name, wrap(getattr(owner, name), wrapper))
