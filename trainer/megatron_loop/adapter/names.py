"""Checks, before a job starts, that the installed Megatron has the names that the adapter uses.

An entry of `PRIVATE` is ``module:name`` or ``module:Class.name``. Where versions differ, the entry
lists alternatives, ``module:old | module:new``, of which one must exist. An instance attribute
exists if the class declares it or assigns it in its source.
"""

from __future__ import annotations

import ast
import inspect
import re
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Final

from everstep.ntp.layout.model_metadata import ModelRefused

OLDEST: Final = (0, 19)
NEWEST_TESTED: Final = "0.21"
BRIDGE, BRIDGE_TESTED = "megatron.bridge.", "0.8"


def check() -> None:
    """Raise ModelRefused if Megatron is too old or lacks a function or attribute everstep uses."""
    from megatron.core import package_info

    version = f"megatron-core {package_info.__version__} in {Path(package_info.__file__).parent}"
    remedy = f"Use a version from {OLDEST[0]}.{OLDEST[1]} to {NEWEST_TESTED}"
    if (package_info.MAJOR, package_info.MINOR) < OLDEST:
        raise ModelRefused(
            f"{version} is too old for Megatron's loop. {remedy}, which needs Python 3.12 or newer."
        )
    try:
        import_module("megatron.training")
    except ImportError as error:
        raise ModelRefused(f"{version} cannot import megatron.training: {error}") from None
    needed = (entry for entry in private_names() if not entry.startswith(BRIDGE))
    if lacking := [entry for entry in needed if not exists(entry)]:
        raise ModelRefused(
            f"{version} lacks names that everstep needs for Megatron's loop: "
            f"{', '.join(lacking)}. {remedy}, or a newer everstep."
        )


def check_bridge() -> None:
    """Raise ModelRefused if Megatron Bridge lacks a function or attribute that everstep uses.

    This check is separate from `check`, so that only jobs that use Bridge import it.
    """
    from megatron.bridge import __version__

    needed = (entry for entry in private_names() if entry.startswith(BRIDGE))
    if lacking := [entry for entry in needed if not exists(entry)]:
        raise ModelRefused(
            f"megatron-bridge {__version__} lacks names that everstep needs for Megatron's loop: "
            f"{', '.join(lacking)}. Use version {BRIDGE_TESTED}, or a newer everstep."
        )


def private_names() -> list[str]:
    """Return the private Megatron names that the adapter's modules list in `PRIVATE`.

    The lists are parsed from source, because importing the modules may fail.
    """
    entries: set[str] = set()
    for file in Path(__file__).parent.rglob("*.py"):
        for statement in ast.parse(file.read_bytes()).body:
            match statement:
                case ast.Assign([ast.Name("PRIVATE")], value) | ast.AnnAssign(
                    ast.Name("PRIVATE"), _, ast.expr() as value
                ):
                    entries.update(ast.literal_eval(value))
    return sorted(entries)


def exists(entry: str) -> bool:
    """Return whether Megatron has any of the names in a ``module:old | module:new`` string."""
    return any(_has(name.strip()) for name in entry.split("|"))


def _has(name: str) -> bool:
    with suppress(ImportError, AttributeError):
        resolve_name(name)
        return True
    module, _, path = name.partition(":")
    owner, _, attribute = path.rpartition(".")
    with suppress(ImportError, AttributeError):
        for base in inspect.getmro(resolve_name(f"{module}:{owner}")):
            with suppress(OSError, TypeError):  # Built-in classes have no source.
                if re.search(rf"(self\.|^ +){attribute}(:| =|,)", inspect.getsource(base), re.M):
                    return True
    return False
