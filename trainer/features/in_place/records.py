"""Remembers what a namespace or a container held, to find its changes and to put it back."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from contextlib import suppress
from operator import is_
from types import MappingProxyType, MemberDescriptorType
from typing import Any, Final

ABSENT: Final = object()
"""The value of a name that does not exist."""


class Slots(MutableMapping[str, Any]):
    """The attributes in an object's `__slots__`, where Transformer Engine has its FP8 state."""

    def __init__(self, owner: object) -> None:
        self._owner = owner
        self._slots = {
            name: slot
            for kind in type(owner).__mro__
            if "__slots__" in vars(kind)
            for name, slot in vars(kind).items()
            if type(slot) is MemberDescriptorType
        }

    def __getitem__(self, name: str) -> Any:
        with suppress(AttributeError):
            return self._slots[name].__get__(self._owner)
        raise KeyError(name)

    def __setitem__(self, name: str, value: Any) -> None:
        self._slots[name].__set__(self._owner, value)

    def __delitem__(self, name: str) -> None:
        self._slots[name].__delete__(self._owner)

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._slots if name in self)

    def __len__(self) -> int:
        return sum(name in self for name in self._slots)


class Names:
    """The entries of a dict, or the attributes of a class. `path` names it in messages."""

    __slots__ = ("_owner", "path", "saved")

    def __init__(self, path: str, owner: type | dict[Any, Any] | Slots) -> None:
        self.path = path
        self._owner = owner
        self.saved = self._read()

    def changes(self) -> dict[Any, Any]:
        """Return the present values of the names that were assigned or deleted."""
        saved = self.saved
        live = self._live()
        if are_same(live.values(), saved.values()) and are_same(live, saved):
            return {}
        now = dict.fromkeys(saved, ABSENT) | self._read()
        return {name: it for name, it in now.items() if it is not saved.get(name, ABSENT)}

    def accept(self, name: Any, value: object) -> None:
        """Treat a change as if it had always been there."""
        _assign(self.saved, name, value)

    def undo(self, name: Any) -> None:
        """Give a name its saved value."""
        value = self.saved.get(name, ABSENT)
        if not isinstance(self._owner, type):
            _assign(self._owner, name, value)
        elif value is ABSENT:
            delattr(self._owner, name)
        else:
            setattr(self._owner, name, value)

    def _live(self) -> dict[Any, Any] | MappingProxyType[str, Any]:
        if type(owner := self._owner) is dict:
            return owner
        if isinstance(owner, type):
            return vars(owner)
        try:
            # A subclass of dict may do anything when it is read.
            return dict(dict.items(owner) if isinstance(owner, dict) else owner)
        except (RuntimeError, KeyError):  # Another thread has just added or deleted a name.
            return self._live()

    def _read(self) -> dict[Any, Any]:
        return self._live().copy()


class LibraryNames(Names):
    """A library's module or class. A recovery compares thousands, so it skips their keys.

    That only misses a name that was replaced by another with the same value and position.
    """

    __slots__ = ()

    def changes(self) -> dict[Any, Any]:
        is_same = are_same(self._live().values(), self.saved.values())
        return {} if is_same else super().changes()


class Items:
    """The items of a list, a set or a deque."""

    __slots__ = ("_live", "_saved")

    def __init__(self, live: list[Any] | set[Any] | deque[Any]) -> None:
        self._live = live
        self._saved = [*live]

    def added(self) -> Mapping[int, object]:
        """Return the new items by their `id`."""
        if are_same(self._live, self._saved):
            return {}
        known = {*map(id, self._saved)}
        return {id(it): it for it in [*self._live] if id(it) not in known}

    def accept(self, but: Mapping[int, object]) -> None:
        """Treat the present items, apart from some that were `added`, as the saved ones."""
        if self.added().keys() - but.keys():
            self._saved = [it for it in [*self._live] if id(it) not in but]

    def remove(self, is_unwanted: Callable[[object], bool]) -> None:
        """Remove some of the items that were added."""
        for item in filter(is_unwanted, self.added().values()):
            while item in self._live:
                self._live.remove(item)

    def undo(self) -> None:
        """Put the saved items back."""
        if not are_same(self._live, self._saved):
            self._live.clear()
            (self._live.update if isinstance(self._live, set) else self._live.extend)(self._saved)


def are_same(live: Collection[Any], saved: Collection[Any]) -> bool:
    """Return whether two collections have the very same objects, in the same order."""
    try:
        return len(live) == len(saved) and all(map(is_, live, saved))
    except RuntimeError:  # Another thread has just changed its size.
        return False


def _assign(entries: MutableMapping[Any, Any], name: Any, value: object) -> None:
    if value is ABSENT:
        entries.pop(name, None)
    else:
        entries[name] = value
