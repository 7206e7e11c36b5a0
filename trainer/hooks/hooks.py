"""Features, and the hooks that they put into Megatron.

A function of Megatron is patched once in a process, where it is defined and wherever Megatron has
imported it (`definitions`). Its hooks are methods of objects that last as
long as a plan: they run from `attach` until `detach_all`, in the order of their declaration and
never in the order in which the objects were created.

If the script replaces or wraps such a function, the hooks move around the script's function, and
still run once per call (`patches`). They also go into a copy of the loop that it runs (`copies`).
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from operator import itemgetter
from types import CodeType
from typing import Any, TypeVar, cast
from unittest.mock import patch

from everstep.elastic.run_files.debug_log import debug_log
from everstep.trainer.hooks import copies, origins, torch_names
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.patches import Patch
from everstep.trainer.hooks.wrapping import Call

Table = Mapping[str, Callable[..., Any]]
"""Megatron's functions, in the notation of `names`, each with the hook that gets its `Call`."""
T = TypeVar("T")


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
    inner_hooks: Mapping[type, Table] = field(default_factory=dict)
    """Like `hooks`, but around Megatron's own function, which a script's may or may not call."""
    uses: tuple[str, ...] = ()
    """The names that the feature reads, sets or calls, but does not hook."""
    of_torch: tuple[str, ...] = ()
    """What it needs of `torch_names`."""
    inside: tuple[str, ...] = ()
    """The functions whose hooks, of all features, move around a replacement but not a wrapper."""
    helpers: tuple[str, ...] = ()
    """The hooked functions that run none of the script's code, so it assigns nothing in them."""
    set_up: Callable[[], None] | None = None
    """A change to Megatron that is not a hook, and is made once."""

    def tables(self) -> list[Table]:
        """Return all hooks."""
        return [self.permanent, *self.hooks.values(), *self.inner_hooks.values()]

    def names(self) -> list[Name]:
        """Return all declared names."""
        declared = *self.tables(), self.uses
        return [Name.parse(text) for texts in declared for text in texts]

    def why_off(self, flags: Namespace | None = None) -> str:
        """Return a clause that says what Megatron or torch lacks for this feature, or ""."""
        if self.of_torch and (why := torch_names.lacking(self.of_torch)):
            return why
        found = {name.unmet(flags) for name in self.names()} - {""}
        more = f" and {len(found) - 2} more" if len(found) > 2 else ""
        return f"this Megatron lacks {', '.join(sorted(found)[:2])}{more}" if found else ""

    def suits_all_jobs(self) -> bool:
        """Return whether the feature is on, whatever flags the job turns out to have."""
        flags = {flag: "on" for name in self.names() for flag in name.for_flags}
        return not self.why_off(Namespace(**flags))


_installed: set[Feature] = set()
_patches: dict[tuple[object, str], Patch] = {}
_known: list[tuple[Callable[[Any], object], Mapping[str, object], object]] = []
"""For each module or class: what reads its patched names, its dict, and what they last held."""
_attached: dict[type, object] = {}
_replaced = ExitStack()
_replaced_in_loop: list[tuple[object, object]] = []
"""The globals of Megatron's loop that `replace` has changed: their old and their new values."""


def install(features: Iterable[Feature]) -> None:
    """Patch Megatron for the `features` whose names it has. Later hooks wrap earlier ones."""
    for feature in features:
        if feature in _installed or feature.why_off():
            continue
        debug_log.debug("hooks installed: %s", feature.name)
        _installed.add(feature)
        if feature.set_up is not None:
            feature.set_up()
        for kind, table in (None, feature.permanent), *feature.hooks.items():
            for function, hook in _found(table):
                function.declared.append((kind, hook))
        for kind, table in feature.inner_hooks.items():
            for function, hook in _found(table):
                function.declared_inner.append((kind, hook))
        for text in feature.inside:
            _patch_of(Name.parse(text)).stays_inside = True
        for name in map(Name.parse, feature.helpers):
            if not name.missing():
                _patch_of(name).is_helper = True
    _activate()


def switch_off(feature: Feature) -> None:
    """Take a feature's hooks out of this process for good, or keep it from being installed."""
    debug_log.debug("hooks switched off: %s", feature.name)
    for table in feature.tables() if feature in _installed else ():
        for function, hook in _found(table):
            for declared in function.declared, function.declared_inner:
                declared[:] = [it for it in declared if it[1] is not hook]
    _installed.add(feature)
    _activate()


def feature_of(code: CodeType) -> Feature | None:
    """Return the installed feature that has `code` as a hook or as its `set_up`."""
    for feature in sorted(_installed, key=lambda it: it.name):
        functions = [feature.set_up, *(it for table in feature.tables() for it in table.values())]
        if any(getattr(it, "__code__", None) is code for it in functions):
            return feature
    return None


def attach(*objects: object) -> None:
    """Start to run the hooks that the installed features declare for the classes of `objects`."""
    for each in objects:
        debug_log.debug("hooks attached: %s", type(each).__name__)
    _attached.update({kind: each for each in objects for kind in type(each).__mro__})
    _activate()


def running(kind: type[T]) -> T | None:
    """Return the attached object of a class, unless its feature is off."""
    has_hooks = any(it is kind for function in _patches.values() for it, _ in function.declared)
    return cast(T | None, _attached.get(kind)) if has_hooks else None


def follow_script() -> None:
    """Put the hooks around the functions that the script has assigned in Megatron.

    This runs before and after each hooked function, because a script may assign at any time, and
    nothing reports a write to a module's dict.
    """
    try:
        for read, held, known in _known:
            if read(held) != known:
                break
        else:
            return
    except KeyError:
        pass  # A name is not in its owner's dict, so only the full check below can tell.
    _follow_all()


def watch_for_copies() -> None:
    """Give the hooks of `pretrain` to each copy of it that the script imports."""
    copies.watch_imports(_patch_of(Name.parse("pretrain")).entry_to)


def enter_loop(call: Call) -> Any:
    """Put the hooks into the loop that a call of `pretrain` is about to run."""
    _follow_all()
    return call()


def _follow_all() -> None:
    copies.find_train()
    for function in _patches.values():
        function.follow_script()
        function.follow_copies()
    for copy in copies.running:
        for old, new in _replaced_in_loop:
            # A copy may have imported it under another name.
            for name in [name for name, value in vars(copy).items() if value is old]:
                _replaced.enter_context(patch.object(copy, name, new))
    _list_known()


def _list_known() -> None:
    by_owner: dict[object, dict[str, object]] = {}
    for function in _patches.values():
        for owner, name, known in function.known():
            by_owner.setdefault(owner, {})[sys.intern(name)] = known
    _known[:] = [(read := itemgetter(*it), vars(owner), read(it)) for owner, it in by_owner.items()]


def is_changed_by_script(text: str) -> bool:
    """Return whether the script has replaced or wrapped a function, which need not be hooked.

    A change to the source of a fork does not count.
    """
    if (name := Name.parse(text)).missing():
        return False
    follow_script()
    places = name.in_loops()
    if (hooked := _patches.get(name.home())) and not hooked.reassigned.isdisjoint(places):
        return True
    return any(origins.is_scripts(getattr(*place)) for place in places)


def passed_through(text: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return `function` with the hooks of one of Megatron's, for which it stands in."""
    return _patch_of(Name.parse(text)).entry_to(function)


def replace(owner: object, name: str, value: object) -> None:
    """Set `owner.name` to `value` until `detach_all`. Copies of the loop follow the original."""
    if any(owner is it for it in copies.modules_with(name)):
        _replaced_in_loop.append((getattr(owner, name), value))
    _replaced.enter_context(patch.object(owner, name, value, create=True))


def detach_all() -> None:
    """Leave only the permanent hooks in Megatron, as a plan ends."""
    debug_log.debug("hooks detached")
    _attached.clear()
    _replaced.close()
    _replaced_in_loop.clear()
    _activate()


def forget_script() -> None:
    """Start again from Megatron's own functions, once the script's assignments are undone."""
    copies.running.clear()
    for function in _patches.values():
        function.forget_script()
    _activate()


def _found(table: Table) -> list[tuple[Patch, Callable[..., Any]]]:
    named = ((Name.parse(text), hook) for text, hook in table.items())
    return [(_patch_of(name), hook) for name, hook in named if not name.missing()]


def _patch_of(name: Name) -> Patch:
    if (home := name.home()) not in _patches:
        _patches[home] = Patch(name, follow_script)
    return _patches[home]


def _activate() -> None:
    for function in _patches.values():
        function.activate(_attached)
    _list_known()
