"""Finds where Megatron defines a function, and which of its modules have imported it by name.

Megatron moves functions and imports from release to release. A hook that is at the definition and
in all those modules is reached either way, also by an import that comes later.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, lru_cache
from itertools import takewhile
from pathlib import Path
from pkgutil import resolve_name
from types import FunctionType, ModuleType
from typing import Final

from everstep.trainer.hooks.imports import BRIDGE, MEGATRON_LOOP

Place = tuple[object, str]
"""A module or a class, and a name within it."""

_DEFINITION: Final = re.compile(r"^(?:def|class) (\w+)", re.MULTILINE)


@cache
def home_of(owner: object, attribute: str) -> Place:
    """Return where the function at a place is defined. The answer holds if a script replaces it."""
    function = inspect.unwrap(getattr(owner, attribute))
    if isinstance(owner, ModuleType) and type(function) is FunctionType:
        home = function.__globals__
        is_defined = _as_defined(home.get(function.__name__)) is function
        if is_defined and _is_akin(home.get("__name__", ""), owner.__name__):
            return sys.modules.get(home["__name__"], owner), function.__name__
    return owner, attribute


def importers_of(owner: object, attribute: str) -> list[Place]:
    """Return the places of a function in all of Megatron's modules, if `owner` is one of them."""
    if not isinstance(owner, ModuleType):
        return []
    function = getattr(owner, attribute)
    namesakes = _places_by_name(len(sys.modules)).get(getattr(function, "__name__", ""), ())
    is_defined_here = getattr(function, "__module__", None) == owner.__name__
    is_bridges = is_defined_here and owner.__name__.startswith(BRIDGE)
    return [
        (module, name)
        for module, name in namesakes
        if vars(module).get(name) is function
        and (is_bridges or _is_akin(module.__name__, owner.__name__))
    ]


@cache
def moved_to(module: str, name: str) -> str:
    """Return the module that defines a function or class which `module` lacks, or ""."""
    with suppress(Exception):  # The module may be gone too.
        resolve_name(f"{module}:{name}")
        return ""
    return _module_defining(name, module)


def _module_defining(name: str, expected: str) -> str:
    """Return the module nearest to `expected` that defines `name`, or "" if none is."""
    found = [
        module.__name__
        for module in _modules()
        if getattr(vars(module).get(name), "__module__", None) == module.__name__
        and getattr(vars(module)[name], "__name__", None) == name
    ]
    if expected.startswith(MEGATRON_LOOP):
        # The loop may import it only when it runs.
        found += _sources_of_loop(sys.modules.get(MEGATRON_LOOP)).get(name, ())
    nearness = {it: _shared_packages(it, expected) for it in found if _is_akin(it, expected)}
    nearest = [it for it in nearness if nearness[it] == max(nearness.values())]
    return nearest[0] if len(nearest) == 1 else ""


def _shared_packages(module: str, other: str) -> int:
    pairs = zip(module.split("."), other.split("."), strict=False)
    return len([*takewhile(lambda pair: pair[0] == pair[1], pairs)])


def _as_defined(function: object) -> object:
    return inspect.unwrap(function) if callable(function) else None


def _is_akin(module: str, other: str) -> bool:
    """Return whether both modules are Megatron's. What Bridge imports is hooked only there."""
    if module.startswith(BRIDGE) or other.startswith(BRIDGE):
        return module == other
    return module.startswith("megatron.") and other.startswith("megatron.")


def _modules() -> Iterator[ModuleType]:
    for name, module in [*sys.modules.items()]:
        if name.startswith("megatron.") and type(module) is ModuleType:
            yield module


@lru_cache(maxsize=1)
def _places_by_name(_module_count: int) -> dict[str, list[tuple[ModuleType, str]]]:
    places: dict[str, list[tuple[ModuleType, str]]] = {}
    for module in _modules():
        for name, value in vars(module).items():
            if type(value) is FunctionType:
                places.setdefault(value.__name__, []).append((module, name))
    return places


@cache
def _sources_of_loop(package: ModuleType | None) -> dict[str, list[str]]:
    """Return the modules of the loop's package, loaded or not, by the names that they define."""
    modules: dict[str, list[str]] = {}
    for folder in map(Path, getattr(package, "__path__", ())):
        for file in folder.rglob("*.py"):
            parts = file.relative_to(folder).with_suffix("").parts
            module = ".".join([MEGATRON_LOOP, *parts]).removesuffix(".__init__")
            for name in _DEFINITION.findall(file.read_text(errors="replace")):
                modules.setdefault(name, []).append(module)
    return modules
