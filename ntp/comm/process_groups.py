"""The one owner of torch process groups.

Modules hold proxies (`ntp.comm.stable_group`). `ProcessGroups` is the only holder of the
communicators that serve them, which matters because a forgotten reference keeps sockets open, and
with them every peer that waits on the other end. ``sever`` may be called from any thread.

Communicators are created directly, without torch's default group: only members take part, under a
store prefix that carries the generation, in one order on all ranks, with an explicit timeout.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import monotonic
from typing import Final

import torch
import torch.distributed as dist

from everstep.ntp.comm import communicator, gloo, nccl, staged
from everstep.ntp.comm.collective_log import CollectiveLog
from everstep.ntp.comm.communicator import Communicator, GroupAborted, GroupSettings
from everstep.ntp.comm.stable_group import NoObserver, StableGroup, WaitObserver
from everstep.ntp.comm.work_clock import CudaWorkClock
from everstep.ntp.layout.groups import GroupAxis, GroupKey, GroupSpec

Connect = Callable[[GroupSettings, dist.Store, int, tuple[str, ...]], Communicator]
BACKENDS: Final[dict[str, Connect]] = {
    "gloo": gloo.connect,
    "nccl": nccl.connect,
    "staged": staged.connect,
}
"""How each backend connects a rank to the other members of a group."""


class ProcessGroups:
    """Owner of this worker's communicators and of the proxies that others hold.

    `meeting` is `world` unless a generation has donors; a donor is in no other group. `stage` is
    `world` where there is one pipeline stage, and `pipeline` is None there; `instance` (the
    replicas that divide an optimizer), `home` (those that hold the same state) and `expert_home`
    are None where they would have one rank. `ep_group` is None in a job without teams. `observer`
    sees every wait for other ranks. `gathers`: the forward pass waits for parameters from other
    replicas.
    """

    def __init__(self, settings: GroupSettings, observer: WaitObserver | None = None) -> None:
        self._settings = settings
        self.observer = observer or NoObserver()
        self._live: dict[GroupKey, Communicator] = {}
        self.collective_log = CollectiveLog(
            CudaWorkClock() if settings.device.type == "cuda" else None
        )
        self.world = StableGroup(GroupAxis.WORLD, observer, self.collective_log)
        self.tensor = StableGroup(GroupAxis.TENSOR, observer, self.collective_log)
        self.meeting = self.world
        self.stage = self.world
        self.pipeline: StableGroup | None = None
        self.instance: StableGroup | None = None
        self.home: StableGroup | None = None
        self.ep_group: StableGroup | None = None
        self.expert_home: StableGroup | None = None
        self.gathers = False

    @property
    def build_timeout_seconds(self) -> float:
        """Seconds that the members of a new group may take to connect."""
        return self._settings.build_timeout_seconds

    @property
    def replica_queues(self) -> bool:
        """Whether forward and backward queue collectives with other ranks. Any thread may ask."""
        tensor = self.tensor.communicator
        if tensor is None or not tensor.queues:
            return False
        return len(tensor.members) > 1 or any((self.pipeline, self.ep_group, self.gathers))

    @property
    def communicators(self) -> list[Communicator]:
        """Those that serve now. Any thread may ask."""
        return list(self._live.values())

    def intact(self, key: GroupKey, members: tuple[str, ...]) -> bool:
        """Whether `key` is served by an unsevered communicator of exactly `members`."""
        live = self._live.get(key)
        return live is not None and not live.aborted and live.members == members

    @contextmanager
    def launching(self) -> Iterator[None]:
        """Forward and backward are launched within it: one wait, if the replica's groups queue.

        Behind an operation whose peer hangs the device's queue fills, and then any launch blocks.
        So all of a replica would seem to hang. This way all wait, their groups are severed, and the
        one that does not answer then is the one that hangs.
        """
        if not self.replica_queues:
            yield
            return
        between = self.stage, self.instance, self.home, self.expert_home
        groups = list(filter(None, (self.tensor, self.pipeline, self.ep_group, *between)))
        for group in groups:
            group.observer = NoObserver()
        self.observer.wait(monotonic())
        try:
            yield
        finally:
            self.observer.resume(monotonic())
            for group in groups:
                group.observer = self.observer

    def abort(self, *, keep: frozenset[GroupKey] = frozenset()) -> None:
        """End every operation on the groups not in `keep`. May be called from any thread."""
        communicator.abort([live for key, live in list(self._live.items()) if key not in keep])

    def adopt(
        self,
        specs: Sequence[GroupSpec],
        members: Sequence[str],
        rank: int,
        generation: int,
        store: dist.Store,
        kept: frozenset[GroupKey],
    ) -> None:
        """Serve `specs` from now on; communicators in `kept` stay, all others are made anew.

        `members` names the worker behind each rank; `specs` is the same sequence on all ranks, and
        ranks build their groups in its order. Raises RuntimeError when a peer does not appear
        within the build timeout, and GroupSevered when a communicator that is to be kept broke
        meanwhile.
        """
        self.collective_log.forget()
        mine = [spec for spec in specs if rank in spec.ranks]
        # In one order on all ranks, as NCCL's groups part together.
        for key in [key for key in self._live if key not in kept]:
            self._live.pop(key).close()
        self.release_cached_memory()
        self.meeting = self.world
        self.instance = self.home = self.expert_home = None
        for spec in mine:
            key = (spec.axis, spec.index)
            names = tuple(members[other] for other in spec.ranks)
            if key in kept:
                if not self.intact(key, names):
                    raise GroupAborted(f"the plan keeps the {key[0]} group, which broke meanwhile")
            else:
                place = "-".join(str(number) for number in spec.index)
                prefix = dist.PrefixStore(f"{generation}/{spec.axis}/{place}", store)
                self.observer.wait(monotonic())
                try:
                    connect = BACKENDS[self._settings.backend]
                    self._live[key] = connect(self._settings, prefix, spec.ranks.index(rank), names)
                finally:
                    self.observer.resume(monotonic())
                self._live[key].name = f"{spec.axis} group {place}".strip()
            self._bind(spec.axis, self._live[key])

    def release_cached_memory(self) -> None:
        """Empty torch's cache, whose memory NCCL cannot use for the connections of new groups."""
        if self._settings.backend != "nccl":
            return
        # Freeing waits for the device, and so for any collective that still runs on it.
        self.observer.wait(monotonic())
        try:
            torch.cuda.empty_cache()
        finally:
            self.observer.resume(monotonic())

    def close(self) -> None:
        """Close every communicator."""
        for key in list(self._live):
            self._live.pop(key).close()

    def _bind(self, axis: GroupAxis, serving: Communicator) -> None:
        match axis:
            case GroupAxis.WORLD:
                self.world.communicator = serving
            case GroupAxis.MEETING:
                self.meeting = StableGroup(GroupAxis.MEETING, self.observer, self.collective_log)
                self.meeting.communicator = serving
            case GroupAxis.STAGE:
                if self.stage is self.world:
                    self.stage = StableGroup(GroupAxis.STAGE, self.observer, self.collective_log)
                self.stage.communicator = serving
            case GroupAxis.TENSOR:
                self.tensor.communicator = serving
            case GroupAxis.PIPELINE:
                self.pipeline = self.pipeline or StableGroup(
                    GroupAxis.PIPELINE, self.observer, self.collective_log
                )
                self.pipeline.communicator = serving
            case GroupAxis.INSTANCE:
                self.instance = StableGroup(axis, self.observer, self.collective_log)
                self.instance.communicator = serving
            case GroupAxis.HOME:
                self.home = self.home or StableGroup(
                    GroupAxis.HOME, self.observer, self.collective_log
                )
                self.home.communicator = serving
            case GroupAxis.EP_GROUP:
                self.ep_group = self.ep_group or StableGroup(
                    axis, self.observer, self.collective_log
                )
                self.ep_group.communicator = serving
            case GroupAxis.EXPERT_HOME:
                self.expert_home = StableGroup(axis, self.observer, self.collective_log)
                self.expert_home.communicator = serving


def connection_error(error: BaseException | None) -> BaseException | None:
    """The error in the chain of `error` that a lost peer or communicator caused; None without.

    torch raises plain RuntimeErrors for gloo, so only their text identifies them. Its wrapper
    around collectives itself fails while it describes an error of a group that it did not make, so
    the error that was being handled counts too. NCCL running out of memory does not count, as new
    groups would fail in the same way.
    """
    if nccl.failed_allocation(error):
        return None
    signs = ("gloo", "NCCL", "Connection closed", "Connection reset", "timed out", "Timed out")
    while error is not None:
        if isinstance(error, (GroupAborted, dist.DistError)):
            return error
        if isinstance(error, RuntimeError) and any(sign in str(error) for sign in signs):
            return error
        error = error.__cause__ or error.__context__
    return None


def is_connection_error(error: BaseException | None) -> bool:
    """Whether a lost peer or communicator caused `error`, rather than a bug in our code.

    See `connection_error`.
    """
    return connection_error(error) is not None
