"""What the parsers of both trace formats return and raise, and how they compare words."""

from __future__ import annotations

import re
import unicodedata
from typing import NamedTuple

from everstep.trainer.tools.simulation.failures import Scope


class Record(NamedTuple):
    """An outage from day `start` to day `end`, and the line of the file on which it starts."""

    line: int
    node: str
    start: float
    end: float
    scope: Scope


class LineError(ValueError):
    """A line of a trace is malformed or ambiguous."""

    def __init__(self, line: int, cause: str) -> None:
        super().__init__(f"line {line}: {cause}")


def keyword(text: str) -> str:
    """Drop letter case, spaces and punctuation, so that `Start Day` equals `start_day`."""
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", text).casefold())


def node_name(text: str) -> str:
    """Drop invisible differences, such as padding, which would make two nodes out of one."""
    return unicodedata.normalize("NFC", re.sub(r"\x1b\[[\d;]*m|[\0\u200b]", "", text)).strip()
