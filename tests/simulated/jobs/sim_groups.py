"""A worker's communicators, as `ntp.uneven.comm.process_groups` has them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping
from typing import Any

from links import Broken, Comm
from sim_process import Wait

from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import GroupAxis, GroupKey
from everstep.trainer.own_loop.worker.events import BuildGroups

BUILD_SECONDS = 3.0
"""How long a worker waits for the others of a group."""


class Groups:
    """The communicators that `member` has, by axis and index, and the one that it builds."""

    def __init__(self, member: Member) -> None:
        self.comms: dict[GroupKey, Comm] = {}
        self.building: Comm | None = None
        self._member = member

    @property
    def world(self) -> Comm:
        """Everybody with a place."""
        return self.comms[GroupAxis.WORLD, ()]

    @property
    def reshard_group(self) -> Comm:
        """Everybody who takes part in the change."""
        return self.comms.get((GroupAxis.RESHARD, ())) or self.world

    def stage(self, stage: int) -> Comm:
        """Everybody in the stage."""
        return self.comms.get((GroupAxis.STAGE, (stage,)), self.world)

    def waits_since(self) -> float | None:
        """When the wait for others began that this member is in."""
        for comm in (*self.comms.values(), self.building):
            since = comm.waits_since(self._member) if comm is not None else None
            if since is not None:
                return since
        return None

    def intact(self, key: GroupKey, members: tuple[str, ...]) -> bool:
        """Whether this member has the group, and did not abort it."""
        live = self.comms.get(key)
        return live is not None and live.names == members and live.holds(self._member)

    def adopt(
        self,
        effect: BuildGroups,
        wanted: Mapping[GroupKey, tuple[Member, ...]],
        communicator: Callable[..., Comm],
    ) -> Generator[Wait, Any, None]:
        """Have the groups that are wanted; `communicator` is `World.communicator`."""
        self.close(effect.kept)
        for key, members in wanted.items():
            if key in effect.kept:
                live = self.comms.get(key)
                if live is None or live.members != members or not live.holds(self._member):
                    raise Broken(f"{key} was to go on, but was aborted meanwhile")
                continue
            self.building = communicator(effect.plan, key, members)
            try:
                self.comms[key] = yield self.building.build(self._member, BUILD_SECONDS)
            finally:
                self.building = None

    def stop(self, keep: Collection[GroupKey]) -> None:
        """End all but these on this member's side, and the wait for one that is being made."""
        self.abort(keep)
        if self.building is not None:
            self.building.abort(self._member)

    def abort(self, keep: Collection[GroupKey] = ()) -> None:
        """End all but these on this member's side."""
        for key, comm in self.comms.items():
            if key not in keep:
                comm.abort(self._member)

    def close(self, keep: Collection[GroupKey] = ()) -> None:
        """End all but these, and forget them."""
        self.abort(keep)
        self.comms = {key: comm for key, comm in self.comms.items() if key in keep}
