"""Compares two configurations setting by setting."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


def differing(
    before: Mapping[str, Any], now: Mapping[str, Any], prefix: str = ""
) -> Iterator[tuple[str, tuple[Any, Any]]]:
    """Yield the dotted name and both values of each setting that differs.

    A setting that only one side has was added or removed between versions, and does not count.
    """
    for key in sorted(before.keys() & now.keys()):
        old = before[key]
        new = now[key]
        if isinstance(old, dict) and isinstance(new, dict):
            yield from differing(old, new, f"{prefix}{key}.")
        elif old != new:
            yield f"{prefix}{key}", (old, new)
