"""The notation in which features declare Megatron's names, and the check that they exist.

A name is ``module:function``, ``module:Class.method`` or ``module:Class.attribute``. Without a
module, it is a function of the training loop, wherever Megatron-LM or Bridge has it (`library`).
The parameters that everstep reads or sets follow in parentheses, and a ``?`` marks a name or a
parameter that it can do without, as in ``megatron.training.training:evaluate(config, verbose?)?``.
"""

from __future__ import annotations

import dis
import inspect
import sys
from contextlib import suppress
from functools import cache
from pkgutil import resolve_name
from typing import Final, NamedTuple

from everstep.trainer.megatron_loop.adapter import library, origins

_IMPORTED_BY: Final = {
    "megatron.training.arguments:parse_args": "megatron.training.initialize",  # Up to 0.17.
    "megatron.training.arguments:validate_args": "megatron.training.initialize",
    "megatron.training.training:pretrain": "megatron.training",
    "megatron.bridge.training.train:save_checkpoint_and_time": (
        "megatron.bridge.training.train_megatron_mimo"
    ),
}
"""The modules through which a function is called, and which have imported it by name."""


class Name(NamedTuple):
    """A declared name, split into its parts."""

    module: str
    path: str
    parameters: tuple[str, ...]
    is_optional: bool

    @classmethod
    def parse(cls, text: str) -> Name:
        """Split a declaration, and look up its module if it names none."""
        name, _, parameters = text.removesuffix("?").rstrip(")").partition("(")
        module, path = (name if ":" in name else library.current().locate(name)).split(":")
        return cls(module, path, tuple(parameters.replace(",", " ").split()), text.endswith("?"))

    def place(self) -> tuple[object, str]:
        """Return the module or class that has the name, and the name within it."""
        owner, _, attribute = self.path.rpartition(".")
        return resolve_name(f"{self.module}:{owner}"), attribute

    def places(self) -> list[tuple[object, str]]:
        """Return all places from which the function's callers take it."""
        other = _IMPORTED_BY.get(f"{self.module}:{self.path}")
        module = sys.modules.get(other or "")
        return [self.place(), *[(module, self.path)] * bool(module and hasattr(module, self.path))]

    def signature(self) -> inspect.Signature:
        """Return the function's signature in Megatron, whatever a script has assigned since."""
        return _signature(*self.place())

    def missing(self) -> str:
        """Return what the installed Megatron lacks of this name, or "" if it has all of it.

        The first answer holds, since a script may later put its own wrapper around the hooks.
        """
        return _missing(self)


@cache
def _signature(owner: object, attribute: str) -> inspect.Signature:
    return origins.signature_of(getattr(owner, attribute), attribute)


@cache
def _missing(name: Name) -> str:
    spelled = f"{name.module}.{name.path}"
    try:
        owner, attribute = name.place()
    except Exception:  # A broken module must not stop the jobs that never import it.
        return spelled
    if not hasattr(owner, attribute):
        return "" if isinstance(owner, type) and _instances_have(owner, attribute) else spelled
    needed = [p for p in name.parameters if not p.endswith("?")]
    lacking = (p for p in needed if p not in name.signature().parameters)
    return next((f"the parameter {p} of {spelled}" for p in lacking), "")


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
