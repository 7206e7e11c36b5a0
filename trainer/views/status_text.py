"""The status as plain text, which `notify.command` gets for a mail or a chat."""

from __future__ import annotations

import textwrap
from typing import Final

from everstep.elastic.run_files.attention import Attention
from everstep.elastic.run_files.status import JobStatus
from everstep.trainer.views.status_rows import status_rows

LINE_BYTES: Final = 900
"""The longest text in a line. Mail servers may refuse a line of more than 998 bytes."""


def status_text(status: JobStatus, attention: Attention, now: float) -> str:
    """Return the rows of `everstep status`, with the leader's own `attention`."""
    rows = list(status_rows(status, now))
    width = max(len(name) for name, _ in rows)
    lines = [f"{status.name}: {status.state}"]
    for name, text in rows:
        shown = str(attention) if name == "action" else text
        parts = (part for line in shown.split("\n") for part in _for_mail(line))
        lines.append(f"{name:{width}}  " + ("\n" + " " * (width + 2)).join(parts))
    return "\n".join(lines) + "\n"


def _for_mail(line: str) -> list[str]:
    if len(line.encode(errors="replace")) <= LINE_BYTES:
        return [line]
    # A character has up to four bytes.
    return textwrap.wrap(line, LINE_BYTES if line.isascii() else LINE_BYTES // 4)
