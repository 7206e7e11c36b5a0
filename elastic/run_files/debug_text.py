"""The text of state machines' events in the debug log. Pure.

Any string or bytes may hold a token, a flag or an error that quotes one. So only the names of
classes and fields, numbers, enums and the names of workers are shown.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from itertools import islice
from typing import Final

from msgspec import UNSET, Struct

from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

MAX_DEPTH: Final = 3
MAX_ITEMS: Final = 8
PERIODIC: Final = frozenset(
    {"Tick", "WorkerHeartbeat", "StallChecked", "HardwareSeen", "LeaderAlive", "NodeAlive"}
)
"""The events that are worth a line only if something follows from them."""


def decision_text(event: object, effects: Sequence[object]) -> str:
    """Describe an event and its effects in one line, or return "" if it is routine."""
    is_only_passed_on = len(effects) == 1 and effects[0] is event
    if is_only_passed_on or (not effects and type(event).__name__ in PERIODIC):
        return ""
    return f"{_text(event, MAX_DEPTH)} -> {_items(effects, MAX_DEPTH)}"


def _text(value: object, depth: int) -> str:
    """Return the safe parts of a value, or "" if it has none."""
    if value is None or value is UNSET or isinstance(value, bytes):
        return ""
    if isinstance(value, Enum):
        return value.name
    if isinstance(value, str):
        return ""
    if isinstance(value, int | Member | DeviceId):
        return str(value)
    if isinstance(value, float):
        return f"{value:.3f}" if 1 <= value < 1e10 else f"{value:.4g}"
    names = _field_names(value)
    if not names and isinstance(value, tuple | list | set | frozenset):
        return _items(value, depth) if value else ""
    if not names or not depth:
        return type(value).__name__
    texts = {name: _text(getattr(value, name, None), depth - 1) for name in names}
    shown = ", ".join(f"{name}={text}" for name, text in texts.items() if text not in ("", "False"))
    return f"{type(value).__name__}({shown})"


def _items(values: Collection[object], depth: int) -> str:
    texts = [_text(value, depth) or "_" for value in islice(values, MAX_ITEMS)]
    if len(values) > MAX_ITEMS:
        texts.append(f"{len(values) - MAX_ITEMS} more")
    return f"[{', '.join(texts)}]"


def _field_names(value: object) -> Sequence[str]:
    if isinstance(value, Struct):
        return value.__struct_fields__
    if is_dataclass(value):
        return [field.name for field in fields(value) if field.repr]
    return getattr(value, "_fields", ())
