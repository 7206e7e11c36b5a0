"""The file in which a site's jobs remember their bad nodes (docs/on-call.md).

It has a line for each failure, and is only ever appended to, so that jobs never undo each other's
changes or a person's.
"""

from __future__ import annotations

import fcntl
import io
import json
import os
import re
import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from everstep.elastic.config.limits import MAX_HISTORY_BYTES, read_limited
from everstep.elastic.config.paths import located
from everstep.elastic.run_files.host_lists import expand_hosts
from everstep.health.events import FaultKind

VARIABLE = "EVERSTEP_BAD_NODES"
REPAIRED = "repaired"
KEPT_SECONDS = 30 * 86_400.0
SLOW_AGAIN_SECONDS = 3600.0

# A job that loses this many nodes within this time has lost its network or its allocation.
OUTAGE_NODES = 4
OUTAGE_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A failure or the repair of a host. Only the host is required, and `gpu` is a UUID."""

    host: str
    at: float | None = None
    kind: str = ""
    gpu: str = ""
    job: str = ""
    evidence: str = ""

    @property
    def time(self) -> str:
        """The time in UTC, or "" if the record has none."""
        return "" if self.at is None else f"{datetime.fromtimestamp(self.at, UTC):%FT%TZ}"

    def __str__(self) -> str:
        fields = self.host, self.time, self.kind, self.gpu, self.job
        return " ".join([*(field or "-" for field in fields), *self.evidence.split()])


def find_file(given: str | Path | None) -> Path | None:
    """Return the file that the user has named, or else the site's, if there is one."""
    name = given or os.environ.get(VARIABLE)
    return located(name) if name else None


def read_bad_nodes(
    path: Path, now: float, warn: Callable[[str], None]
) -> dict[str, list[NodeRecord]]:
    """Return the failures that still count, by host, the worst host first.

    Raises OSError or LimitExceeded.
    """
    records = list(_read(path, warn))
    excused = _outages(records)
    hosts: defaultdict[str, list[NodeRecord]] = defaultdict(list)
    for record in records:
        if record.kind == REPAIRED:
            hosts.pop(record.host, None)
        elif record not in excused and (record.at is None or record.at > now - KEPT_SECONDS):
            hosts[record.host].append(record)

    def badness(host: str) -> tuple[bool, int, float]:
        times = [record.at for record in hosts[host]]
        return None in times, len(times), times[-1] or now

    bad = (host for host in hosts if not _was_slow_once(hosts[host]))
    return {host: hosts[host] for host in sorted(bad, key=badness, reverse=True)}


def append_records(path: Path, records: Iterable[NodeRecord]) -> None:
    """Append to the file, and create it if necessary. Raises OSError, and may block."""
    text = "".join(f"{record}\n" for record in records)
    with suppress(FileExistsError):
        path.touch(exist_ok=False)
        # Whoever may write to the directory may append, whatever the first user's umask is.
        with suppress(PermissionError):
            folder = path.parent.stat()
            if not folder.st_mode & stat.S_IWOTH and path.stat().st_gid != folder.st_gid:
                os.chown(path, -1, folder.st_gid)
            path.chmod(folder.st_mode & 0o666)
    # With O_CREAT, Linux would refuse another user's file in a sticky directory.
    with os.fdopen(os.open(path, os.O_RDWR | os.O_APPEND), "r+b") as file:
        # NFS needs a lock for appends from several hosts. Lustre needs none, and may have none.
        with suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_EX)
        size = file.seek(0, os.SEEK_END)
        lacks_newline = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
        # An editor may have saved the file as UTF-16.
        encoding = json.detect_encoding(os.pread(file.fileno(), 4, 0))
        with io.TextIOWrapper(file, encoding, "replace") as lines:
            lines.write("\n" + text if lacks_newline else text)


def _read(path: Path, warn: Callable[[str], None]) -> Iterator[NodeRecord]:
    if not path.exists() and path.parent.is_dir():
        return
    data = read_limited(path, MAX_HISTORY_BYTES)
    content = data.decode(json.detect_encoding(data), "replace")
    for number, line in enumerate(io.StringIO(content, newline=None), 1):
        if text := re.sub(r"(^|\s)#.*", "", line).strip():
            try:
                yield from _parse(text)
            except (ValueError, OverflowError):
                warn(
                    f"Ignoring line {number} of {path}, {text[:80]!r}. Write a host name or a "
                    "list such as gpu[01-04],gpu17, optionally followed by a date such as "
                    "2026-01-31, or by a # comment."
                )


def _parse(line: str) -> list[NodeRecord]:
    hosts, *fields = ("" if word == "-" else word for word in line.split(maxsplit=5))
    time, *rest = fields or [""]
    at = datetime.fromisoformat(time).astimezone(UTC).timestamp() if time else None
    return [NodeRecord(host, at, *rest) for host in expand_hosts(hosts)]


def _was_slow_once(records: Sequence[NodeRecord]) -> bool:
    """Return whether a host's only trouble was one slow period, as a profiler can cause."""
    times = [record.at or 0.0 for record in records]
    is_only_slow = all(record.kind == FaultKind.STRAGGLER and record.job for record in records)
    return is_only_slow and max(times) - min(times) < SLOW_AGAIN_SECONDS


def _outages(records: Sequence[NodeRecord]) -> set[NodeRecord]:
    """Return the records of nodes that were lost together, which says nothing about each one."""
    by_job: defaultdict[str, list[NodeRecord]] = defaultdict(list)
    for record in records:
        if record.kind == FaultKind.NODE_LOST and record.job:
            by_job[record.job].append(record)
    found: set[NodeRecord] = set()
    for lost in by_job.values():
        for first in range(len(lost) - OUTAGE_NODES + 1):
            together = lost[first : first + OUTAGE_NODES]
            times = [record.at or 0.0 for record in together]
            if max(times) - min(times) <= OUTAGE_SECONDS:
                found.update(together)
    return found
