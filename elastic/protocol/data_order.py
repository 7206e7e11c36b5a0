"""The steps that training skips."""

from __future__ import annotations

from collections.abc import Iterable

from everstep.ntp.layout.ranges import Range


def merged(left_out: Iterable[Range]) -> tuple[Range, ...]:
    """Merge ranges of steps into disjoint, sorted ranges."""
    result: list[Range] = []
    for part in sorted(left_out):
        if result and part.start <= result[-1].stop:
            before = result.pop()
            part = Range(before.start, max(before.stop, part.stop))
        result.append(part)
    return tuple(result)
