"""Tells a --save that a script names anew at each start from that of another experiment.

A number in a name may be a seed or a learning rate. It counts as a date only if it gives the time
at which the script made the name.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Final

RECENT_MINUTES: Final = 15
"""How long before `pretrain` a script may have looked at the clock."""
_DATES: Final = "Ymd ymd mdY mdy dmY dmy md dm Ybd bdY dbY bd db"
"""The orders of a date's fields, in the letters of `strftime`."""


def is_renamed(first: str, now: str, again: str | None = None) -> bool:
    """Return whether `now`, which a script has just made up, is only a new name for `first`.

    The two may differ in a date, and where `now` differs from the name of a second read, `again`.
    """
    parts = _parts(now)
    others = _parts(again) if again else parts
    if parts != others:
        head = _common(parts, others)
        tail = _common(parts[head:][::-1], others[head:][::-1])
        parts[head : len(parts) - tail] = [".*"]
    return re.fullmatch("".join(parts), first) is not None


def _common(parts: list[str], others: list[str]) -> int:
    same = [part == other for part, other in zip(parts, others, strict=False)]
    return [*same, False].index(False)


def _parts(name: str) -> list[str]:
    """Return a pattern for each word and separator, in which any date matches the present one."""
    characters = [*map(re.escape, name)]
    for pattern in set(_recent_times()):
        for time in re.finditer(rf"(?<!\d){pattern}(?!\d)", name):
            for at in range(*time.span()):
                if name[at].isalnum():
                    characters[at] = r"\d" if name[at].isdigit() else "[A-Za-z]"
    return ["".join(characters[slice(*it.span())]) for it in re.finditer(r"[^\W_]+|.", name)]


def _recent_times() -> Iterator[str]:
    """Yield patterns for the usual spellings of the last minutes, in local time and in UTC."""
    now = wall_clock()
    for minutes in range(RECENT_MINUTES + 1):
        then = now - timedelta(minutes=minutes)
        yield rf"{int(then.timestamp()) // 100}\d\d+(\.\d+)?"
        for moment in then, then.astimezone():
            days = (r"\D?".join(f"{moment:%{it}}" for it in order) for order in _DATES.split())
            time = rf"{moment:%H}((?P<mark>\D?){moment:%M}((?P=mark)\d\d)?)?"
            yield rf"({'|'.join(days)})([-_./T ]?{time})?"
            # Without a date, four digits in a row are more likely a seed or a size.
            yield rf"{moment:%H}({moment:%M}\d\d|(?P<mark>[-_:h]){moment:%M}((?P=mark)\d\d)?)"


def wall_clock() -> datetime:
    """Return the time that a script sees, which the job's own clock may not follow."""
    return datetime.now(UTC)  # noqa: TID251
