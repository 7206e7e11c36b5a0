"""In which settings two configurations differ."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


def differing(
    before: Mapping[str, Any], now: Mapping[str, Any], prefix: str = ""
) -> Iterator[tuple[str, tuple[Any, Any]]]:
    """The dotted names of all settings that differ, with both values. One that only one side has is
    new, or gone, in this version, and is no difference; but for the fields of megatron-core."""
    if prefix.endswith("model.megatron."):
        before, now = ({**dict.fromkeys([*before, *now]), **each} for each in (before, now))
    for key in sorted(before.keys() & now.keys()):
        old, new = before[key], now[key]
        if isinstance(old, dict) and isinstance(new, dict):
            yield from differing(old, new, f"{prefix}{key}.")
        elif old != new:
            yield f"{prefix}{key}", (old, new)
