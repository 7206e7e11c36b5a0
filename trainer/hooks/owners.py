"""Sorts a process's code by what becomes of it between two runs of the script.

The script and the user's modules that it imports are *forgotten*, so they run again. Megatron and
the libraries that hold training state stay imported, and their globals are *reset*. All other
modules, such as torch, keep their state and only lose the script's patches.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Mapping
from functools import cache, partial
from itertools import takewhile
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final

from everstep.trainer.hooks.imports import is_library
from everstep.trainer.script import code_archive

_RESET: Final = frozenset({"megatron", "transformer_engine", "modelopt", "nvidia_resiliency_ext"})
OF_KERNELS: Final = "megatron.core.tuning"
"""This package patches Triton once, and its choices belong to the kernels that are kept."""
_MAX_WRAPPERS: Final = 8

Globals = Mapping[str, Any]


class Owners:
    """The owners of code in this process."""

    def __init__(self) -> None:
        self.kept: set[str] = set()
        """The modules that stay imported."""
        self._reset = {*_RESET}
        code = code_archive.current()
        self._files, self._entry = (code.files, code.entry) if code else ({}, "")
        self.package: str | None = None
        """The package of a console script, or after -m, which is the user's even if installed."""
        # What `sitecustomize` has loaded is part of the interpreter, wherever its files are.
        first = takewhile(lambda name: not is_library(name), [*sys.modules])
        self._of_interpreter = {"everstep", *sys.stdlib_module_names, *map(package_of, first)}

    def keep(self, names: list[str]) -> None:
        """Note the modules of an import. A new package that builds on Megatron is reset with it."""
        packages = {name for name in names if "." not in name and not is_library(name)}
        packages -= self._of_interpreter
        # Those that were there before the script are Megatron's own dependencies.
        for name in names if self.kept else ():
            if (package := package_of(name)) in packages and _uses_megatron(name):
                self._reset.add(package)
        self.kept.update(names)

    def is_forgotten(self, name: str, file: object) -> bool:
        """Return whether the module with this name and file runs again with the script."""
        if name in self.kept or is_library(name) or package_of(name) in _RESET:
            return name == "__main__"
        return name == "__main__" or self._is_users(name, file)

    def is_reset(self, name: str) -> bool:
        """Return whether a module stays imported, and gets back the globals of its import."""
        if (package := package_of(name)) in self._reset:
            return not name.startswith(OF_KERNELS)
        if name not in self.kept or is_library(name) or package in self._of_interpreter:
            return False
        # A fork may import its own helpers from beside the package `megatron`.
        return self._is_users(name, globals_of(sys.modules.get(name)).get("__file__"))

    def is_of_interpreter(self, package: str) -> bool:
        """Return whether a package is Python's or everstep's, or was loaded before torch."""
        return package in self._of_interpreter

    def is_scripts(self, value: object) -> bool:
        """Return whether a function, class, object or module comes from forgotten code."""
        return any(map(self._forgets, homes_of(value)))

    def belongs_to_run(self, code: Globals) -> bool:
        """Return whether the code with these globals will do its work again in the next run."""
        return self._forgets(code) or self.is_reset(str(code.get("__name__")))

    def scripts_modules(self) -> list[str]:
        """Name the imported modules that are to be forgotten."""
        new = sys.modules.keys() - self.kept - {"__main__"}
        return [name for name in new if self._forgets(globals_of(sys.modules[name]))]

    def assigned_names(self) -> set[str]:
        """Return the attributes that the forgotten code assigns, going by its source."""
        files = (globals_of(sys.modules[name]).get("__file__") for name in self.scripts_modules())
        sources = (
            self._files.get(code_archive.absolute(str(it)), b"") for it in (self._entry, *files)
        )
        return {name for source in sources for name in _assigned_in(source)}

    def _forgets(self, code: Globals) -> bool:
        return self.is_forgotten(str(code.get("__name__")), code.get("__file__"))

    def _is_users(self, name: str, file: object) -> bool:
        if not (isinstance(file, str) and file.endswith(".py")):
            return False
        if package_of(name) == self.package:
            return True
        if "-packages/" in file:
            return False
        # The copy of the code lacks modules whose names are computed after the job's start.
        is_late = name not in self.kept and package_of(name) not in self._of_interpreter
        return code_archive.absolute(file) in self._files or (is_late and not _is_installed(file))


def package_of(module: object) -> str:
    """Return the top-level package in a module's name."""
    return str(module).partition(".")[0]


def globals_of(value: object) -> dict[str, Any]:
    """Return the attributes of a module or another object, without waking a lazy one."""
    try:
        found = object.__getattribute__(value, "__dict__")
    except (AttributeError, TypeError):
        return {}
    return found if type(found) is dict else {}


def homes_of(value: Any) -> Iterator[Globals]:
    """Yield the globals of the code that defines `value`, and then those of what it wraps."""
    for _ in range(_MAX_WRAPPERS):
        # `isinstance` would ask proxies and deprecated objects for their class.
        kind = type(value)
        if kind is MethodType or kind is staticmethod or kind is classmethod:
            value = value.__func__
        elif kind is partial or kind is property:
            value = value.func if kind is partial else value.fget
        else:
            if kind is FunctionType:
                yield value.__globals__
            elif issubclass(kind, ModuleType):
                yield globals_of(value)
            else:
                name = str(getattr(value if issubclass(kind, type) else kind, "__module__", ""))
                module = None if name == "__main__" else sys.modules.get(name)
                yield globals_of(module) or {"__name__": name}
            if (value := globals_of(value).get("__wrapped__")) is None:
                return


def _uses_megatron(module: str) -> bool:
    values = [*globals_of(sys.modules.get(module)).values()]
    return any(package_of(home.get("__name__")) in _RESET for it in values for home in homes_of(it))


@cache
def _is_installed(file: str) -> bool:
    """Return whether `pip install --target` has put a file where it is."""
    roots = {*map(code_archive.absolute, sys.path)}
    root = next((it for it in Path(code_archive.absolute(file)).parents if str(it) in roots), None)
    return root is not None and any(root.glob("*.dist-info"))


@cache
def _assigned_in(source: bytes) -> set[str]:
    names = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name("self")):
                pass
            # A constant may hold the name that `setattr` gets.
            case (
                ast.Attribute(attr=name, ctx=ast.Store())
                | ast.Call(ast.Name("setattr"), [_, ast.Constant(str(name)), _])
                | ast.Assign(value=ast.Constant(str(name)))
            ):
                names.add(name)
    return names
