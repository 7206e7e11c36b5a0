"""Converts the times of a failure trace, which are day numbers or dates, to days.

A value such as 01/02/2024 or 1,234 has two meanings. The file's other times decide between them.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime, time, timedelta
from math import inf
from typing import TypeVar

from everstep.trainer.tools.simulation.failure_traces.records import LineError

T = TypeVar("T")

_CLEAR_DATES = "%Y-%m-%d", "%Y/%m/%d", "%d %b %Y", "%d %B %Y", "%b %d %Y", "%B %d %Y", "%d-%b-%Y"
_DATES = {
    "day first": (*_CLEAR_DATES, "%d/%m/%Y", "%d/%m/%y", "%d-%m-%Y", "%d.%m.%Y", "%d.%m.%y"),
    "month first": (*_CLEAR_DATES, "%m/%d/%Y", "%m/%d/%y", "%m-%d-%Y"),
}
_TIME_OF_DAY = re.compile(r"[ T](\d\d?)(:[\d:.]+) ?([AP]M)? ?(Z|[+-][\d:]+)?$")


def to_days(times: Sequence[tuple[int, str]]) -> dict[str, float]:
    """Map each text in `times`, which are pairs of a line and a text, to its day.

    With dates, day 0 starts at midnight before the earliest one.
    """
    lines: dict[str, int] = {}
    numbers: dict[str, dict[str, float]] = {}
    dates: dict[str, dict[str, datetime]] = {}
    for line, text in times:
        lines.setdefault(text, line)
        plain = unicodedata.normalize("NFKC", text).strip()
        if as_number := _as_number(plain):
            numbers[text] = as_number
        elif as_date := _as_date(plain):
            dates[text] = as_date
        else:
            raise LineError(
                line,
                f"The time {text!r} must be a number of days, and at least 0, or a date such as "
                "2024-01-31 14:30.",
            )
        if numbers and dates:
            raise LineError(
                line, f"{times[0][1]!r} and {text!r} mix day numbers and dates. Use only one kind."
            )
    if not dates:
        return _in_one_notation(numbers, lines, "Write numbers like 1234.5.")
    moments = _in_one_notation(dates, lines, "Write dates like 2024-01-31.")
    local = [text for text, moment in moments.items() if moment.tzinfo is None]
    if 0 < len(local) < len(moments):
        raise LineError(
            lines[local[0]], f"The time {local[0]!r} has no time zone, but others do. Add its zone."
        )
    origin = min(moments.values()).replace(hour=0, minute=0, second=0, microsecond=0)
    return {text: (moment - origin) / timedelta(days=1) for text, moment in moments.items()}


def _in_one_notation(
    meanings: Mapping[str, Mapping[str, T]], lines: Mapping[str, int], remedy: str
) -> dict[str, T]:
    """Choose each text's meaning in the notation that fits all texts."""
    possible = {notation for each in meanings.values() for notation in each}
    for text, each in meanings.items():
        if possible.isdisjoint(each):
            cause = f"has the {min(each)}, but earlier times have the {min(possible)}"
            raise LineError(lines[text], f"The time {text!r} {cause}. {remedy}")
        possible.intersection_update(each)
    for text, each in meanings.items():
        if len({each[notation] for notation in possible}) > 1:
            cause = f"is ambiguous: the file may use the {' or the '.join(sorted(possible))}"
            raise LineError(lines[text], f"The time {text!r} {cause}. {remedy}")
    return {text: each[min(possible)] for text, each in meanings.items()}


def _as_number(text: str) -> dict[str, float]:
    meanings: dict[str, float] = {}
    for notation, mark, other in ("decimal point", ".", ","), ("decimal comma", ",", "."):
        thousands = f"[{other} ']"
        is_grouped = re.fullmatch(rf"[1-9]\d{{0,2}}({thousands}\d{{3}})+([{mark}]\d*)?", text)
        digits = re.sub(thousands, "", text) if is_grouped else text
        with suppress(ValueError):
            if other not in digits and 0 <= (day := float(digits.replace(mark, "."))) < inf:
                meanings[notation] = day
    # 1.125 is a day and three hours, even if every time in the file has three decimals.
    if re.fullmatch(r"\d+\.\d+", text):
        meanings.pop("decimal comma", None)
    return meanings


def _as_date(text: str) -> dict[str, datetime]:
    with suppress(ValueError):
        if re.match(r"\d{4}-", text):
            return dict.fromkeys(_DATES, datetime.fromisoformat(text))
    text = re.sub(r"(UTC|GMT)$", "Z", text.upper().replace(", ", " "))
    clock = time()
    if match := _TIME_OF_DAY.search(text):
        hour, minutes, half, zone = match.groups("")
        hours = int(hour) % 12 if half else int(hour)
        if half == "PM":
            hours += 12
        with suppress(ValueError):
            clock = time.fromisoformat(f"{hours:02}{minutes}{zone}")
            text = text[: match.start()].strip()
    meanings: dict[str, datetime] = {}
    for notation, formats in _DATES.items():
        for form in formats:
            # Skipping hopeless formats matters, because strptime caches only five.
            if form[2] in text and notation not in meanings:
                with suppress(ValueError):
                    meanings[notation] = datetime.combine(datetime.strptime(text, form), clock)
    return meanings
