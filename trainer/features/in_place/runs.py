"""Lets one process run the script several times, each time as if it were the first.

The whole script runs again, because its flags, its model and its own variables may all depend on
the rank. Importing this module does not load torch.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from subprocess import Popen
from typing import Any, Final
from unittest.mock import patch
from weakref import WeakSet

from everstep.trainer.features.in_place.modules import Modules
from everstep.trainer.features.in_place.settings import Settings
from everstep.trainer.hooks import cleanup
from everstep.trainer.hooks.imports import is_library
from everstep.trainer.hooks.owners import Owners, package_of
from everstep.trainer.script.entry_point import own_package
from everstep.trainer.script.registered_state import registered

_OF_PLAN: Final = frozenset({"RANK", "WORLD_SIZE", "EVERSTEP_WARM_UP"})


class _Importing(threading.local):
    loaded: list[str] | None = None
    """The modules that this thread has loaded in its present `lasting` block."""


class ScriptRuns:
    """The runs of a script. Nothing is recorded until `begin` is called."""

    def __init__(self) -> None:
        self._owners = Owners()
        self._modules = Modules(self._owners)
        self._settings: Settings | None = None
        self._importing = _Importing()
        self._pid = os.getpid()
        self._is_running = False
        self._degree: int | None = None
        self._tried: set[str] = set()
        self._variables: dict[str, str] = {}
        self._read_on_import: set[str] = set()
        """The variables that a run had changed when one of Megatron's imports read them."""
        self._threads: list[threading.Thread] = []
        self._started: WeakSet[threading.Thread] = WeakSet()
        self._exit_handlers: list[Callable[..., object]] = []
        self._programs: list[Popen[Any]] = []

    def begin(self, module: str | None) -> None:
        """Note the state to which `undo` returns. `module` is the script's name with -m."""
        if self._settings is None:
            self._owners.package = own_package(module)
            self._follow_imports()
            self._follow_exit_handlers()
            self._follow_programs()
            self._follow_threads()
            self._modules.record([*sys.modules])
        self._settings = Settings()
        self._variables = dict(os.environ)
        self._threads = threading.enumerate()
        self._is_running = True

    @contextmanager
    def lasting(self, *, everywhere: bool = True) -> Iterator[None]:
        """Exempt the `with` block from `undo`, because it runs only once in a process."""
        if self._settings is None or self._importing.loaded is not None:
            yield
            return
        with (
            self._recording(),
            self._settings.lasting(),
            self._modules.lasting(everywhere=everywhere),
        ):
            yield

    def use_degree(self, degree: int) -> None:
        """Drop the compiled graphs if they were made for another TP degree.

        Otherwise torch.compile would replace them for good with slower ones, for dynamic shapes.
        """
        import torch

        if self._degree not in (None, degree):
            torch.compiler.reset()
        self._degree = degree

    def why_not_ahead(self, passed_on: re.Pattern[str]) -> str:
        """Return why Megatron cannot run before the script in a process, or "" so far.

        It would import modules for good, without the script's patches and with only those of its
        variables that are `passed_on`.
        """
        read = (name for name in sorted(self._read_on_import) if not passed_on.match(name))
        if dependency := next(read, "") or self._modules.changed_global():
            return f"only the script sets {dependency}; try megatron.warm_up=script"
        return self._modules.obstacle

    def has_patched(self, module: str) -> bool:
        """Return whether the script has replaced a function or class in a module of Megatron."""
        return self._modules.is_patched(module)

    def accept_patches(self) -> None:
        """Take note of the functions that everstep has patched or restored since the last run."""
        self._modules.accept_patches()

    def cleanup_in_objects(self) -> str:
        """Return a clause that names the user's code which freeing the run would call, or ""."""
        return cleanup.in_objects(gc.get_objects(), self._owners)

    def undo(self) -> None:
        """Free the model and undo the run, once its process groups are gone. Raises CannotStay."""
        from everstep.trainer.base.errors import CannotStay
        from everstep.trainer.features.in_place import background, gpu, switches
        from everstep.trainer.hooks import hooks, library

        if not self._is_running or self._settings is None:
            return
        self._is_running = False
        gpu.check_can_be_freed()
        gpu.check_modes(self._owners)
        switches.check()
        # This leaves out the objects of preloaded imports, which are frozen.
        objects = gc.get_objects()
        background.end_processes(objects, self._programs)
        background.check_threads(self._threads, self._started, self._owners)
        gpu.take_apart(objects, self._owners)
        objects.clear()
        # As when a rank is killed, they do not run. They might save a state that is spoiled.
        while self._exit_handlers:
            atexit.unregister(self._exit_handlers.pop())
        self._programs.clear()
        registered.clear()
        hooks.detach_all()
        library.use(type(library.current())())  # Bridge's holds the state of the run.
        with gpu.destroying_shared_buffers():
            self._modules.undo()
            if self._modules.obstacle:
                raise CannotStay(self._modules.obstacle)
            hooks.forget_script()
            self._settings.undo()
            gpu.reset_torch()
            gpu.release_memory()

    @contextmanager
    def _recording(self) -> Iterator[None]:
        loaded = self._importing.loaded = list[str]()
        try:
            yield
        finally:
            self._importing.loaded = None
            self._modules.record(filter(sys.modules.__contains__, loaded), follows_script=True)

    def _follow_imports(self) -> None:
        # Unlike `__import__`, this function is not called for modules that are already loaded.
        bootstrap = vars(importlib)["_bootstrap"]
        plain = bootstrap._load_unlocked

        def load(spec: ModuleSpec) -> Any:
            if (loaded := self._importing.loaded) is not None:
                loaded.append(spec.name)
                return plain(spec)
            if os.getpid() != self._pid or self._owners.is_forgotten(spec.name, spec.origin):
                return plain(spec)
            with self._importing_for_good(spec):
                return load(spec)

        bootstrap._load_unlocked = load

    @contextmanager
    def _importing_for_good(self, spec: ModuleSpec) -> Iterator[None]:
        name = spec.name
        package = package_of(spec.name)
        # A comparison takes milliseconds, and torch loads hundreds of its modules on demand.
        is_harmless = self._owners.is_of_interpreter(package) or name.startswith(
            ("torch.", "sympy")
        )
        # An optional import that has failed is tried again in each run.
        is_retry = name in self._tried
        self._tried.add(name)
        if is_harmless or is_retry or spec.origin is None:
            with self._recording():
                yield
        else:
            is_package = name.count(".") <= (package == "megatron")
            with self.lasting(everywhere=is_package), self._refusing_ranks():
                yield

    @contextmanager
    def _refusing_ranks(self) -> Iterator[None]:
        plain = type(os.environ).__getitem__

        def read(variables: Any, name: str) -> Any:
            caller = sys._getframe(1)
            while caller.f_code.co_name in ("get", "getenv") and caller.f_back:
                caller = caller.f_back
            module = str(caller.f_globals.get("__name__"))
            if name in _OF_PLAN and name in caller.f_code.co_consts:
                # Megatron's functions ask for the rank to decide who prints a warning.
                is_global = package_of(module) == "megatron" and caller.f_code.co_name == "<module>"
                if is_global or not is_library(module):
                    self._modules.obstacle = f"{module} reads {name} on import, and stays imported"
            value = plain(variables, name)
            if value != self._variables.get(name) and self._owners.is_reset(module):
                self._read_on_import.add(name)
            return value

        with patch.object(type(os.environ), "__getitem__", read):
            yield

    def _follow_exit_handlers(self) -> None:
        plain = atexit.register

        def register(function: Any, /, *args: Any, **kwargs: Any) -> Any:
            if self._is_called_by_run():
                self._exit_handlers.append(function)
            return plain(function, *args, **kwargs)

        def exits() -> None:
            self._modules.obstacle = "the script had already ended"

        atexit.register(exits)
        atexit.register = register

    def _follow_programs(self) -> None:
        plain = Popen.__init__

        def start(program: Popen[Any], *args: Any, **kwargs: Any) -> None:
            plain(program, *args, **kwargs)
            if self._is_called_by_run():
                self._programs[:] = *(it for it in self._programs if it.poll() is None), program

        Popen.__init__ = start  # type: ignore[method-assign, assignment]

    def _follow_threads(self) -> None:
        plain = threading.Thread.start

        def start(thread: threading.Thread) -> None:
            plain(thread)
            if self._is_called_by_run():
                self._started.add(thread)

        threading.Thread.start = start  # type: ignore[method-assign, assignment]

    def _is_called_by_run(self) -> bool:
        caller = sys._getframe(2).f_globals
        return self._importing.loaded is None and self._owners.belongs_to_run(caller)
