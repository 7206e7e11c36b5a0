"""What a node tells its controller, which is another process, about this launch and the last."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import msgspec

from everstep.elastic.allocation.node_rendezvous import STALE_SECONDS, StartFolder
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.planning.shape.job_shape import LaunchedNodes
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.requests import (
    DrainRequestedEntry,
    ScaleRequestedEntry,
    ScaleRevertedEntry,
)
from everstep.elastic.protocol.messages import DrainRequested, ScaleRequested, StoreMessage
from everstep.elastic.run_files.polling import Changes

VARIABLE = "_EVERSTEP_LAUNCH"


class LaunchInfo(msgspec.Struct, frozen=True):
    """The outcome of a rendezvous in `folder`, as far as the controller needs it."""

    folder: str
    nodes: LaunchedNodes | None
    bad_hosts: tuple[str, ...]
    """The hosts that were broken in the run's earlier allocations."""
    reason: str
    """Why the nodes have met again, if they have."""

    def variables(self) -> dict[str, str]:
        """Return this as variables of the controller's environment."""
        return {VARIABLE: msgspec.json.encode(self).decode()}


def have_met_again(environment: Mapping[str, str]) -> bool:
    """Return whether a controller's `environment` says that the nodes have met again."""
    info = environment.get(VARIABLE)
    return bool(info and msgspec.json.decode(info, type=LaunchInfo).reason)


def with_launch_info(run: RunSpec, environment: Mapping[str, str]) -> RunSpec:
    """Add the `LaunchInfo` in a controller's `environment` to its job, if there is one."""
    if VARIABLE not in environment:
        return run
    info = msgspec.json.decode(environment[VARIABLE], type=LaunchInfo)
    folder = StartFolder(Path(info.folder))
    restart = run.restart
    if restart is not None and info.reason:
        entry = msgspec.structs.replace(restart.entry, reason=info.reason)
        restart = replace(restart, entry=entry)
    return replace(
        run,
        shape=replace(run.shape, launched=info.nodes, bad_hosts=info.bad_hosts),
        restart=restart,
        is_superseded=_successor_check(folder),
    )


def _successor_check(folder: StartFolder) -> Callable[[], bool]:
    """Return a function that tells whether the launch is superseded, cheap enough for each line."""
    following = folder.following().path
    changes = Changes([following], STALE_SECONDS)
    return lambda: (following.exists() or changes.are_likely()) and folder.successor() is not None


def standing_requests(journal: Iterable[JournalEntry]) -> tuple[StoreMessage, ...]:
    """Return the requests of `everstep drain` and `everstep scale` that a new etcd must have."""
    drains: dict[int, str] = {}
    size: list[ScaleRequested] = []
    for entry in journal:
        match entry:
            case RestartEntry() if not entry.reason:
                drains = {}
                size = []
            case DrainRequestedEntry():
                drains[entry.node] = entry.reason
            case ScaleRequestedEntry() | ScaleRevertedEntry():
                size = [ScaleRequested(uuid4().hex, entry.wanted or 0, entry.reason)]
    return (*size, *(DrainRequested(node, reason) for node, reason in drains.items() if reason))
