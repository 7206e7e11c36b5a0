"""Runs a function just before or just after a module is imported.

The emulator starts with the interpreter. Most processes never import torch, and must not pay for
it, so each part of the emulator is installed when the package that needs it is imported.
The probe of `everstep verify` installs itself in the same way.
"""

from __future__ import annotations

import importlib.util
import sys
from collections import defaultdict
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_Action = Callable[..., object]
EARLIER_LOOP = "everstep.trainer.megatron_loop"
"""Where the releases up to 0.10.0, which tests also run on this emulator, have a rank's code."""


def before_import(name: str, action: Callable[[], object]) -> None:
    """Call `action()` when the module `name` is about to be executed."""
    _FINDER.watch(name, _FINDER.before, action)


def after_import(name: str, action: Callable[[Any], object], *, always: bool = False) -> None:
    """Call `action(module)` when the module `name` has been executed, or now if it already was.

    With `always`, it is also called whenever the module is executed again.
    """
    if always:
        _FINDER.watch(name, _FINDER.always, action)
    if name in sys.modules:
        action(sys.modules[name])
    elif not always:
        _FINDER.watch(name, _FINDER.after, action)


class _Finder:
    """Lets Python's own finders find a watched module, and wraps the loader that they chose."""

    def __init__(self) -> None:
        self.before: dict[str, list[_Action]] = defaultdict(list)
        self.after: dict[str, list[_Action]] = defaultdict(list)
        self.always: dict[str, list[_Action]] = defaultdict(list)
        self._searching: set[str] = set()

    def watch(self, name: str, actions: dict[str, list[_Action]], action: _Action) -> None:
        actions[name].append(action)
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        is_watched = name in self.before or name in self.after or name in self.always
        if name in self._searching or not is_watched:
            return None
        self._searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching.remove(name)
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        # The actions are taken here, since a search is not always followed by an import.
        def exec_module(module: ModuleType) -> None:
            for action in self.before.pop(name, ()):
                action()
            execute(module)
            for action in self.after.pop(name, ()):
                action(module)
            # A loader may serve many modules.
            for action in self.always.get(name, ()) if module.__spec__ is spec else ():
                action(module)

        vars(spec.loader).update(exec_module=exec_module)
        return spec


_FINDER = _Finder()
