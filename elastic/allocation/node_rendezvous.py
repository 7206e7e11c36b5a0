"""The file-based rendezvous of an allocation's nodes, which takes place before a store exists.

Each launch of the job has a directory ``allocations/NUMBER`` in the run directory. Every node keeps
rewriting its `NodeInfo` there, and the first few nodes read them all. A node that has seen all
nodes, or has waited long enough, writes the membership (roll.json). The membership and the job's
result (end.json) are each written once, by a hard link. The first writer therefore decides, and
reports to the user.

While the job runs, its controller nodes touch roll.json as a heartbeat. A node that sees the
heartbeat joins late if it belongs to the same allocation, and is rejected otherwise. The ages of
files are measured with the file server's clock. A stall of the storage stops the heartbeat too, so
a launch is dead only if its etcd does not answer either.

If the job loses its etcd, its nodes save their snapshots, sign up as survivors, and meet in the
next directory. A launch is superseded once a later one has a membership, and then writes nothing.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar
from uuid import uuid4

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_64_hexdigest

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node_membership import SERVERS, End, NodeInfo, NodeMembership
from everstep.elastic.linux.file_systems import (
    raising_only_outages,
    refresh_names,
    refresh_names_or_raise,
)
from everstep.elastic.linux.threads import Beats, heartbeat
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.store.job_clock import HostClocks

Record = TypeVar("Record", NodeMembership, End)
LOOK_SECONDS = 0.5
STALE_SECONDS = 12.0
MAX_STALLS = 3
"""How often a stall restarts the wait for other nodes, which must end on slow storage too."""


@dataclass(frozen=True, slots=True)
class StartFolder:
    """The rendezvous directory of one launch of a job."""

    path: Path

    def read(self, kind: type[Record]) -> Record | None:
        """Read the list of joined nodes or the job's result. Return None if that is impossible.

        The file may be missing, or unreadable for the moment.
        """
        with suppress(OSError):
            return self.read_or_raise(kind)
        return None

    def read_or_raise(self, kind: type[Record]) -> Record | None:
        """Do what `read` does, but raise OSError during an outage of the storage."""
        with raising_only_outages(), suppress(msgspec.DecodeError):
            refresh_names_or_raise(self.path)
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

    def start_mark(self, membership: NodeMembership) -> str:
        """Return the value that the store's `start_key` has during this launch."""
        return f"{membership.allocation} {self.path} {membership.node_infos[0].ports}"

    def claim_report(self) -> bool:
        """Return whether this node is the first that offers to report the job's result."""
        with suppress(OSError):
            (self.path / "reported").touch(exist_ok=False)
            return True
        return False

    def amend(self, end: End) -> None:
        """Replace the result that this node has decided."""
        with suppress(OSError):
            replace_file(self._file(End), msgspec.json.encode(end))

    def show_life(self) -> None:
        """Touch the heartbeat file to show that the job is running."""
        with suppress(OSError):
            os.utime(self._file(NodeMembership))

    def lives(self) -> bool:
        """Return whether the job is running, judging by its heartbeat file.

        If the job was just killed, the call blocks for up to `STALE_SECONDS`.
        """
        before = changed_at(self._file(NodeMembership))
        while not self._is_over() and server_time(self.path) - before < STALE_SECONDS:
            time.sleep(LOOK_SECONDS)
            if changed_at(self._file(NodeMembership)) != before:
                return not self._is_over()
        return False

    def _is_over(self) -> bool:
        end = self.read(End)
        return end is not None and not end.meets_again

    def is_readable(self) -> bool:
        """Return whether the storage answers, without which a missing file proves nothing."""
        with suppress(OSError):
            changed_at(self._file(NodeMembership))
            return True
        return False

    def following(self) -> StartFolder:
        """Return the directory of the next launch, which need not exist."""
        return StartFolder(self.path.with_name(str(int(self.path.name) + 1)))

    def successor(self) -> StartFolder | None:
        """Return the directory of the launch that has superseded this one, if there is one."""
        refresh_names(self.path.parent)
        folder = self.following()
        while (membership := folder.read(NodeMembership)) is not None:
            if membership.end is None:
                return folder
            folder = folder.following()
        return None

    def saving(self) -> AbstractContextManager[None]:
        """Have the survivors wait for this node's snapshots during a `with` block."""
        return _touching(self.path / "saving", self._file(NodeMembership))

    def kept_alive(self) -> AbstractContextManager[None]:
        """Keep other jobs out of the run directory during a `with` block."""
        return _touching(self._file(NodeMembership))

    def sign_up(self, node: int) -> None:
        """Record that a node has survived this launch, and has saved. Raises OSError."""
        (self.path / "survivors").mkdir(exist_ok=True)
        (self.path / "survivors" / str(node)).touch()
        (self.path / "saving").touch()

    def survivors(self, nodes: int) -> list[int]:
        """Wait until none of the job's `nodes` is saving, and list the rest. Raises OSError."""
        quiet_seconds = STALE_SECONDS + nodes / 200
        with suppress(FileNotFoundError):
            while server_time(self.path) - changed_at(self.path / "saving") < quiet_seconds:
                time.sleep(_look_seconds(nodes))
        return sorted(map(int, filter(str.isdecimal, names_in(self.path / "survivors"))))

    def show_settings(self, allocation: Allocation, digest: str, settings: dict[str, Any]) -> None:
        """Publish the settings behind a card's digest, so that a refusal can name a difference.

        Cards are read over and over, and a command may be long, so equal nodes share one file.
        """
        path = self._cards(allocation) / f"{digest}.settings"
        with suppress(OSError):
            if not path.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                with path.open("xb") as file:
                    file.write(msgspec.json.encode(settings))

    def shown_settings(self, allocation: Allocation, digest: str) -> dict[str, Any] | None:
        """Return what `show_settings` has published, if that can be read."""
        with suppress(OSError, msgspec.DecodeError):
            content = (self._cards(allocation) / f"{digest}.settings").read_bytes()
            return msgspec.json.decode(content, type=dict[str, Any])
        return None

    def attend(
        self,
        allocation: Allocation,
        info: NodeInfo,
        seconds: float,
        call: Callable[[Sequence[NodeInfo]], NodeMembership],
        suffice: Callable[[Sequence[NodeInfo]], bool] = lambda _: False,
        callers: Collection[int] = range(SERVERS),
    ) -> NodeMembership:
        """Join the startup rendezvous, and return the list of all nodes that joined.

        One of the `callers` builds that list with the function `call`. It first waits up to
        `seconds` for all nodes to register, or for some that `suffice`. Raises OSError.
        """
        directory = self._cards(allocation)
        directory.mkdir(parents=True, exist_ok=True)
        wall = HostClocks("").wall
        # A slow response from the file server skews one sample, so take the best of three.
        info = replace(info, ahead=max(wall() - server_time(self.path) for _ in range(3)))
        # Later nodes wait longer, so they decide only if the first nodes are missing.
        wait = _Wait(seconds + (0.0 if info.node in callers else STALE_SECONDS))
        while (membership := self.read_or_raise(NodeMembership)) is None:
            with suppress(FileNotFoundError):  # The membership was decided in the meantime.
                replace_file(directory / f"{info.node}.json", msgspec.json.encode(info))
            if wait.is_over() or info.node in callers:
                found = self._fresh(directory, allocation.nodes) | {info.node: info}
                infos = [found[node] for node in sorted(found)]
                # A node with a problem cannot tell whether the job can run without it.
                defers = info.problem and not all(each.problem for each in infos)
                is_due = wait.is_over() or len(infos) == allocation.nodes or suffice(infos)
                if is_due and not defers and self.decide(proposal := call(infos)):
                    shutil.rmtree(directory, ignore_errors=True)
                    return proposal
            time.sleep(_look_seconds(allocation.nodes))
        return membership

    def _cards(self, allocation: Allocation) -> Path:
        return self.path / f"cards-{xxh3_64_hexdigest(allocation.name.encode())}"

    def _fresh(self, directory: Path, nodes: int) -> dict[int, NodeInfo]:
        found = {}
        since = server_time(self.path) - STALE_SECONDS
        for path in directory.glob("*.json"):
            # Even healthy NFS has a stale handle for a card that was just replaced.
            with suppress(OSError, ValueError):
                if changed_at(path) > since and (node := int(path.stem)) < nodes:
                    found[node] = msgspec.json.decode(path.read_bytes(), type=NodeInfo)
        return found

    def _file(self, kind: type) -> Path:
        return self.path / ("roll.json" if kind is NodeMembership else "end.json")


class _Wait:
    """The wait for other nodes. It restarts after a stall, from which they return one by one."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._began_at = self._asked_at = time.monotonic()
        self._stalls = 0

    def is_over(self) -> bool:
        now = time.monotonic()
        if now - self._asked_at > STALE_SECONDS and self._stalls < MAX_STALLS:
            self._stalls += 1
            self._began_at = now
        self._asked_at = now
        return now > self._began_at + self._seconds


def current_start(run_dir: Path, allocation: Allocation) -> StartFolder:
    """Return the rendezvous directory of the running job, or a new one if no job is running.

    `allocation` is that of the node that asks. Raises OSError.
    """
    parent = run_dir.absolute() / "allocations"
    newest = 0
    for number in sorted(map(int, filter(str.isdecimal, names_in(parent))), reverse=True):
        folder = StartFolder(parent / str(number))
        if "roll.json" not in names_in(folder.path):
            continue
        newest = max(newest, number)
        membership = folder.read_or_raise(NodeMembership)
        if membership is not None and membership.end is None:
            if folder.lives() or _answers(folder, membership, allocation):
                return folder
            break
    return StartFolder(parent / str(newest + 1))


def _answers(folder: StartFolder, membership: NodeMembership, asker: Allocation) -> bool:
    # Where the answer is known, nobody waits for hosts that may be down.
    if asker.is_requeue_of(membership.allocation) or folder.read_or_raise(End) is not None:
        return False
    return membership.address is not None and membership.address.holds(str(folder.path))


def names_in(directory: Path) -> list[str]:
    """List a directory that may be missing. Unlike `glob`, this raises OSError in an outage."""
    with raising_only_outages():
        return [path.name for path in directory.iterdir()]
    return []


def _look_seconds(nodes: int) -> float:
    # Every start waits for up to two looks, and a few nodes are no load for a file server.
    return min(STALE_SECONDS / 4, LOOK_SECONDS * min(nodes / 16, 1 + nodes / 200))


def _touching(*paths: Path) -> AbstractContextManager[None]:
    def touches() -> Beats:
        while True:
            for path in paths:
                with suppress(OSError):
                    path.touch()
            yield

    return heartbeat("launch-heartbeat", touches(), STALE_SECONDS / 4)


def server_time(directory: Path) -> float:
    """Return the time by the clock of the file server that has `directory`."""
    with tempfile.NamedTemporaryFile(dir=directory) as file:
        return os.fstat(file.fileno()).st_mtime


def changed_at(path: Path) -> float:
    """Return when a file was last touched, by the file server's clock."""
    # Open the file, because NFS would answer a plain stat from its cache.
    with path.open("rb") as file:
        return os.fstat(file.fileno()).st_mtime
