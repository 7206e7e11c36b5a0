"""Records a script's slow imports, so that a standby can make them before the script runs.

A library's import depends on `sys.path`, on environment variables, and on what the script has
patched by then. The launcher's read of the script records the first two with each import, and stops
at the first patch. A standby repeats that record, and the rank then checks that the script does
what it did in the read. This module imports neither torch nor Megatron by itself.
"""

from __future__ import annotations

import gc
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.machinery import PathFinder
from itertools import islice
from operator import is_
from pathlib import Path
from types import ModuleType
from typing import Final

from everstep.trainer.hooks import imports
from everstep.trainer.hooks.imports import BRIDGE, MEGATRON_LOOP, Statement
from everstep.trainer.script.code_archive import Import

_OF_CUDA: Final = re.compile(r"CUDA_(?!VISIBLE)|PYTORCH_(\w+_)?ALLOC_CONF")
_KERNEL_CACHES: Final = frozenset(
    {"TRITON_CACHE_DIR", "TRITON_HOME", "TORCHINDUCTOR_CACHE_DIR", "TORCH_EXTENSIONS_DIR"}
)
"""Scripts often set these for each rank. They are read when a kernel is compiled."""


@contextmanager
def recorded_imports() -> Iterator[list[Import]]:
    """Yield a list, and fill it with the imports of the script that runs in the `with` block."""
    recorder = _Recorder()
    imports.observe(recorder.importing)
    try:
        yield recorder.seen
    finally:
        imports.stop_observing(recorder.importing)


def preload(seen: Iterable[Import]) -> None:
    """Make the imports as the script made them."""
    # Imported objects stay alive, so scanning them for garbage would only waste time.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        for each in seen:
            # Without this, torch would initialize the CUDA driver to check whether there is a GPU.
            os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
            with conditions_of(each):
                __import__(each.module, fromlist=each.names)
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()


@contextmanager
def conditions_of(seen: Import) -> Iterator[None]:
    """Run the `with` block with the script's variables and `sys.path` at the time of an import."""
    before = {name: os.environ.get(name) for name in seen.variables}
    set_variables(seen.variables)
    sys.path[:] = *seen.prepended, *sys.path, *seen.appended
    try:
        yield
    finally:
        # What the libraries have added stays, since they will not be imported again.
        set_variables(before)
        for folders in seen.prepended, seen.appended:
            for folder in filter(sys.path.__contains__, folders):
                sys.path.remove(folder)
            sys.path.reverse()


def set_cuda_variables(seen: Sequence[Import]) -> None:
    """Set the script's variables for CUDA now, which a preloaded import may have started with them.

    All others are left to the script, which may append to them or set them on only some ranks.
    """
    variables = seen[-1].variables if seen else {}
    set_variables({name: variables[name] for name in filter(_OF_CUDA.match, variables)})


def has_foreign_imports(seen: Sequence[Import]) -> bool:
    """Return whether this process has imported a library in another way than the script would."""
    if not seen or (MEGATRON_LOOP in sys.modules and not reaches_loop(seen)):
        return True
    for each in seen:
        # Every library imports torch.
        is_loaded = ("torch" if each is seen[0] else each.module) in sys.modules
        if is_loaded and _differing(each.variables):
            return True
        with conditions_of(each):
            if _other_file(each.module):
                return True
    return False


def is_plain(seen: Sequence[Import]) -> bool:
    """Return whether a script sets no variable and patches nothing before it has its Megatron."""
    return reaches_loop(seen) and not any(each.variables for each in seen)


@contextmanager
def checking_imports(
    seen: Sequence[Import], on_difference: Callable[[str], None]
) -> Iterator[None]:
    """Call `on_difference` with a reason if the script makes a preloaded import in another way.

    It may do so on another rank or node than in the read. Run the script in the `with` block.
    """
    start = dict(os.environ)
    left = {(each.module, each.names): each for each in seen}

    @contextmanager
    def importing(statement: Statement) -> Iterator[None]:
        module = statement.module
        if _has_process_group():
            left.clear()
        if statement.is_scripts and (each := left.pop((module, statement.names), None)):
            expected = {name: start.get(name) for name in changes_since(start)} | each.variables
            names = ", ".join(name for name in _differing(expected) if name not in _KERNEL_CACHES)
            if names:
                on_difference(f"the script imports {module} with varying values of {names}")
            elif file := _other_file(module):
                on_difference(f"the script selects {file} on this rank")
        if not left:
            imports.stop_observing(importing)
        yield

    imports.observe(importing)
    try:
        yield
    finally:
        imports.stop_observing(importing)


class _Recorder:
    """An observer of imports, which tells the script's doings from those of the libraries."""

    def __init__(self) -> None:
        self.seen: list[Import] = []
        self._packages: set[str] = set()
        self._variables: dict[str, str | None] = {}
        self._first_path = Counter(sys.path)
        self._environment = dict(os.environ)
        self._libraries = _Libraries()

    @contextmanager
    def importing(self, statement: Statement) -> Iterator[None]:
        module, names, is_scripts = statement
        package = ".".join(module.split(".")[:2])
        # Megatron-LM's loop imports nearly all that a job needs, but Bridge has many more modules.
        is_complete = MEGATRON_LOOP in self._packages and BRIDGE not in {package, *self._packages}
        is_loaded = module in sys.modules and vars(sys.modules[module]).keys() >= set(names)
        if is_complete or (is_loaded and (package in self._packages or not is_scripts)):
            yield
            return
        changes = changes_since(self._environment)
        is_past_imports = _has_process_group() or (changes and reaches_loop(self.seen))
        if is_past_imports or self._libraries.are_patched():
            imports.stop_observing(self.importing)
            yield
            return
        self._variables = self._variables | changes
        made = Import(module, names, self._variables, *self._added_folders())
        path = [*sys.path]
        try:
            yield
        finally:
            self._first_path += Counter(sys.path) - Counter(path)
            self._environment = dict(os.environ)
            self._libraries = _Libraries()
        if is_scripts and module in sys.modules:
            self.seen.append(made)
            self._packages.add(package)

    def _added_folders(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the script's entries of `sys.path` before and after the standard library."""
        added = Counter(sys.path) - self._first_path
        before = list[str]()
        after = list[str]()
        side = before
        for folder in sys.path:
            side = after if folder == str(Path(os.__file__).parent) else side
            # Python ignores entries that are not strings.
            if added[folder] and type(folder) is str:
                added[folder] -= 1
                side.append(folder)
        return tuple(before), tuple(after)


class _Libraries:
    """The contents of the libraries' loaded modules, and Python's import hooks, at one moment."""

    def __init__(self) -> None:
        self._finders = [*sys.meta_path]
        self._modules = {name: (it, [*_contents(it).values()]) for name, it in _loaded()}

    def are_patched(self) -> bool:
        """Return whether something has changed since, which a later import could depend on."""
        finders = (finder for finder in sys.meta_path if finder not in self._finders)
        if any(not type(finder).__module__.endswith("six") for finder in finders):
            return True
        for name, module in _loaded():
            if name not in self._modules:
                is_stub = getattr(_contents(module).get("__spec__"), "name", None) != name
                if is_stub:
                    return True
            elif self._is_changed(name, module):
                return True
        return False

    def _is_changed(self, name: str, module: object) -> bool:
        known, before = self._modules[name]
        now = _contents(module).values()
        if module is not known or len(now) < len(before):
            return True
        if len(now) == len(before) and all(map(is_, before, now)):
            return False
        replaced = [old for old, new in zip(before, now, strict=False) if old is not new]
        # Patches flip Megatron's switches, such as HAVE_TE. Other libraries just keep caches.
        if name.startswith("megatron") and replaced:
            return True
        # Lazy modules gain their own names when these are first used.
        added = filter(callable, islice(now, len(before), None))
        return any(callable(old) or type(old) is ModuleType for old in replaced) or not all(
            imports.is_library(str(getattr(new, "__module__", ""))) for new in added
        )


def _loaded() -> list[tuple[str, object]]:
    return [(name, module) for name, module in [*sys.modules.items()] if imports.is_library(name)]


def _contents(module: object) -> dict[str, object]:
    return getattr(module, "__dict__", {})


def reaches_loop(seen: Iterable[Import]) -> bool:
    """Return whether a record includes the import of Megatron's training loop."""
    return any(each.module.startswith((MEGATRON_LOOP, BRIDGE)) for each in seen)


def _has_process_group() -> bool:
    """Return whether the script has met its peers, after which it could not begin again alone."""
    distributed = sys.modules.get("torch.distributed")
    return distributed is not None and distributed.is_initialized()


def _other_file(module: str) -> str:
    """Return the file to which `sys.path` leads for a module's package, if another is loaded."""
    name = ""
    folders = sys.path
    # `megatron` is a namespace, whose packages may come from different places.
    for part in module.split("."):
        name = f"{name}.{part}".lstrip(".")
        if name not in sys.modules or (found := PathFinder.find_spec(name, folders)) is None:
            break
        if found.origin:
            loaded = str(_contents(sys.modules[name]).get("__file__"))
            return "" if Path(loaded).resolve() == Path(found.origin).resolve() else found.origin
        folders = [*(found.submodule_search_locations or ())]
    return ""


def changes_since(before: Mapping[str, str]) -> dict[str, str | None]:
    """Return the environment variables that differ from `before`, with None for a removed one."""
    changed = {name for name, _ in before.items() ^ os.environ.items()}
    return {name: os.environ.get(name) for name in sorted(changed)}


def _differing(variables: Mapping[str, str | None]) -> list[str]:
    return [name for name, value in variables.items() if os.environ.get(name) != value]


def set_variables(variables: Mapping[str, str | None]) -> None:
    """Set environment variables, and remove those whose value is None."""
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
