"""Tells a --save that a script names anew at each start from that of another experiment.

A number in a name may be a seed or a learning rate. It counts as a date only if it gives the time
at which the script made the name.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from difflib import SequenceMatcher
from typing import Final

RECENT_MINUTES: Final = 15
"""How long before `pretrain` a script may have looked at the clock."""
_DATES: Final = "Ymd ymd mdY mdy dmY dmy md dm Ybd bdY dbY bd db"
"""The orders of a date's fields, in the letters of `strftime`."""
_MONTH = "(0[1-9]|1[0-2])"
_DAY = r"(0[1-9]|[12]\d|3[01])"


def is_renamed(first: str, now: str, again: str | None = None) -> bool:
    """Return whether `now`, which a script has just made up, is only a new name for `first`.

    The two may differ in a date, and where `now` differs from the name of a second read, `again`.
    """
    parts = _parts(now)
    others = _parts(again) if again else parts
    blocks = SequenceMatcher(None, parts, others, autojunk=False).get_opcodes()
    pattern = "".join(
        "".join(parts[start:end]) if kind == "equal" else "[^/]*" for kind, start, end, *_ in blocks
    )
    return re.fullmatch(pattern, first) is not None


def _parts(name: str) -> list[str]:
    """Return a pattern for each word and separator, in which any date matches the present one."""
    characters = [*map(re.escape, name)]
    for (start, end), pattern in _fields(name):
        characters[start:end] = [pattern] + [""] * (end - start - 1)
    return ["".join(characters[slice(*it.span())]) for it in re.finditer(r"[^\W_]+|.", name)]


def _fields(name: str) -> Iterator[tuple[tuple[int, int], str]]:
    """Yield the places in a name that belong to this start, each with a pattern for any start."""
    times = [it for time in {*_recent_times()} for it in re.finditer(rf"(?<!\d){time}(?!\d)", name)]
    # The longest match comes last, and so decides.
    for time in sorted(times, key=lambda it: len(it[0])):
        # Four digits may equal the date by chance, so the other name must have a date there too.
        days = "|".join(it for it in (_MONTH + _DAY, _DAY + _MONTH) if re.fullmatch(it, time[0]))
        for field in re.compile(r"\d+|[A-Za-z]").finditer(name, *time.span()):
            digits = r"\d" * len(field[0]) if len(field[0]) > 2 else r"\d\d?"
            yield field.span(), f"({days or digits})" if field[0].isdigit() else "[A-Za-z]"
    if not times:
        # A job ID alone may name another experiment.
        return
    host = socket.gethostname().partition(".")[0]
    for own in filter(None, (host, os.environ.get("SLURM_JOB_ID"))):
        for found in re.finditer(rf"(?<![^\W_])(?:job|j|slurm)?({re.escape(own)})(?![^\W_])", name):
            for word in re.compile(r"[^\W_]+").finditer(name, *found.span(1)):
                yield word.span(), r"\d+" if word[0].isdigit() else r"[^\W_]+"


def _recent_times() -> Iterator[str]:
    """Yield patterns for the usual spellings of the last minutes, in local time and in UTC."""
    now = wall_clock()
    for minutes in range(RECENT_MINUTES + 1):
        then = now - timedelta(minutes=minutes)
        yield rf"{int(then.timestamp()) // 100}\d\d+(\.\d+)?"
        for moment in then, then.astimezone():
            days = [r"\D?".join(f"{moment:%{it}}" for it in order) for order in _DATES.split()]
            days.append(rf"{moment.year}\D{moment.month}\D{moment.day}")
            rest = rf"((?P<mark>\D?){moment:%M}((?P=mark)\d\d)?)?"
            for time in f"{moment:%H}{rest}", f"{moment:%I}{rest}[-_ ]?(?i:{moment:%p})":
                yield rf"({'|'.join(days)})([-_./T ]{{0,3}}{time})?"
            # With another day, this month is more likely the date of the data.
            yield rf"{moment:%Y}\D?{moment:%m}(?![-_./]\d\d?(?!\d))"
            # Without a date, four digits in a row are more likely a seed or a size.
            yield rf"{moment:%H}({moment:%M}\d\d|(?P<mark>[-_:h]){moment:%M}((?P=mark)\d\d)?)"


def wall_clock() -> datetime:
    """Return the time that a script sees, which the job's own clock may not follow."""
    return datetime.now(UTC)  # noqa: TID251
