"""The option `--since`, which gives the start of a window that ends now."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Final

_UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}


def start_of_window(since: str, now: float) -> float:
    """Return the Unix time for a length such as 7d, or for a date. Raises ValueError."""
    if length := re.fullmatch(r"(\d+(?:\.\d+)?)([smhdw])", since):
        start = now - float(length[1]) * _UNITS[length[2]]
    else:
        try:
            date = datetime.fromisoformat(since)
        except ValueError:
            raise ValueError(
                f"--since {since!r} is neither a length nor a date. Give a number with the unit s, "
                "m, h, d or w, as in 7d, or a date in UTC, as in 2026-03-01 or 2026-03-01T14:30."
            ) from None
        start = date.replace(tzinfo=date.tzinfo or UTC).timestamp()
    if start >= now:
        raise ValueError(f"--since {since} is not in the past, so the window would be empty.")
    return max(0.0, start)
