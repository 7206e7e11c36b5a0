"""The part of a run's journal on which a start, a new leader and the summary depend.

Most of a journal describes single workers and layouts, and so grows with launches times GPUs. The
rest is a few short entries for each launch, checkpoint and failure. A cache file has those, so only
the journal's newest lines are read.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from everstep.elastic.linux.file_systems import refresh_names
from everstep.elastic.protocol.journal.earlier_releases import RetiredEntry
from everstep.elastic.protocol.journal.encoding import ENTRY_DECODER, encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry, UnknownEntry
from everstep.elastic.protocol.journal.failures import DeviceSpeedsEntry, ProbeEntry
from everstep.elastic.protocol.journal.job import (
    FinishEntry,
    NvlinkDomainEntry,
    RestartEntry,
    StillRunningEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.journaled import without_layout
from everstep.elastic.protocol.journal.recovery import (
    PhaseDoneEntry,
    PlanEntry,
    RunningEntry,
    SpareWarmedEntry,
)
from everstep.elastic.protocol.journal.training import ChecksEntry
from everstep.elastic.run_files.cache_file import cache_path, read_cache, write_cache
from everstep.elastic.run_files.lines import DamagedFile, read_lines
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.run_files.secret_files import WITH_COMMANDS, revealed
from everstep.elastic.run_files.tail import bytes_before

WORTH_BYTES = 200_000
"""The number of new bytes in the journal after which the cache is rewritten."""
_ONLY_SHOWN = (
    ChecksEntry,
    DeviceSpeedsEntry,
    ProbeEntry,
    RetiredEntry,
    SpareWarmedEntry,
    StillRunningEntry,
    UnknownEntry,
)
_UNTIL_RESTART = (NvlinkDomainEntry, PhaseDoneEntry, RunningEntry)


class BriefJournal(NamedTuple):
    """The entries that still matter, and a message about each damaged line.

    Each node has one `workers_ready` entry, with its last host, that host's GPUs and the node's
    newest worker. `last_at` is the time of the last entry of any kind, if there is one.
    """

    entries: list[JournalEntry]
    damage: list[str]
    last_at: float | None

    @property
    def finish(self) -> FinishEntry | None:
        """The entry with which the latest launch has ended, if it has."""
        ends = (it for it in reversed(self.entries) if isinstance(it, FinishEntry | RestartEntry))
        last = next(ends, None)
        return last if isinstance(last, FinishEntry) else None


class _Cached(msgspec.Struct, frozen=True):
    """The result for the journal's first `size` bytes, which end with `end`."""

    size: int = 0
    end: bytes = b""
    lines: bytes = b""
    damage: tuple[str, ...] = ()
    last_at: float | None = None


def read_brief_journal(run_dir: Path) -> BriefJournal:
    """Read a run's journal, which may be missing. Raises OSError."""
    path = run_dir / JOURNAL
    refresh_names(run_dir)
    try:
        # NFS caches a size until its file is opened.
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
    except FileNotFoundError:
        return BriefJournal([], [], None)
    cache = cache_path(run_dir, "journal")
    cached = read_cache(cache, _Cached)
    if cached is None or cached.size > size or bytes_before(path, cached.size) != cached.end:
        cached = _Cached()
    damage = list(cached.damage)
    last_at = cached.last_at

    def note(problem: DamagedFile) -> None:
        damage.append(str(problem))

    def read() -> Iterator[JournalEntry]:
        nonlocal last_at
        yield from ENTRY_DECODER.decode_lines(cached.lines)
        for _, entry in read_lines(path, JournalEntry, note, cached.size, size):
            last_at = entry.at
            yield entry

    entries = _shortened(read())
    if size > cached.size + WORTH_BYTES and (end := bytes_before(path, size)).endswith(b"\n"):
        lines = b"".join(map(encode_entry, entries))
        write_cache(cache, _Cached(size, end, lines, tuple(damage), last_at))
    entries = [revealed(it, run_dir) if isinstance(it, WITH_COMMANDS) else it for it in entries]
    return BriefJournal(entries, damage, last_at)


def _shortened(entries: Iterable[JournalEntry]) -> list[JournalEntry]:
    nodes: dict[int, WorkersReadyEntry] = {}
    earlier: list[JournalEntry] = []
    of_launch: list[JournalEntry] = []
    for entry in entries:
        match entry:
            case WorkersReadyEntry():
                nodes[entry.node] = _merged(nodes.get(entry.node, entry), entry)
            case PlanEntry():
                of_launch.append(without_layout(entry))
            case RestartEntry():
                earlier += _after_restart(of_launch)
                of_launch = [entry]
            case _ if not isinstance(entry, _ONLY_SHOWN):
                of_launch.append(entry)
    return [*nodes.values(), *earlier, *of_launch]


def _after_restart(entries: Iterable[JournalEntry]) -> Iterator[JournalEntry]:
    for entry in entries:
        if isinstance(entry, RestartEntry):
            yield replace(entry, code=UNSET)
        elif not isinstance(entry, _UNTIL_RESTART):
            yield entry


def _merged(old: WorkersReadyEntry, new: WorkersReadyEntry) -> WorkersReadyEntry:
    host = new.host or old.host
    known = old.gpus if host == old.host else None
    workers = sorted([*old.ready, *new.ready], key=_incarnation)
    return replace(new, ready=workers[-1:], host=host, gpus={**(known or {}), **(new.gpus or {})})


def _incarnation(member: str) -> int:
    number = member.rpartition("#")[2]
    return int(number) if number.isdecimal() else 0
