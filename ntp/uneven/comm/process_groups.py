"""The sole owner of a worker's torch process groups.

Modules hold only proxies (`ntp.uneven.comm.stable_group`), and `ProcessGroups` holds the
communicators that serve them. This matters because a forgotten reference keeps sockets open, and
peers then keep waiting on the other end. `ProcessGroups.abort` may be called from any thread.

Communicators are created directly, without torch's default group, so only their members take part.
All ranks create them in the same order, with an explicit timeout, under a store prefix that
contains the number of the recovery generation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from time import monotonic
from typing import Final

import torch
import torch.distributed as dist

from everstep.ntp.layout.groups import GroupAxis, GroupKey, GroupSpec
from everstep.ntp.uneven.comm import communicator, gloo, nccl, staged
from everstep.ntp.uneven.comm.collective_log import CollectiveLog
from everstep.ntp.uneven.comm.communicator import Communicator, GroupAborted, GroupSettings
from everstep.ntp.uneven.comm.stable_group import NoObserver, StableGroup, WaitObserver, group_title
from everstep.ntp.uneven.comm.work_clock import CudaWorkClock

Connect = Callable[[GroupSettings, dist.Store, int, tuple[str, ...]], Communicator]
BACKENDS: Final[dict[str, Connect]] = {
    "gloo": gloo.connect,
    "nccl": nccl.connect,
    "staged": staged.connect,
}
"""For each backend, the function that connects a rank to the other members of a group."""


class ProcessGroups:
    """The owner of this worker's communicators, and of the proxies that other modules hold."""

    def __init__(self, settings: GroupSettings, observer: WaitObserver | None = None) -> None:
        self._settings = settings
        self.observer = observer or NoObserver()
        """The observer that is notified of every wait for other ranks."""
        self._live: dict[GroupKey, Communicator] = {}
        self.collective_log = CollectiveLog(
            CudaWorkClock() if settings.device.type == "cuda" else None
        )
        self.world = StableGroup(GroupAxis.WORLD, observer, self.collective_log)
        self.tensor = StableGroup(GroupAxis.TENSOR, observer, self.collective_log)
        self.reshard_group = self.world
        """The reshard group: `world` and the donors, which only hand over their state."""
        self.stage = self.world
        """All ranks of this pipeline stage. This is `world` if there is only one stage."""
        self.pipeline: StableGroup | None = None
        """The pipeline-parallel group, or None if there is only one stage."""
        self.instance: StableGroup | None = None
        """The ranks of this distributed optimizer instance, or None if this rank is alone."""
        self.home: StableGroup | None = None
        """The data-parallel group of ranks with the same state, or None if this rank is alone."""
        self.ep_group: StableGroup | None = None
        """The expert-parallel group, or None without expert parallelism."""
        self.expert_home: StableGroup | None = None
        """The data-parallel group of this rank's experts, or None if this rank is alone."""
        self.gathers = False
        """Whether the forward pass waits for parameters from other replicas."""

    @property
    def build_timeout_seconds(self) -> float:
        """Seconds that the members of a new group may take to connect."""
        return self._settings.build_timeout_seconds

    @property
    def replica_queues(self) -> bool:
        """Whether forward and backward communicate with other ranks through NCCL. Thread-safe."""
        tensor = self.tensor.communicator
        if tensor is None or not tensor.queues:
            return False
        return len(tensor.members) > 1 or any((self.pipeline, self.ep_group, self.gathers))

    @property
    def communicators(self) -> list[Communicator]:
        """The communicators that are currently in use. Thread-safe."""
        return list(self._live.values())

    def intact(self, key: GroupKey, members: tuple[str, ...]) -> bool:
        """Return whether group `key` has a working communicator of exactly the ranks `members`."""
        live = self._live.get(key)
        return live is not None and not live.aborted and live.members == members

    @contextmanager
    def launching(self) -> Iterator[None]:
        """On NCCL, make hang detection count the enclosed forward and backward passes as waiting.

        If one rank hangs, the GPU queues of its peers fill up and their kernel launches block, so
        the whole replica would appear to hang. In this context all these ranks count as waiting,
        and their groups are aborted. Only the hung rank then fails to respond.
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
        """Set up this rank's process groups for a new parallel layout, reusing those in `kept`.

        `specs` lists the groups in their order of creation, which is the same on all ranks.
        `members` names the worker of each rank. Raises RuntimeError if a peer does not appear
        within the build timeout, and GroupAborted if a group in `kept` has broken in the meantime.
        """
        self.collective_log.forget()
        mine = [spec for spec in specs if rank in spec.ranks]
        # All ranks close their groups in the same order, because NCCL's shutdown is collective.
        for key in [key for key in self._live if key not in kept]:
            self._live.pop(key).close()
        self.release_cached_memory()
        self.reshard_group = self.world
        self.instance = self.home = self.expert_home = None
        for spec in mine:
            key = (spec.axis, spec.index)
            names = tuple(members[other] for other in spec.ranks)
            if key in kept:
                if not self.intact(key, names):
                    raise GroupAborted(
                        f"The plan keeps the {group_title(key[0])} group, but that group has been "
                        "aborted or has other members."
                    )
            else:
                index = "-".join(str(number) for number in spec.index)
                prefix = dist.PrefixStore(f"{generation}/{spec.axis}/{index}", store)
                self.observer.wait(monotonic())
                try:
                    connect = BACKENDS[self._settings.backend]
                    self._live[key] = connect(self._settings, prefix, spec.ranks.index(rank), names)
                finally:
                    self.observer.resume(monotonic())
                self._live[key].name = f"{spec.axis} group {index}".strip()
            self._bind(spec.axis, self._live[key])

    def release_cached_memory(self) -> None:
        """Empty torch's cache, whose memory NCCL cannot use for the connections of new groups."""
        if self._settings.backend != "nccl":
            return
        # Freeing memory waits for the GPU, and thus for any collective that is still running.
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
            case GroupAxis.RESHARD:
                self.reshard_group = StableGroup(
                    GroupAxis.RESHARD, self.observer, self.collective_log
                )
                self.reshard_group.communicator = serving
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
    """Return the lost-connection error among `error` and its chained exceptions, or None.

    Gloo's errors are plain RuntimeErrors, so only their text identifies them. The search also
    follows `__context__`, because torch raises a second error when it tries to describe a failed
    collective of a group that it did not create. NCCL running out of memory is not a connection
    error, because new groups would fail in the same way.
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
    """Return whether a lost peer or communicator, rather than a bug, caused `error`.

    See `connection_error`.
    """
    return connection_error(error) is not None
