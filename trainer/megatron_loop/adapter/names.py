"""The notation in which features declare Megatron's names, and the check that they exist.

A name is ``module:function``, ``module:Class.method`` or ``module:Class.attribute``. Without a
module, it is a function of the training loop, wherever Megatron-LM or Bridge has it (`library`).
The parameters that everstep reads or sets follow in parentheses, and a final ``?`` marks a name
that it can do without, as in ``megatron.training.training:train_step(config, iteration)?``.
"""

from __future__ import annotations

import dis
import inspect
from contextlib import suppress
from functools import cache
from pkgutil import resolve_name
from typing import NamedTuple

from everstep.trainer.megatron_loop.adapter import library


class Name(NamedTuple):
    """A declared name, split into its parts."""

    module: str
    path: str
    parameters: tuple[str, ...]
    is_optional: bool

    @classmethod
    def parse(cls, text: str) -> Name:
        """Split a declaration, and look up its module if it names none."""
        name, _, parameters = text.rstrip(")?").partition("(")
        module, path = (name if ":" in name else library.current().locate(name)).split(":")
        return cls(module, path, tuple(parameters.replace(",", " ").split()), text.endswith("?"))

    def place(self) -> tuple[object, str]:
        """Return the module or class that has the name, and the name within it."""
        owner, _, attribute = self.path.rpartition(".")
        return resolve_name(f"{self.module}:{owner}"), attribute

    def missing(self) -> str:
        """Return what the installed Megatron lacks of this name, or "" if it has all of it.

        The first answer holds, since a script may later put its own wrapper around the hooks.
        """
        return _missing(self)


@cache
def _missing(name: Name) -> str:
    spelled = f"{name.module}.{name.path}"
    try:
        owner, attribute = name.place()
    except Exception:  # A broken module must not stop the jobs that never import it.
        return spelled
    if not hasattr(owner, attribute):
        return "" if isinstance(owner, type) and _instances_have(owner, attribute) else spelled
    if not name.parameters:
        return ""
    found = inspect.signature(getattr(owner, attribute)).parameters
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in found.values()):
        return ""
    return next((f"the parameter {p} of {spelled}" for p in name.parameters if p not in found), "")


def in_module(module: str, *paths: str) -> tuple[str, ...]:
    """Return the declarations of several names in one module."""
    return tuple(f"{module}:{path}" for path in paths)


def _instances_have(kind: type, attribute: str) -> bool:
    """Return whether a class annotates `attribute`, or one of its methods assigns it."""
    for base in kind.__mro__:
        # From Python 3.14 on, this evaluates annotations that may name undefined types.
        with suppress(NameError):
            if attribute in inspect.get_annotations(base):
                return True
        # Every rank runs this check, and parsing the source would delay a recovery.
        for method in filter(inspect.isfunction, vars(base).values()):
            code = getattr(inspect.unwrap(method), "__code__", method.__code__)
            instructions = dis.get_instructions(code) if attribute in code.co_names else ()
            if any((it.opname, it.argval) == ("STORE_ATTR", attribute) for it in instructions):
                return True
    return False
