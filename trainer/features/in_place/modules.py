"""Returns the imported modules to the state in which a new process would have them.

No list of Megatron's globals would be right for every version and fork. So each module is recorded
as its import leaves it, with its classes, and compared after a run. What an import changes in other
modules lasts, because that import will not be repeated. `owners` says which modules are reset.
"""

from __future__ import annotations

import re
import sys
from argparse import Namespace
from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from functools import cache
from itertools import count
from random import Random
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

from everstep.trainer.features.in_place.records import ABSENT, Items, LibraryNames, Names, Slots
from everstep.trainer.hooks import origins
from everstep.trainer.hooks.cleanup import is_users
from everstep.trainer.hooks.imports import is_library
from everstep.trainer.hooks.owners import OF_KERNELS, Owners, globals_of, homes_of, package_of

_DEEPEST: Final = 4
"""The levels of objects and containers below a global that are reset with it."""
_CACHED_FUNCTION: Final = type(cache(int))
_GENERATED: Final = re.compile(r"__|\w*_\d{6,}_c\d+$")
"""The names that Python and torch.compile add to a module. Compiled code needs them."""
_COMPILER: Final = ("sympy", "mpmath", "networkx", "torchgen", "torch._dynamo.", "torch._inductor.")
"""The packages with thousands of classes, of which only the globals are recorded."""


class Modules:
    """The record of all modules that stay imported."""

    def __init__(self, owners: Owners) -> None:
        self.obstacle = ""
        """A clause that says why the script cannot run again in this process, or ""."""
        self._owners = owners
        self._reset: list[Names] = []
        self._patchable: list[Names] = []
        self._containers: list[Items] = []
        self._registries: list[Items] = []
        self._flags: list[tuple[CellType, bool]] = []
        self._opaque: list[tuple[str, object, object]] = []
        """The path, value and version of each global whose changes can be seen, but not undone."""
        self._caches: list[Any] = []
        self._seen: dict[int, object] = {}
        self._patched_by_import = ""

    def record(self, names: Iterable[str], *, follows_script: bool = False) -> None:
        """Record modules that were just imported, perhaps after the script had begun."""
        self._owners.keep(names := [*names])
        for name in names:
            contents = globals_of(sys.modules.get(name))
            if package_of(name) in ("everstep", "__main__") or not self._is_new(contents):
                continue
            try:
                if self._owners.is_reset(str(contents.get("__name__"))):
                    self._record_state(name, contents, _DEEPEST)
                    if follows_script:
                        self._check_imported_names(name, contents)
                else:
                    self._record_functions(name, contents)
                    if follows_script and not is_library(name):
                        self._record_registries(name, contents)
            # An odd object in some library must not stop a job in which nothing has failed.
            except Exception as error:
                self.obstacle = f"recording the globals of {name} raised {error!r}"

    @contextmanager
    def lasting(self, *, everywhere: bool) -> Iterator[None]:
        """Keep the changes of the `with` block to the modules that are reset, or to all."""
        records = self._reset + self._patchable if everywhere else self._reset[:]
        before = {names: changes for names in records if (changes := names.changes())}
        added = [(items, items.added()) for items in self._containers]
        try:
            yield
        finally:
            for names in records:
                for name, value in names.changes().items():
                    earlier = before.get(names, {}).get(name, names.saved.get(name, ABSENT))
                    if value is not earlier:
                        if self._owners.is_scripts(earlier):
                            self._found_patch_before_import(f"{names.path}.{name}")
                        if is_users(_module_of(value)) and self._owners.is_reset(names.path):
                            self._patched_by_import = f"{names.path}.{name}"
                        names.accept(name, value)
            for items, earlier in added:
                items.accept(but=earlier)

    def accept_patches(self) -> None:
        """Keep all changes so far to the modules that are not reset."""
        for names in self._patchable:
            for name, value in names.changes().items():
                names.accept(name, value)

    def changed_global(self) -> str:
        """Name a global that a plug-in has patched, or that the script has set like a switch."""
        assigned = self._owners.assigned_names()
        for names in self._reset:
            for name, value in names.changes().items() if names.path in sys.modules else ():
                # An import that takes the script's own code is an obstacle already.
                if name in assigned and (is_library(_module_of(value)) or not callable(value)):
                    return f"{names.path}.{name}"
        return self._patched_by_import

    def is_patched(self, module: str) -> bool:
        """Return whether this run has replaced a function or class in a module that is reset."""
        own = (names for names in self._reset if f"{names.path}.".startswith(f"{module}."))
        return any(callable(it) for names in own for it in names.changes().values())

    def undo(self) -> None:
        """Reset the globals, remove the script's patches, and forget the script's modules."""
        assigned = self._owners.assigned_names()
        self._remove_patches(assigned)
        self._reset_globals(assigned)
        for name in self._owners.scripts_modules():
            del sys.modules[name]
            parent, _, child = name.rpartition(".")
            globals_of(sys.modules.get(parent)).pop(child, None)

    def _remove_patches(self, assigned: set[str]) -> None:
        for names in self._patchable:
            for name, value in names.changes().items():
                if self._is_scripts_patch(names, name, value, assigned):
                    names.undo(name)
                elif callable(value) or type(value) is ModuleType:
                    if is_library(names.path):
                        self._check_patcher(names, name, value, is_undone=False)
                    names.accept(name, value)
        for items in self._registries:
            items.remove(self._owners.is_scripts)

    def _reset_globals(self, assigned: set[str]) -> None:
        for names in self._reset:
            for name, value in names.changes().items():
                if self._is_added_by_python(names, name, value):
                    names.accept(name, value)
                else:
                    if name not in assigned:
                        self._check_patcher(names, name, value, is_undone=True)
                    names.undo(name)
        for items in self._containers:
            items.undo()
        for function in self._caches:
            function.cache_clear()
        for cell, flag in self._flags:
            cell.cell_contents = flag
        for path, value, version in self._opaque:
            if _version_of(value) != version:
                self.obstacle = f"{path} has changed in place; create it when training starts"

    def _is_new(self, value: object) -> bool:
        is_new = id(value) not in self._seen
        self._seen[id(value)] = value
        return is_new

    def _record_functions(self, module: str, contents: dict[str, Any]) -> None:
        self._patchable.append(names := LibraryNames(module, contents))
        if module.startswith(_COMPILER):
            return
        for name, value in names.saved.items():
            if issubclass(type(value), type):
                if id(value) not in self._seen and not self._has_state(value):
                    self._seen[id(value)] = value
                    self._patchable.append(LibraryNames(f"{value.__module__}.{name}", value))
            # torch keeps the hooks of all modules and of all optimizers in such globals.
            elif type(value) is OrderedDict and name.startswith("_global_") and self._is_new(value):
                self._reset.append(Names(f"{module}.{name}", value))

    def _record_registries(self, module: str, contents: dict[str, Any]) -> None:
        """Record the containers in which the script may register its functions with a library."""
        for name, value in contents.copy().items():
            if type(value) in (dict, list) and not name.startswith("__") and self._is_new(value):
                if type(value) is dict:
                    self._patchable.append(Names(f"{module}.{name}", value))
                else:
                    self._registries.append(Items(value))

    def _record_state(self, path: str, owner: type | dict[Any, Any] | Slots, depth: int) -> None:
        self._reset.append(names := Names(path, owner))
        for name, value in names.saved.items() if depth else ():
            if not (type(name) is str and name.startswith("__")):
                self._record_value(
                    f"{path}.{name}" if type(name) is str else path, value, depth - 1
                )

    def _record_value(self, path: str, value: Any, depth: int) -> None:
        if (kind := type(value)) is staticmethod or kind is classmethod:
            value = value.__func__
            kind = type(value)
        is_method = kind is FunctionType and "." in value.__qualname__.rpartition("<locals>.")[2]
        if is_method or id(value) in self._seen or issubclass(kind, (str, int, Enum, ModuleType)):
            return
        if issubclass(kind, (list, set, deque)):
            self._seen[id(value)] = value
            self._containers.append(Items(value))
            for item in [*value] if depth else ():
                self._record_value(path, item, depth - 1)
        elif (version := _version_of(value)) is not None:
            self._opaque.append((path, value, version))
        elif issubclass(kind, (dict, Namespace, SimpleNamespace)) or self._has_state(value):
            self._seen[id(value)] = value
            if kind is FunctionType:
                self._record_hidden_state(path, value)
            if kind is _CACHED_FUNCTION:
                self._caches.append(value)
            elif issubclass(kind, type):
                self._record_state(f"{value.__module__}.{value.__name__}", value, _DEEPEST)
            else:
                self._record_state(
                    path, value if issubclass(kind, dict) else globals_of(value), depth
                )
                if slots := Slots(value):
                    self._record_state(path, slots, depth)

    def _record_hidden_state(self, path: str, function: FunctionType) -> None:
        """Record a function's mutable defaults, and the flag by which a decorator runs it once."""
        hidden = [*(function.__defaults__ or ())]
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                hidden.append(value := cell.cell_contents)
                if type(value) is bool:
                    self._flags.append((cell, value))
        for value in hidden:
            if type(value) in (dict, list, set):
                self._record_value(path, value, 0)

    def _has_state(self, value: object) -> bool:
        return any(self._owners.is_reset(str(it.get("__name__"))) for it in homes_of(value))

    def _is_scripts_patch(self, names: Names, name: str, value: object, assigned: set[str]) -> bool:
        # A script may also assign torch's own functions, or a flag that says "already patched".
        before = names.saved.get(name, ABSENT)
        may_be = name in assigned and (before is ABSENT or callable(before))
        return (may_be and type(value) is not ModuleType) or self._owners.is_scripts(value)

    def _is_added_by_python(self, names: Names, name: object, value: object) -> bool:
        if not isinstance(name, str) or self._owners.is_scripts(value):
            return False
        is_generated = bool(_GENERATED.match(name)) and (name not in names.saved or value is ABSENT)
        is_method = callable(value) and name.endswith("__")
        return (is_generated and not is_method) or value is sys.modules.get(
            f"{names.path}.{name}", names
        )

    def _check_patcher(self, names: Names, name: object, value: object, *, is_undone: bool) -> None:
        """Object to a library's patch, which it may or may not apply again in the next run."""
        if not (callable(value) and callable(names.saved.get(name))):
            return
        home = next(homes_of(value), {})
        module = str(home.get("__name__"))
        is_observer = isinstance(value, FunctionType) and origins.is_observer(value)
        if is_observer or "__file__" not in home or module.startswith(OF_KERNELS):
            return
        package = package_of(module)
        is_known = package in ("torch", package_of(names.path)) or self._owners.is_of_interpreter(
            package
        )
        if not is_known and not (is_undone and self._owners.belongs_to_run(home)):
            self.obstacle = f"{package} patches {names.path}.{name} after its own import"

    def _check_imported_names(self, module: str, contents: dict[str, Any]) -> None:
        for name, value in contents.copy().items():
            if self._owners.is_scripts(value):
                self._found_patch_before_import(f"{module}.{name}")

    def _found_patch_before_import(self, path: str) -> None:
        self.obstacle = (
            f"an import has built the script's code into {path}; import Megatron's modules "
            "before you patch them"
        )


def _module_of(value: object) -> str:
    return str(next(homes_of(value), {}).get("__name__"))


def _version_of(value: Any) -> object:
    """Return what changes along with a counter, a random generator or a tensor, or else None."""
    if (kind := type(value)) is count:
        return repr(value)
    if kind is Random:
        return value.getstate()
    return value._version if (kind.__module__, kind.__name__) == ("torch", "Tensor") else None
