"""The nodes of an allocation find each other in the directory of the run, before there is a store.

Each start of the job has a folder, ``allocations/NUMBER``. Every node keeps its card fresh there,
and the first few read them all. Who has seen all nodes, or has waited long enough, writes the roll.
That and the end are written once, by a hard link, so whoever is first decides, and tells the user.

While the job lives, its servers touch a file there. A node that finds this joins late if it is of
the same allocation, and is refused otherwise. Ages of files are told by the file server's clock.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar
from uuid import uuid4

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node_membership import SERVERS, End, NodeInfo, NodeMembership
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.store.job_clock import HostClocks

Record = TypeVar("Record", NodeMembership, End)
LOOK_SECONDS = 0.5
STALE_SECONDS = 12.0


@dataclass(frozen=True, slots=True)
class StartFolder:
    """The folder of one start of a job."""

    path: Path

    def read(self, kind: type[Record]) -> Record | None:
        """Its roll or its end; None: there is none yet, or it cannot be read now."""
        with suppress(OSError, msgspec.DecodeError):
            # NFS remembers that a file is missing, until its folder is opened.
            os.close(os.open(self.path, os.O_RDONLY))
            return msgspec.json.decode(self._file(kind).read_bytes(), type=kind)
        return None

    def decide(self, record: NodeMembership | End) -> bool:
        """Write its roll or its end; returns whether nobody did before. Raises OSError."""
        own = self.path / f"{uuid4().hex}.partial"
        try:
            own.write_bytes(msgspec.json.encode(record))
            os.link(own, self._file(type(record)))
        except FileExistsError:
            return False
        finally:
            own.unlink(missing_ok=True)
        return True

    def show_life(self) -> None:
        """Say that its job lives."""
        with suppress(OSError):
            os.utime(self._file(NodeMembership))

    def lives(self) -> bool:
        """Whether its job lives; for one that was just killed this takes `STALE_SECONDS`."""
        before = _changed_at(self._file(NodeMembership))
        while self.read(End) is None and self._now() - before < STALE_SECONDS:
            time.sleep(LOOK_SECONDS)
            if _changed_at(self._file(NodeMembership)) != before:
                return self.read(End) is None
        return False

    def attend(
        self,
        allocation: Allocation,
        card: NodeInfo,
        seconds: float,
        call: Callable[[Sequence[NodeInfo]], NodeMembership],
    ) -> NodeMembership:
        """The roll; this node may `call` it, from the cards that came within `seconds`.

        Raises OSError.
        """
        cards = self.path / f"cards-{xxh3_64_hexdigest(allocation.name.encode())}"
        cards.mkdir(parents=True, exist_ok=True)
        wall = HostClocks("").wall
        # A file server may take long for one answer.
        card = replace(card, ahead=max(wall() - self._now() for _ in range(3)))
        # The others step in only where the first ones are missing.
        until = time.monotonic() + seconds + (STALE_SECONDS if card.node >= SERVERS else 0.0)
        while (roll := self.read(NodeMembership)) is None:
            with suppress(FileNotFoundError):  # The roll was called meanwhile.
                replace_file(cards / f"{card.node}.json", msgspec.json.encode(card))
            is_late = time.monotonic() > until
            found = self._fresh(cards, allocation.nodes) if is_late or card.node < SERVERS else {}
            # One with a problem does not know whether the job can do without it.
            defers = card.problem and any(n < SERVERS and not found[n].problem for n in found)
            if (is_late or len(found) == allocation.nodes) and not defers:
                found[card.node] = card
                if self.decide(roll := call([found[node] for node in sorted(found)])):
                    shutil.rmtree(cards, ignore_errors=True)
                    break
            time.sleep(min(STALE_SECONDS / 4, LOOK_SECONDS * (1 + allocation.nodes / 200)))
        return roll

    def _fresh(self, cards: Path, nodes: int) -> dict[int, NodeInfo]:
        found, since = {}, self._now() - STALE_SECONDS
        for path in cards.glob("*.json"):
            with suppress(OSError, ValueError):
                if _changed_at(path) > since and (node := int(path.stem)) < nodes:
                    found[node] = msgspec.json.decode(path.read_bytes(), type=NodeInfo)
        return found

    def _file(self, kind: type) -> Path:
        return self.path / ("roll.json" if kind is NodeMembership else "end.json")

    def _now(self) -> float:
        with tempfile.NamedTemporaryFile(dir=self.path) as file:
            return os.fstat(file.fileno()).st_mtime


def current_start(run_dir: Path) -> StartFolder:
    """The folder of the start that lives, or else of the next one. Raises OSError."""
    parent = run_dir.absolute() / "allocations"
    numbers = sorted(int(each.parent.name) for each in parent.glob("[0-9]*/roll.json"))
    folders = (StartFolder(parent / str(number)) for number in reversed(numbers))
    begun = next(
        (each for each in folders if (roll := each.read(NodeMembership)) and not roll.end), None
    )
    if begun is not None and begun.lives():
        return begun
    return StartFolder(parent / str(max(numbers, default=0) + 1))


def _changed_at(path: Path) -> float:
    # Opened, as NFS would answer from its cache otherwise.
    with path.open("rb") as file:
        return os.fstat(file.fileno()).st_mtime
