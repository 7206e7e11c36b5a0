"""Compares two configurations setting by setting."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

_ONCE_TRUE = "tensor_across_nodes"
"""Earlier versions stored this setting's default as true, and it is null now. Both must pass for
the same job, or its pods could not be upgraded one by one."""


def differing(
    before: Mapping[str, Any], now: Mapping[str, Any], prefix: str = ""
) -> Iterator[tuple[str, tuple[Any, Any]]]:
    """Yield the dotted name and both values of each setting that differs.

    A setting that only one side has was added or removed between versions, and does not count. The
    fields under model.megatron are the exception: a missing one counts as null.
    """
    if prefix.endswith("model.megatron."):
        before, now = ({**dict.fromkeys([*before, *now]), **side} for side in (before, now))
    for key in sorted(before.keys() & now.keys()):
        old = before[key]
        new = now[key]
        if isinstance(old, dict) and isinstance(new, dict):
            yield from differing(old, new, f"{prefix}{key}.")
        elif old != new and not (key == _ONCE_TRUE and {old, new} == {True, None}):
            yield f"{prefix}{key}", (old, new)
