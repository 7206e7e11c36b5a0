"""Patches that list what the adapter declares and runs, and that plant a bug in one of its hooks.

A job's phase is the number of events that have struck it so far.
"""

import inspect
import json
import os
from dataclasses import dataclass
from functools import cache, partial, wraps
from pathlib import Path


def take_inventory(folder):
    """A patch: writes the declared names, and a line for each hook and phase in which it runs."""

    @cache
    def note(feature, hook, phase):
        with (folder / "hooks").open("a") as file:
            file.write(json.dumps([feature, hook, phase]) + "\n")

    def runs(feature, hook):
        note(feature.name, hook.__qualname__, _phase())

    for feature, table, name, hook in _hooks():
        table[name] = _preceded(hook, partial(runs, feature, hook))
    names = {feature.name: [*_names_of(feature)] for feature in _features()}
    (folder / "names").write_text(json.dumps(names))


def _names_of(feature):
    """Yield each name with its function's parameters, or with None if it is no function."""
    for name in feature.names():
        if name.module.startswith("megatron") and not name.missing():
            owner, attribute = name.place()
            is_function = inspect.isfunction(getattr(owner, attribute, None))
            yield attribute, [*name.signature().parameters] if is_function else None


@dataclass
class BrokenHook:
    """From a `phase` on, each call of the hook raises."""

    feature: str
    hook: str
    phase: int

    def plant(self):
        for feature, table, name, hook in _hooks():
            if (feature.name, hook.__qualname__) == (self.feature, self.hook):
                # The error must seem to come from the hook's own module.
                source = "lambda *args: None.planted_bug if is_due() else hook(*args)"
                names = {"__name__": hook.__module__, "hook": hook, "is_due": self._is_due}
                table[name] = eval(compile(source, inspect.getfile(hook), "eval"), names)

    def _is_due(self):
        if _phase() < self.phase:
            return False
        Path(os.environ["RECORD"], "hook-raised").touch()
        return True


def _phase():
    return sum(name.startswith("event-") for name in os.listdir(os.environ["RECORD"]))  # noqa: PTH208


def _features():
    from everstep.trainer.adapter import features

    return features.in_order()


def _hooks():
    for feature in _features():
        for table in feature.permanent, *feature.hooks.values(), *feature.inner_hooks.values():
            for name, hook in table.items():
                if inspect.isfunction(hook):
                    yield feature, table, name, hook


def _preceded(hook, function):
    @wraps(hook)
    def both(*args):
        function()
        return hook(*args)

    return both
