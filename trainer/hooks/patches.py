"""Keeps the hooks of one of Megatron's functions around whatever a script assigns to its name.

Nobody can tell whether the script's function will call the one that it displaces. So both get an
entry to the hooks, and the entry that a call reaches first runs them.

A script also calls some of the loop's functions for its own ends, as when it saves a second model.
It imports them from their own modules, so there the hooks run only for the loop's calls.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable, Mapping
from functools import partial
from types import CodeType, FunctionType
from typing import Any, ClassVar, NamedTuple
from weakref import WeakKeyDictionary

from everstep.trainer.hooks import copies, origins
from everstep.trainer.hooks.definitions import Place
from everstep.trainer.hooks.imports import MEGATRON_LOOP
from everstep.trainer.hooks.library import Library
from everstep.trainer.hooks.names import Name
from everstep.trainer.hooks.wrapping import Call, disguised, positional_names

Declared = list[tuple[type | None, Callable[..., Any]]]
"""Hooks with their classes, from the innermost to the outermost. A permanent one has no class."""
Hooks = list[Callable[[Call], Any]]

_entries: WeakKeyDictionary[object, Patch] = WeakKeyDictionary()


class _Running(threading.local):
    function: object = None
    """The function around which this thread runs the hooks."""


class Answer(NamedTuple):
    """A hook that has returned its own result, and the instruction that made the call."""

    hook: Any
    caller: CodeType
    offset: int


class Patch:
    """One function of Megatron. `on_call` runs before and after its hooked calls."""

    last_answer: ClassVar[Answer | None] = None

    def __init__(self, name: Name, on_call: Callable[[], None]) -> None:
        self.declared: Declared = []
        self.declared_inner: Declared = []
        """The hooks that stay around Megatron's own function."""
        self.stays_inside = self.is_helper = False
        self.reassigned: set[Place] = set()
        """The places to which the script has assigned a function."""
        self._name = name
        self._on_call = on_call
        self._parameters = positional_names(name.signature())
        self._is_method = isinstance(name.place()[0], type)
        self._outer: Hooks = []
        self._inner: Hooks = []
        self._assigned: dict[Place, object] = {}
        """What each of the function's places held when it was last seen."""
        self._running = _Running()
        self._was_called = self._is_idle = False
        """Whether the function has been called in this plan, and has no hooks in it."""

    def activate(self, attached: Mapping[type, object]) -> None:
        """Pass the function's calls through the permanent hooks and those of attached objects."""
        self._outer = _bound(self.declared, attached)
        self._inner = _bound(self.declared_inner, attached)
        self._was_called = self._is_idle = False
        # A script may import a function by name, so it is patched before the script can.
        # A method can wait until a plan needs it, which keeps a healthy job's layers unpatched.
        if not self._assigned and (self._outer or self._inner or not self._is_method):
            for place in self._name.places():
                self._cover(place, is_megatrons=True)

    def follow_script(self) -> None:
        """Put the hooks around what the script has assigned since the last call."""
        for place, known in self._assigned.items():
            if (function := getattr(*place, known)) is not known:
                self._assigned[place] = function
                if self._is_scripts(function):
                    self.reassigned.add(place)
                    if not (self.stays_inside and self._leads_to_hooks(function)):
                        self._cover(place, is_megatrons=False)

    def follow_copies(self) -> None:
        """Put the hooks into the copies of the loop that have begun to run."""
        for place in self._name.in_copies():
            if place not in self._assigned:
                self._assigned[place] = function = getattr(*place)
                if _patch_of(function) is not self:
                    # The search takes time, so it is left out where the answer changes nothing.
                    matters = self.stays_inside or self.declared_inner
                    is_wrapper = matters and self._is_reached_by(function)
                    if not (self.stays_inside and is_wrapper):
                        self._cover(place, is_megatrons=not is_wrapper)

    def _is_reached_by(self, function: object) -> bool:
        """Return whether a function is an entry to the hooks, or a script's wrapper of one."""
        return self._has_entry(function) or (
            origins.is_scripts(function) and self._leads_to_hooks(function)
        )

    def known(self) -> list[tuple[object, str, object]]:
        """Return each of the function's places, with what `follow_script` last saw there."""
        return [(*place, function) for place, function in self._assigned.items()]

    def forget_script(self) -> None:
        """Accept what the function's places hold, after a run of the script has been undone."""
        self.reassigned.clear()
        lasting = (place for place in self._assigned if type(place[0]) is not copies.Copy)
        self._assigned = {place: getattr(*place) for place in lasting}
        # A method that was patched for one plan is Megatron's own again.
        if not any(map(self._has_entry, self._assigned.values())):
            self._assigned = {}

    def _has_entry(self, function: Any) -> bool:
        return _patch_of(inspect.unwrap(function, stop=lambda it: _patch_of(it) is self)) is self

    def _is_scripts(self, function: object) -> bool:
        if origins.is_observer(function):
            return self._is_scripts(getattr(function, "__wrapped__", None))
        # Other parts of everstep wrap torch's functions too.
        is_megatrons = self._name.module.startswith("megatron")
        return is_megatrons and callable(function) and _patch_of(function) is None

    def _leads_to_hooks(self, function: object) -> bool:
        # A function with a training loop is no wrapper, whatever it refers to. The search goes by
        # names, and would take `module.train()` in Megatron's evaluation for Megatron's `train`.
        return self in map(_patch_of, origins.callees(function, stop=copies.is_train))

    def _cover(self, place: Place, *, is_megatrons: bool) -> None:
        name = self._name
        is_of_loop = name.module == Library.LOOP and name.path != "pretrain"
        # What stays inside is called by the script's wrappers, on behalf of the loop.
        is_elsewhere = place not in name.in_loops() or bool(name.moved_to())
        is_shared = is_of_loop and is_elsewhere and not self.stays_inside
        hooked = self.entry_to(getattr(*place), is_megatrons=is_megatrons, is_shared=is_shared)
        self._assigned[place] = hooked
        setattr(*place, hooked)

    def _note_answer(self, hook: Callable[[Call], Any]) -> None:
        # Autograd's threads call a hooked `backward` from no Python frame.
        if caller := sys._getframe(1).f_back:
            Patch.last_answer = Answer(getattr(hook, "func", hook), caller.f_code, caller.f_lasti)

    def entry_to(
        self, function: Any, *, is_megatrons: bool = True, is_shared: bool = False
    ) -> Callable[..., Any]:
        """Return `function` with the hooks. Megatron's own, or a copy, also gets the inner ones.

        If it `is_shared`, a call from outside Megatron's loop passes only those.
        """
        running = self._running
        names = _merged(positional_names(inspect.signature(function)), self._parameters)
        new_call = Call
        is_called_by_loop = _is_called_by_loop

        def entry(*args: Any, **kwargs: Any) -> Any:
            if self._is_idle:
                return function(*args, **kwargs)
            inner = self._inner if is_megatrons else []
            outer = running.function
            is_nested = outer is not None and outer is not function
            if is_nested or (is_shared and not is_called_by_loop()):
                return new_call(function, names, args, kwargs, inner)()
            # Layers are called too often to look for the script's assignments.
            follows = not (self._is_method or (self.is_helper and self._was_called))
            self._was_called = True
            self._is_idle = not (self._inner or self._outer)
            if follows:
                self._on_call()
            running.function = function
            try:
                if hooks := inner + self._outer:
                    call = new_call(function, names, args, kwargs, hooks[:-1])
                    result = call.pass_to(hooks[-1])
                    if call.answered_by is not None:
                        self._note_answer(call.answered_by)
                    return result
                return function(*args, **kwargs)
            finally:
                running.function = outer
                if follows:
                    self._on_call()

        _entries[hooked := disguised(entry, function)] = self
        return hooked


def _is_called_by_loop() -> bool:
    names = getattr(sys._getframe(1).f_back, "f_globals", {})
    return str(names.get("__name__")).startswith(MEGATRON_LOOP) or copies.is_loops(names)


def _bound(declared: Declared, attached: Mapping[type, object]) -> Hooks:
    return [
        hook if kind is None else partial(hook, attached[kind])
        for kind, hook in declared
        if kind is None or kind in attached
    ]


def _patch_of(function: object) -> Patch | None:
    return _entries.get(function) if type(function) is FunctionType else None


def _merged(own: list[str], megatrons: list[str]) -> list[str]:
    """Return Megatron's names for the positional parameters of a script's function.

    That function may rename them or collect them in `*args`. If the script has replaced its caller
    too, it may also have others, in another order.
    """
    pairs = zip(own, megatrons, strict=False)
    renamed = {new: old for new, old in pairs if new not in megatrons and old not in own}
    names = [renamed.get(name, name) for name in own]
    return names + [name for name in megatrons if name not in names]
