"""Notices when a script imports torch, Megatron or the libraries around them.

The script decides which Megatron it gets, so everstep waits for its import. A finder on
`sys.meta_path` would not do: it misses modules that are already loaded, and would act in the middle
of Megatron's circular imports. This module imports none of the libraries.
"""

from __future__ import annotations

import builtins
import importlib
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final, NamedTuple

MEGATRON_LOOP: Final = "megatron.training"
BRIDGE: Final = "megatron.bridge"
"""Megatron Bridge's package. From 0.22 on, Megatron-LM has one of this name too, without a loop."""
BRIDGE_LOOP: Final = "megatron.bridge.training.pretrain"
LIBRARIES: Final = frozenset(
    {"torch", "triton", "transformer_engine", "apex", "flash_attn"}
    | {"megatron", "modelopt", "transformers"}
)
"""The packages that are slow to import, and that do not ask for their rank while they load."""


class Statement(NamedTuple):
    """An import of one of the `LIBRARIES`, as in ``from module import names``."""

    module: str
    names: tuple[str, ...]
    is_scripts: bool
    """Whether it comes from the script or its dependencies, and not from a library or everstep."""


Observer = Callable[[Statement], AbstractContextManager[None]]

_observers: list[Observer] = []
_awaited: list[tuple[str, Callable[[], object]]] = []
_after_each: list[Callable[[ModuleType], None]] = []


def when_imported(module: str, action: Callable[[], object]) -> None:
    """Call `action` once a library's `module` is imported, or now if it already is.

    It runs at the end of the import statement, before that binds any name, so ``from module import
    function`` gets what `action` has put there. Its exceptions are raised by that statement.
    """
    if module in sys.modules:
        action()
    else:
        # The action may ask for `after_each_module` in the middle of the module that it is after.
        _follow_loads()
        _awaited.append((module, action))
        _interception.update()


def after_each_module(action: Callable[[ModuleType], None]) -> None:
    """Call `action` with all loaded modules, and with each new one as soon as its code has run."""
    _follow_loads()
    _after_each.append(action)
    for module in [*sys.modules.values()]:
        if type(module) is ModuleType:
            action(module)


@cache
def _follow_loads() -> None:
    # Unlike `__import__`, this function is not called for modules that are already loaded.
    bootstrap = vars(importlib)["_bootstrap"]
    plain = bootstrap._load_unlocked

    def load(spec: ModuleSpec) -> Any:
        if type(module := plain(spec)) is ModuleType:
            for action in _after_each:
                action(module)
        return module

    bootstrap._load_unlocked = load


def observe(observer: Observer) -> None:
    """Run each import of a library, with its nested imports, in a context of `observer`."""
    _observers.append(observer)
    _interception.update()


def stop_observing(observer: Observer) -> None:
    """Undo `observe`, unless that was done before."""
    if observer in _observers:
        _observers.remove(observer)
        _interception.update()


def is_library(module: str) -> bool:
    """Return whether a module belongs to one of the `LIBRARIES`."""
    return module.partition(".")[0] in LIBRARIES


class _Interception:
    """Wrappers of the import statement and of `import_module`, for as long as they are needed."""

    def __init__(self) -> None:
        self._is_busy = False
        # Unlike `import_module` itself, this function is looked up at each call.
        self._bootstrap = vars(importlib)["_bootstrap"]
        self._plain_by_name = self._bootstrap._gcd_import
        self._plain_statement: Callable[..., Any] | None = None

    def update(self) -> None:
        is_needed = bool(_observers or _awaited) and not self._is_busy
        self._bootstrap._gcd_import = self._by_name if is_needed else self._plain_by_name
        current = vars(builtins)["__import__"]
        if is_needed and self._plain_statement is None:
            vars(builtins)["__import__"], self._plain_statement = self._wrapped(current), current
        # If the script has put its own wrapper around this one, both stay.
        elif not is_needed and getattr(current, "__globals__", None) is globals():
            vars(builtins)["__import__"], self._plain_statement = self._plain_statement, None

    def _wrapped(self, plain: Callable[..., Any]) -> Callable[..., Any]:
        def statement(
            name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
        ) -> Any:
            with self._importing("" if level else name, tuple(fromlist or ()), globals or {}):
                return plain(name, globals, locals, fromlist, level)

        return statement

    def _by_name(self, name: str, package: str | None = None, level: int = 0) -> Any:
        caller = sys._getframe(1).f_back
        module = f"{package}.{name}" if level else name
        with self._importing(module, (), caller.f_globals if caller and level <= 1 else globals()):
            return self._plain_by_name(name, package, level)

    @contextmanager
    def _importing(
        self, module: str, names: tuple[str, ...], importers_globals: dict[str, Any]
    ) -> Iterator[None]:
        is_main = threading.current_thread() is threading.main_thread()
        if self._is_busy or not (is_main and is_library(module)):
            yield
            return
        if module == "megatron" and len(names) == 1:
            module = f"{module}.{names[0]}"
            names = ()
        importer = str(importers_globals.get("__name__"))
        is_scripts = not (is_library(importer) or importer.startswith("everstep."))
        self._set_busy(True)
        with ExitStack() as contexts:
            contexts.callback(self._set_busy, False)
            for observer in _observers.copy():
                contexts.enter_context(observer(Statement(module, names, is_scripts)))
            yield
            while due := next((entry for entry in _awaited if entry[0] in sys.modules), None):
                _awaited.remove(due)
                due[1]()

    def _set_busy(self, is_busy: bool) -> None:
        self._is_busy = is_busy
        self.update()


_interception: Final = _Interception()
