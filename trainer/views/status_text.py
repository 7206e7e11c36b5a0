"""The status as plain text, which `notify.command` gets for a mail or a chat."""

from __future__ import annotations

from everstep.elastic.run_files.attention import Attention
from everstep.elastic.run_files.status import JobStatus
from everstep.trainer.views.status_rows import status_rows


def status_text(status: JobStatus, attention: Attention, now: float) -> str:
    """Return the rows of `everstep status`, with the leader's own `attention`. None is wrapped."""
    rows = list(status_rows(status, now))
    width = max(len(name) for name, _ in rows)
    lines = [f"{status.name}: {status.state}"]
    for name, text in rows:
        shown = str(attention) if name == "action" else text
        lines.append(f"{name:{width}}  " + shown.replace("\n", "\n" + " " * (width + 2)))
    return "\n".join(lines) + "\n"
