"""Remembers what a namespace or a container held, to find its changes and to put it back."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from operator import is_
from typing import Any, Final

ABSENT: Final = object()
"""The value of a name that does not exist."""


class Names:
    """The entries of a dict, or the attributes of a class. `path` names it in messages."""

    __slots__ = ("_live", "_owner", "path", "saved")

    def __init__(self, path: str, owner: type | dict[Any, Any]) -> None:
        self.path, self._owner = path, owner
        self._live: Any = vars(owner) if isinstance(owner, type) else owner
        self.saved: dict[Any, Any] = dict(self._live.copy())

    def changes(self) -> dict[Any, Any]:
        """Return the present values of the names that were assigned or deleted."""
        live, saved = self._live, self.saved
        is_same_size = len(live) == len(saved)
        if (
            is_same_size
            and all(map(is_, live.values(), saved.values()))
            and all(map(is_, live, saved))
        ):
            return {}
        now = dict.fromkeys(saved, ABSENT) | dict(live.copy())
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


class Items:
    """The items of a list, a set or a deque."""

    __slots__ = ("_live", "_saved")

    def __init__(self, live: list[Any] | set[Any] | deque[Any]) -> None:
        self._live, self._saved = live, [*live]

    def added(self) -> Mapping[int, object]:
        """Return the new items by their `id`."""
        if self._is_unchanged():
            return {}
        known = {*map(id, self._saved)}
        return {id(it): it for it in [*self._live] if id(it) not in known}

    def accept(self, but: Mapping[int, object]) -> None:
        """Treat the present items, apart from some that were `added`, as the saved ones."""
        if self.added().keys() - but.keys():
            self._saved = [it for it in [*self._live] if id(it) not in but]

    def undo(self) -> None:
        """Put the saved items back."""
        if not self._is_unchanged():
            self._live.clear()
            (self._live.update if isinstance(self._live, set) else self._live.extend)(self._saved)

    def _is_unchanged(self) -> bool:
        return len(self._live) == len(self._saved) and all(map(is_, self._live, self._saved))


def _assign(entries: dict[Any, Any], name: Any, value: object) -> None:
    if value is ABSENT:
        entries.pop(name, None)
    else:
        entries[name] = value
