"""Tells whose code a function is, and which functions it may pass its calls on to.

Scripts and patch libraries rarely use `functools.wraps`. They keep the function that they wrap in a
closure, a global, an attribute or a `partial`.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain, filterfalse
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

_DEEPEST: Final = 4
"""The number of wrappers through which a function is still found."""
_NOT_SCRIPTS: Final = ("megatron", "everstep", "torch", "contextlib", "functools")
"""Megatron, and the packages whose decorators are on its functions without a script's doing."""


def is_observer(function: object) -> bool:
    """Return whether a wrapper only measures, and must see the work of everstep's hooks too.

    Such a wrapper names itself in this attribute. A mere flag would be copied by `wraps`.
    """
    return getattr(function, "everstep_observer", False) is function


def is_scripts(function: object) -> bool:
    """Return whether a function, or one that it decorates, was defined outside Megatron."""
    if isinstance(function, partial):
        return is_scripts(function.func)
    if isinstance(function, MethodType):
        return is_scripts(function.__func__)
    if isinstance(function, FunctionType):
        module = function.__globals__.get("__name__", "")
    else:
        module = (function if isinstance(function, type) else type(function)).__module__
    if module.partition(".")[0] not in _NOT_SCRIPTS and not is_observer(function):
        return True
    return hasattr(function, "__wrapped__") and is_scripts(function.__wrapped__)


def is_transparent(function: object) -> bool:
    """Return whether a function is a decorator of everstep, torch or Megatron around another."""
    if type(function) is not FunctionType or not hasattr(function, "__wrapped__"):
        return False
    return is_observer(function) or full_name(function).partition(".")[0] in _NOT_SCRIPTS


def full_name(function: object) -> str:
    """Return the module and the name with which a function was defined, in spite of `wraps`."""
    if type(function) is FunctionType:
        return f"{function.__globals__.get('__name__')}.{function.__code__.co_name}"
    return f"{getattr(function, '__module__', '')}.{getattr(function, '__name__', '')}"


def callees(
    function: object, stop: Callable[[object], bool] = lambda _: False
) -> Iterator[Callable[..., Any]]:
    """Yield the functions that `function` refers to, and then those that they refer to.

    The search does not look into a function for which `stop` is true.
    """
    seen = {id(function)}
    level = [function]
    for _ in range(_DEEPEST):
        callers = filterfalse(stop, level)
        level = []
        for found in chain.from_iterable(map(_referents, callers)):
            if callable(found) and not issubclass(type(found), type) and id(found) not in seen:
                seen.add(id(found))
                level.append(found)
                yield found


def signature_of(function: Callable[..., Any], name: str) -> inspect.Signature:
    """Return the signature of the function `name`, which a wrapper with `*args` may hide."""
    signature = inspect.signature(function)
    if takes_anything(signature):
        named = (it for it in callees(function) if type(it) is FunctionType and it.__name__ == name)
        hidden = (it for it in map(inspect.signature, named) if not takes_anything(it))
        return next(hidden, signature)
    return signature


def takes_anything(signature: inspect.Signature) -> bool:
    """Return whether a function has `*args`."""
    return any(it.kind is it.VAR_POSITIONAL for it in signature.parameters.values())


def _referents(function: object) -> list[Any]:
    if type(function) is partial:
        return [function.func, *function.args, *function.keywords.values()]
    if type(function) is MethodType:
        return [function.__func__, *_attributes(function.__self__).values()]
    if type(function) is not FunctionType:
        return [*_attributes(function).values()]
    names, texts = words_in(function.__code__)
    held = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    held += map(function.__globals__.get, names)
    held += map(sys.modules.get, names)  # It may import them as it runs.
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            held.append(cell.cell_contents)
    keys = names | texts
    owners = held
    for _ in range(3):  # As in `megatron.training.training.train_step`.
        tables = filter(None, map(_attributes, {id(it): it for it in owners}.values()))
        owners = [table[key] for table in tables for key in table.keys() & keys]
        held = held + owners
    return held


@lru_cache(maxsize=4096)
def words_in(code: CodeType) -> tuple[set[str], set[str]]:
    """Return the names and the strings in a function, with those of the functions within it."""
    names = set(code.co_names)
    texts = {it for it in code.co_consts if isinstance(it, str)}
    for inner in (words_in(it) for it in code.co_consts if isinstance(it, CodeType)):
        names |= inner[0]
        texts |= inner[1]
    return names, texts


def _attributes(value: Any) -> Any:
    """Return the entries of a dict or the attributes of an object, without waking a lazy module."""
    with suppress(AttributeError, TypeError):
        return value if type(value) is dict else object.__getattribute__(value, "__dict__")
    return {}
