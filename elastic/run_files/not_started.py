"""The note that says why a job's latest start has not got as far as its journal."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.health.formatting import plain_text

NOTE = "logs/not_started.txt"


def note_not_started(run_dir: Path, why: str) -> None:
    """Record why the job does not start, if the directory allows. An empty `why` withdraws that."""
    path = run_dir / NOTE
    with suppress(OSError):
        if why:
            replace_file(path, why.encode(errors="replace"))
        else:
            path.unlink()


def why_not_started(run_dir: Path) -> str:
    """Return the note with its time, or "" if there is none or the job has started since."""
    path = run_dir / NOTE
    journal = run_dir / JOURNAL
    with suppress(OSError):
        at = path.stat().st_mtime
        if not journal.exists() or journal.stat().st_mtime < at:
            when = datetime.fromtimestamp(at, UTC)
            return f"{when:%Y-%m-%d %H:%M:%S} UTC: {plain_text(path.read_text(errors='replace'))}"
    return ""
