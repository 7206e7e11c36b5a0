"""The notation in which features declare Megatron's names, and the check that they exist.

A name is ``module:function``, ``module:Class.method`` or ``module:Class.attribute``. Without a
module, it is a function of the training loop, wherever Megatron-LM or Bridge has it (`library`).
The parameters that everstep reads or sets follow in parentheses, with a ``?`` if it can do without.

A name is used wherever it exists. A function or class that has left its module is looked for in the
others (`definitions`), unless it may be missing anywhere. The ending says where it may be missing:

- ``OLD or NEW``: wherever its successor exists.
- ``NAME from 0.18``: up to that version, since a branch gets a release's number before its code.
  Later ones must have it, or a fork that has renamed it would pass for an older Megatron.
- ``NAME from 0.18 and with OTHER``: the same, unless OTHER shows that the code has arrived.
- ``NAME?``: anywhere.
- ``... for FLAG OTHER_FLAG``, after any of these: also in a job that has none of these flags on. A
  parallel size of 1 is off. Until the job's flags are known, nobody asks for such a name.
"""

from __future__ import annotations

import dis
import inspect
import sys
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pkgutil import resolve_name
from typing import Any, NamedTuple

from everstep.trainer.hooks import copies, definitions, library, origins
from everstep.trainer.hooks.definitions import Place


class Name(NamedTuple):
    """A declared name, split into its parts."""

    module: str
    path: str
    parameters: tuple[str, ...]
    is_optional: bool
    """Whether the Megatron that is imported may lack it."""
    successor: str
    """The declaration of a name that may take its place, or ""."""
    companion: str
    """The declaration of a name with which it is required although it `is_optional`, or ""."""
    for_flags: tuple[str, ...]
    """The flags of the only jobs that need it, or none if all do."""
    may_have_moved: bool
    """Whether a namesake in another module takes its place if it is missing."""

    @classmethod
    def parse(cls, text: str) -> Name:
        """Split a declaration, and look up its module if it names none."""
        text, _, flags = text.partition(" for ")
        text, _, successor = text.partition(" or ")
        text, _, companion = text.partition(" and with ")
        text, _, first = text.partition(" from 0.")
        is_optional = not _is_after(int(first)) if first else text.endswith("?")
        name, _, parameters = text.removesuffix("?").rstrip(")").partition("(")
        module, path = (name if ":" in name else library.current().locate(name)).split(":")
        listed = tuple(parameters.replace(",", " ").split())
        needers = tuple(flags.split())
        may_have_moved = not (successor or text.endswith("?"))
        return cls(module, path, listed, is_optional, successor, companion, needers, may_have_moved)

    def place(self) -> Place:
        """Return the module or class that has the name, and the name within it."""
        owner, _, attribute = self.path.rpartition(".")
        return resolve_name(f"{self.moved_to() or self.module}:{owner}"), attribute

    def moved_to(self) -> str:
        """Return the module that defines the name if the declared one lacks it, or ""."""
        outermost = self.path.partition(".")[0]
        return definitions.moved_to(self.module, outermost) if self.may_have_moved else ""

    def home(self) -> Place:
        """Return where Megatron defines the function."""
        return definitions.home_of(*self.place())

    def places(self) -> list[Place]:
        """Return all places from which the function's callers take it, the declared one first."""
        home = self.home()
        places = self.place(), home, *definitions.importers_of(*home)
        return [*dict.fromkeys(places)]

    def in_copies(self) -> list[Place]:
        """Return the places of a name of Megatron-LM's loop in the running copies of that loop."""
        if not copies.running or self.module != library.Library.LOOP:
            return []
        return [(copy, self.path) for copy in copies.modules_with(self.path)[1:]]

    def in_loops(self) -> list[Place]:
        """Return the declared place, and those in the copies of the loop."""
        return [self.place(), *self.in_copies()]

    def in_use(self) -> Any:
        """Return what the loop that runs has under this name."""
        return getattr(*self.in_loops()[-1])

    @contextmanager
    def replaced(self, value: object) -> Iterator[None]:
        """Give the name another value for a while, also in the copies of the loop."""
        with ExitStack() as undo:
            for owner, attribute in {*self.in_loops(), *(self.places() if self.moved_to() else ())}:
                undo.callback(setattr, owner, attribute, getattr(owner, attribute))
                setattr(owner, attribute, value)
            yield

    def signature(self) -> inspect.Signature:
        """Return the function's signature in Megatron or its copy, in spite of any wrappers."""
        for place in self.in_copies()[-1:]:
            if not origins.takes_anything(own := inspect.signature(getattr(*place))):
                return own
        return _signature(*self.place())

    def missing(self) -> str:
        """Return what the installed Megatron lacks of this name, or "" if it has all of it.

        The first answer holds, since a script may later put its own wrapper around the hooks.
        """
        if (lacking := _missing(self)) or not (self.parameters and self.in_copies()):
            return lacking
        return _missing_parameter(self, self.signature(), f"the script's {self.path}")

    def unmet(self, flags: Namespace | None = None) -> str:
        """Return what is `missing`, or "" if the declaration allows that for a job with `flags`."""
        if self.for_flags and not any(_is_on(flags, name) for name in self.for_flags):
            return ""
        if self.is_optional and (not self.companion or Name.parse(self.companion).missing()):
            return ""
        lacking = self.missing()
        return Name.parse(self.successor).unmet() if lacking and self.successor else lacking


def _is_on(flags: Namespace | None, name: str) -> bool:
    value = getattr(flags, name, None)
    return bool(value) and value != (1 if name.endswith("_size") else "none")


def imported_version() -> tuple[int, int]:
    """Return the major and minor version of the Megatron that this process imports."""
    from megatron.core import package_info

    return package_info.MAJOR, package_info.MINOR


def _is_after(minor: int) -> bool:
    """Return whether the imported Megatron has a higher number than 0.`minor`."""
    info = sys.modules.get("megatron.core.package_info")
    version = getattr(info, "MAJOR", 0), getattr(info, "MINOR", 0)
    return version > (0, minor)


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
    if all(p.endswith("?") for p in name.parameters):
        return ""
    return _missing_parameter(name, _signature(owner, attribute), spelled)


def _missing_parameter(name: Name, signature: inspect.Signature, spelled: str) -> str:
    lacking = (p for p in name.parameters if not p.endswith("?") and p not in signature.parameters)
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
