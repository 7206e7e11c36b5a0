"""The file-based rendezvous of an allocation's nodes, which takes place before a store exists.

Each launch of the job has a directory ``allocations/NUMBER`` in the run directory. Every node keeps
rewriting its `NodeInfo` there, and the first few nodes read them all. A node that has seen all
nodes, or has waited long enough, writes the membership (roll.json). The membership and the job's
result (end.json) are each written once, by a hard link. The first writer therefore decides, and
reports to the user.

While the job runs, its controller nodes touch roll.json as a heartbeat. A node that sees the
heartbeat joins late if it belongs to the same allocation, and is rejected otherwise. The ages of
files are measured with the file server's clock.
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
    """The rendezvous directory of one launch of a job."""

    path: Path

    def read(self, kind: type[Record]) -> Record | None:
        """Read the list of joined nodes or the job's result. Return None if that is impossible.

        The file may be missing, or unreadable for the moment.
        """
        with suppress(OSError, msgspec.DecodeError):
            # NFS caches that a file is missing until its directory is opened.
            os.close(os.open(self.path, os.O_RDONLY))
            return msgspec.json.decode(self._file(kind).read_bytes(), type=kind)
        return None

    def decide(self, record: NodeMembership | End) -> bool:
        """Write the list of joined nodes or the job's result. Return whether this node was first.

        Raises OSError.
        """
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
        """Touch the heartbeat file to show that the job is running."""
        with suppress(OSError):
            os.utime(self._file(NodeMembership))

    def lives(self) -> bool:
        """Return whether the job is running, judging by its heartbeat file.

        If the job was just killed, the call blocks for up to `STALE_SECONDS`.
        """
        before = _changed_at(self._file(NodeMembership))
        while self.read(End) is None and self._now() - before < STALE_SECONDS:
            time.sleep(LOOK_SECONDS)
            if _changed_at(self._file(NodeMembership)) != before:
                return self.read(End) is None
        return False

    def attend(
        self,
        allocation: Allocation,
        info: NodeInfo,
        seconds: float,
        call: Callable[[Sequence[NodeInfo]], NodeMembership],
    ) -> NodeMembership:
        """Join the startup rendezvous, and return the list of all nodes that joined.

        One node makes that list. If it is this node, it waits up to `seconds` for the others to
        register, and then builds the list with the function `call`. Raises OSError.
        """
        directory = self.path / f"cards-{xxh3_64_hexdigest(allocation.name.encode())}"
        directory.mkdir(parents=True, exist_ok=True)
        wall = HostClocks("").wall
        # A slow response from the file server skews one sample, so take the best of three.
        info = replace(info, ahead=max(wall() - self._now() for _ in range(3)))
        # Later nodes wait longer, so they decide only if the first nodes are missing.
        until = time.monotonic() + seconds + (STALE_SECONDS if info.node >= SERVERS else 0.0)
        while (membership := self.read(NodeMembership)) is None:
            with suppress(FileNotFoundError):  # The membership was decided in the meantime.
                replace_file(directory / f"{info.node}.json", msgspec.json.encode(info))
            is_late = time.monotonic() > until
            found = (
                self._fresh(directory, allocation.nodes) if is_late or info.node < SERVERS else {}
            )
            # A node with a problem cannot tell whether the job can run without it.
            defers = info.problem and any(n < SERVERS and not found[n].problem for n in found)
            if (is_late or len(found) == allocation.nodes) and not defers:
                found[info.node] = info
                if self.decide(membership := call([found[node] for node in sorted(found)])):
                    shutil.rmtree(directory, ignore_errors=True)
                    break
            time.sleep(min(STALE_SECONDS / 4, LOOK_SECONDS * (1 + allocation.nodes / 200)))
        return membership

    def _fresh(self, directory: Path, nodes: int) -> dict[int, NodeInfo]:
        found, since = {}, self._now() - STALE_SECONDS
        for path in directory.glob("*.json"):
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
    """Return the rendezvous directory of the running job, or a new one if no job is running.

    Raises OSError.
    """
    parent = run_dir.absolute() / "allocations"
    numbers = sorted(int(path.parent.name) for path in parent.glob("[0-9]*/roll.json"))
    folders = (StartFolder(parent / str(number)) for number in reversed(numbers))
    begun = next(
        (
            folder
            for folder in folders
            if (membership := folder.read(NodeMembership)) and not membership.end
        ),
        None,
    )
    if begun is not None and begun.lives():
        return begun
    return StartFolder(parent / str(max(numbers, default=0) + 1))


def _changed_at(path: Path) -> float:
    # Open the file, because NFS would answer a plain stat from its cache.
    with path.open("rb") as file:
        return os.fstat(file.fileno()).st_mtime
