"""Features, and the hooks that they put into Megatron.

A function of Megatron is patched once in a process. Its hooks are methods of objects that last as
long as a plan: they run from `attach` until `detach_all`, in the order of their declaration and
never in the order in which the objects were created.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial, wraps
from typing import Any
from unittest.mock import patch

from everstep.trainer.config.megatron import LACKS
from everstep.trainer.megatron_loop.adapter.names import Name
from everstep.trainer.megatron_loop.adapter.wrapping import wrap

Table = Mapping[str, Callable[..., Any]]
"""Megatron's functions, in the notation of `names`, each with the hook that gets its `Call`."""


@dataclass(frozen=True, eq=False)
class Feature:
    """Something that everstep adds to Megatron, with all that it uses of Megatron."""

    name: str
    without: str = ""
    """A sentence that says how a job fares without this feature, or "" if none can run then."""
    permanent: Table = field(default_factory=dict)
    """The hooks that are plain functions, and stay for as long as the process."""
    hooks: Mapping[type, Table] = field(default_factory=dict)
    """The hooks that are methods, by class. They run while an object of that class is attached."""
    uses: tuple[str, ...] = ()
    """The names that the feature reads, sets or calls, but does not hook."""
    set_up: Callable[[], None] | None = None
    """A change to Megatron that is not a hook, and is made once."""

    def names(self) -> list[Name]:
        """Return all declared names."""
        declared = self.permanent, *self.hooks.values(), self.uses
        return [Name.parse(text) for texts in declared for text in texts]

    def why_off(self) -> str:
        """Return a clause that says what the installed Megatron lacks for this feature, or ""."""
        found = {name.missing() for name in self.names() if not name.is_optional} - {""}
        return f"{LACKS} {', '.join(sorted(found))}" if found else ""


class _Patch:
    """One function of Megatron with its hooks, from the innermost to the outermost."""

    def __init__(self, owner: object, name: str) -> None:
        self._owner, self._name = owner, name
        self.hooks: list[tuple[type | None, Callable[..., Any]]] = []
        self._original: Callable[..., Any] | None = None
        self._chain: Callable[..., Any]

    def update(self) -> None:
        """Pass the function's calls through the permanent hooks and those of attached objects."""
        active = [
            hook if kind is None else partial(hook, _attached[kind])
            for kind, hook in self.hooks
            if kind is None or kind in _attached
        ]
        if self._original is None:
            # A script may import a function by name, so it is patched before the script first runs.
            # A method can wait until a plan needs it, which keeps a healthy job's layers unpatched.
            if isinstance(self._owner, type) and not active:
                return
            self._original = self._chain = getattr(self._owner, self._name)

            @wraps(self._chain)
            def patched(*given: Any, **named: Any) -> Any:
                return self._chain(*given, **named)

            setattr(self._owner, self._name, patched)
        chain = self._original
        for hook in active:
            chain = wrap(chain, hook)
        self._chain = chain


_installed: set[Feature] = set()
_patches: dict[tuple[object, str], _Patch] = {}
_attached: dict[type, object] = {}
_replaced = ExitStack()


def install(features: Iterable[Feature]) -> None:
    """Patch Megatron for the `features` whose names it has. Later hooks wrap earlier ones."""
    for feature in features:
        if feature in _installed or feature.why_off():
            continue
        _installed.add(feature)
        if feature.set_up is not None:
            feature.set_up()
        for kind, table in (None, feature.permanent), *feature.hooks.items():
            for text, hook in table.items():
                if not (name := Name.parse(text)).missing():
                    place = name.place()
                    _patches.setdefault(place, _Patch(*place)).hooks.append((kind, hook))
    for function in _patches.values():
        function.update()


def attach(*objects: object) -> None:
    """Start to run the hooks that the installed features declare for the classes of `objects`."""
    added = {kind: each for each in objects for kind in type(each).__mro__}
    _attached.update(added)
    for function in _patches.values():
        if any(kind in added for kind, _ in function.hooks):
            function.update()


def replace(owner: object, name: str, value: object) -> None:
    """Set `owner.name` to `value` until `detach_all`."""
    _replaced.enter_context(patch.object(owner, name, value, create=True))


def detach_all() -> None:
    """Leave only the permanent hooks in Megatron, as a plan ends."""
    _attached.clear()
    _replaced.close()
    for function in _patches.values():
        function.update()
