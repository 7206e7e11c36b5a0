"""Which workers' logs `everstep logs` shows under each plan, and what it says about them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry, WorkersReadyEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.lines import read_lines
from everstep.elastic.run_files.rank_log import RankLog
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate

_PLACE: Final = re.compile(r"replica (\d+)(?: stage (\d+))? slot (\d+)")
_MEMBER: Final = re.compile(r"node(\d+)/(\d+)#(\d+)")


@dataclass(frozen=True)
class Choice:
    """The ranks to show. Without a `rank` or a `host`, they are the two that Megatron prints on."""

    rank: int | None = None
    host: str | None = None

    @property
    def is_megatrons_log(self) -> bool:
        """Whether no particular rank or host was asked for."""
        return self.rank is None and self.host is None

    def is_host(self, node: int, host: str) -> bool:
        """Return whether `host` was asked for, by its name, its short name or its node."""
        return self.host in (host, host.partition(".")[0], f"node{node}")


class Source(NamedTuple):
    """A log that is shown under one plan."""

    log: RankLog
    host: str
    rank: int | None
    """None if only the log can tell."""

    def __str__(self) -> str:
        rank = "" if self.rank is None else f"rank {self.rank} "
        return f"{self.log.path} ({rank}on {self.host})"


def check_choice(run_dir: Path, choice: Choice) -> None:
    """Raise ValueError if a run has never had the rank or host."""
    hosts: dict[str, None] = {}
    workers = 0
    has_plan = False
    for _, entry in read_lines(run_dir / JOURNAL, JournalEntry, lambda _: None):
        match entry:
            case StartEntry() | RestartEntry():
                workers = max(workers, entry.workers)
            case WorkersReadyEntry():
                host = entry.host or f"node{entry.node}"
                if choice.is_host(entry.node, host):
                    return
                hosts[host] = None
            case PlanEntry():
                has_plan = True
                workers = max(workers, sum(map(sum, entry.degrees)))
        if choice.host is None and (choice.rank or 0) < workers:
            return
    # Until the first plan, more hosts may join.
    if choice.host is not None and has_plan:
        raise ValueError(
            f"No host of this run is named {choice.host}. Its hosts are {', '.join(few(hosts))}."
        )
    if choice.rank is not None and workers:
        raise ValueError(f"This run has no rank {choice.rank}. Its ranks are 0 to {workers - 1}.")


def member_named(name: str) -> Member | None:
    """Return the worker that the journal calls `name`, such as node0/1#2."""
    found = _MEMBER.fullmatch(name)
    return Member(DeviceId(int(found[1]), int(found[2])), int(found[3])) if found else None


class LogSources:
    """The logs of the chosen ranks under the latest plan of the journal entries given so far."""

    def __init__(self, folder: Path, choice: Choice) -> None:
        self._folder = folder
        self._choice = choice
        self._hosts: dict[int, str] = {}
        self._slots: dict[str, str | None] = {}
        self._logs: dict[Member, RankLog] = {}
        self._generation = 0
        self._chosen: list[Source] = []
        # The workers that may be the chosen rank, until the log of one says that it is.
        self._candidates: list[Member] = []

    def add(self, entry: JournalEntry) -> None:
        """Take note of the next journal entry."""
        match entry:
            case StartEntry() | RestartEntry():
                self._slots = {}
                self._logs = {}
                self._chosen = []
                self._candidates = []
            case WorkersReadyEntry(host=str(host)):
                self._hosts[entry.node] = host
            case PlanEntry():
                self._slots |= entry.slots
                self._generation = entry.generation
                self._chosen = []
                self._candidates = []
                self._choose(entry)

    def chosen(self) -> list[Source]:
        """Return the logs to show. That of a chosen rank is known once the rank has started."""
        for member in self._candidates:
            if self._log_of(member).rank_in(self._generation) == self._choice.rank:
                self._include(member, self._choice.rank)
                self._candidates = []
                break
        return self._chosen

    def gaps(self, *, is_written: bool) -> Iterator[str]:
        """Say which logs lack the plan's lines. `is_written` says that none can still be late."""
        for source in self.chosen():
            if problem := _why_unreadable(source.log.path):
                yield f"{source} {problem}."
            elif is_written and source.log.rank_in(self._generation) is None:
                yield f"{source} lacks these lines. It was emptied, or could not be written."
        if self._candidates and is_written:
            yield (
                f"No log in {self._folder} has rank {self._choice.rank}'s lines here. It was "
                "deleted or emptied, or is on a disk that only its host has."
            )

    def absence(self) -> str:
        """Say so if the plan does not have the chosen rank or host."""
        if self._chosen or self._candidates:
            return ""
        if self._choice.host is not None:
            return f"This plan has no rank on {self._choice.host}."
        return f"This plan has no rank {self._choice.rank or 0}."

    def _choose(self, plan: PlanEntry) -> None:
        placed = _placement(self._slots)
        guests = {replica for guest in plan.guests or () for replica in guest.replicas}
        # Guests come last, and have worlds of their own.
        places = sorted(placed, key=lambda place: (place.replica in guests, place))
        rank = self._choice.rank
        if self._choice.host is not None:
            for member in sorted(placed.values()):
                if self._choice.is_host(member.device.node, self._host_of(member)):
                    self._include(member, None)
        elif rank is None:
            world = [place for place in places if place.replica not in guests]
            for number in sorted({0, len(world) - 1}) if world else ():
                self._include(placed[world[number]], number)
        elif rank < len(places):
            # Trying Megatron's two usual orders first spares a look at thousands of logs.
            by_stage = sorted(places, key=lambda place: (place.replica in guests, place.stage))
            self._candidates = [placed[place] for place in (by_stage[rank], places[rank], *places)]

    def _include(self, member: Member, rank: int | None) -> None:
        log = self._log_of(member)
        log.want(self._generation)
        self._chosen.append(Source(log, self._host_of(member), rank))

    def _log_of(self, member: Member) -> RankLog:
        if member not in self._logs:
            self._logs[member] = RankLog(self._folder / member.log_name)
        return self._logs[member]

    def _host_of(self, member: Member) -> str:
        return self._hosts.get(member.device.node, f"node{member.device.node}")


def _placement(slots: Mapping[str, str | None]) -> dict[Coordinate, Member]:
    placed = {}
    for slot, name in slots.items():
        place = _PLACE.fullmatch(slot)
        member = member_named(name or "")
        if place and member:
            placed[Coordinate(*map(int, place.groups("0")))] = member
    return placed


def _why_unreadable(path: Path) -> str:
    try:
        path.open("rb").close()
    except FileNotFoundError:
        return "is missing. It was deleted, or is on a disk that only that host has"
    except OSError as error:
        return f"cannot be read: {error.strerror}"
    return ""
