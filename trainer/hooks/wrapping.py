"""Wraps Megatron's functions with everstep's code. Megatron's own code still does the work."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import update_wrapper
from types import FunctionType
from typing import Any


@dataclass(slots=True, eq=False)
class Call:
    """An intercepted call. A wrapper may change its `arguments`, and then calls this object.

    The arguments go by name, because their order differs between versions of Megatron.
    """

    function: Callable[..., Any]
    _names: list[str]
    """The names of the function's positional parameters."""
    _args: Sequence[Any]
    _kwargs: dict[str, Any]
    _wrappers: Sequence[Callable[[Call], Any]] = ()
    """The wrappers that the call has yet to pass, from the innermost to the outermost."""
    _arguments: dict[str, Any] | None = None
    _result_id: int = 0
    answered_by: Callable[[Call], Any] | None = None
    """The first wrapper that has returned something else than the function's result."""

    @property
    def arguments(self) -> dict[str, Any]:
        """All arguments by name. They are collected on demand, since most wrappers need none."""
        if self._arguments is None:
            # `Signature.bind` would take a tenth of a millisecond, a dozen times in each step.
            self._names = self._positional()
            positional = dict(zip(self._names, self._args, strict=True))
            self._arguments = dict(**positional, **self._kwargs) if self._kwargs else positional
        return self._arguments

    @arguments.setter
    def arguments(self, arguments: dict[str, Any]) -> None:
        self._names = self._positional()
        self._arguments = arguments

    @property
    def has_other_names(self) -> bool:
        """Whether a wrapper has added or removed an argument."""
        given = {*self._names, *self._kwargs}
        return self._arguments is not None and self._arguments.keys() != given

    def _positional(self) -> list[str]:
        # The values of `*args` have no names, so their indexes serve as keys.
        names = self._names
        count = len(self._args)
        if count <= len(names):
            return names[:count]
        return [*names, *map(str, range(len(names), count))]

    def __call__(self) -> Any:
        kwargs = None if self._arguments is None else self._arguments.copy()
        if wrappers := self._wrappers:
            call = Call(self.function, self._names, self._args, self._kwargs, wrappers[:-1], kwargs)
            result = call.pass_to(wrappers[-1])
            self.answered_by = call.answered_by
        elif kwargs is None:
            result = self.function(*self._args, **self._kwargs)
        else:
            result = self.function(*tuple(map(kwargs.pop, self._names)), **kwargs)
        self._result_id = id(result)
        return result

    def without_hooks(self) -> Any:
        """Call the function itself, past the wrappers that the call has yet to reach."""
        self._wrappers = ()
        return self()

    def pass_to(self, wrapper: Callable[[Call], Any]) -> Any:
        """Return what `wrapper` makes of this call."""
        result = wrapper(self)
        if id(result) != self._result_id:
            self.answered_by = self.answered_by or wrapper
        return result


def positional_names(signature: inspect.Signature) -> list[str]:
    """Return the parameters that can be given by position."""
    return [it.name for it in signature.parameters.values() if it.kind <= it.POSITIONAL_OR_KEYWORD]


def wrap(function: Callable[..., Any], wrapper: Callable[[Call], Any]) -> Callable[..., Any]:
    """Return a function that passes each call of `function` to `wrapper`."""
    names = positional_names(inspect.signature(function))
    new_call = Call

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(new_call(function, names, args, kwargs))

    return disguised(wrapped, function)


def disguised(wrapper: Callable[..., Any], function: Callable[..., Any]) -> Callable[..., Any]:
    """Make `wrapper`, which must use no global names, look like `function`.

    Patch libraries edit the source of Megatron's functions, and compile it in their `__globals__`.
    `inspect.getsource` sees through a wrapper, so the globals must be those of that source too.
    """
    home = getattr(inspect.unwrap(function), "__globals__", {})
    if home.get("__name__", "").startswith("megatron"):
        wrapper = FunctionType(wrapper.__code__, home, closure=wrapper.__closure__)
    return update_wrapper(wrapper, function)


def around(owner: object, name: str, wrapper: Callable[[Call], Any]) -> None:
    """Wrap a method of a single object, or a function of another library than Megatron.

    Megatron's own functions and classes are patched by `hooks`.
    """
    setattr(owner, name, wrap(getattr(owner, name), wrapper))
