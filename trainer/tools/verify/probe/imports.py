"""Runs an action right after a module's code, before any other module can import names from it.

everstep's own hooks come later, when the script's import statement ends, and so wrap the probe's.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from importlib.util import find_spec

from everstep.trainer.hooks.wrapping import Call, around


class _Finder:
    """Lets the other finders find a module, and wraps the loader that they chose."""

    def __init__(self) -> None:
        self.actions: dict[str, list[Callable[[], object]]] = defaultdict(list)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not (actions := self.actions.pop(name, None)):
            return None
        try:
            spec = find_spec(name)
        finally:
            self.actions[name] = actions

        def execute(call: Call) -> None:
            call()
            for action in actions:
                action()

        if spec is not None and spec.loader is not None:
            around(spec.loader, "exec_module", execute)
        return spec


_finder = _Finder()


def after_import(module: str, action: Callable[[], object]) -> None:
    """Call `action` whenever `module` has been executed, and now if it already was."""
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)
    _finder.actions[module].append(action)
    if module in sys.modules:
        action()
