"""Runs a top-level function on n real processes that talk over gloo, or over emulated NCCL.

One fork server per test session imports torch and megatron-core once; every rank of every test is
forked from it, in a process group of its own, and killed when its test ends. A test hands
`Cluster.run` a function that can be pickled by name; the function gets a `Rank`, and what it
returns comes back.

Ranks meet in a file of their own. Product code that wants a rendezvous store finds one at
`Rank.address`, in a process that no rank's death takes along.

`Mismatch` is the failure of a check, as opposed to a crash: the tests of planted bugs must tell the
two apart.
"""

from __future__ import annotations

import os
import pickle
import time
import traceback
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import torch
import torch.distributed as dist

from benchmarks.lib.layouts import places
from everstep.elastic.agent.spawn import Child, ForkServer
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate, groups_of
from everstep.ntp.layout.roles import Holders
from everstep.ntp.uneven.comm.communicator import CPU, GroupSettings
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.comm.stable_group import WaitObserver
from everstep.trainer.selftest.rendezvous import serve
from tests.emulator.environment import emulated_gpus
from tests.support import forked

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 60.0
SETTINGS = GroupSettings("gloo", HOST, TIMEOUT_SECONDS, TIMEOUT_SECONDS)
_owners: list[ProcessGroups] = []


class Mismatch(AssertionError):
    """A result is not what the reference says."""


class RankFailed(RuntimeError):
    """A rank raised or died; the message has its traceback."""


@dataclass(frozen=True, slots=True)
class Rank:
    """What a rank knows of its run.

    `generation` is larger than any that an earlier run used.
    """

    rank: int
    size: int
    address: str
    generation: int
    reshard_group: Path
    device: torch.device = CPU

    def groups(
        self, settings: GroupSettings = SETTINGS, observer: WaitObserver | None = None
    ) -> ProcessGroups:
        """An owner of communicators that lives until all ranks have reported.

        If it went when its rank returns, its sockets would close while peers still connect or read.
        """
        if self.device.type == "cuda":
            settings = replace(settings, backend="nccl", device=self.device)
        _owners.append(ProcessGroups(settings, observer))
        return _owners[-1]

    def store(self) -> dist.Store:
        """A new connection to the run's store."""
        store = dist.FileStore(str(self.reshard_group), -1)
        store.set_timeout(timedelta(seconds=TIMEOUT_SECONDS))
        return store

    def adopt(
        self,
        groups: ProcessGroups,
        layout: ParallelLayout,
        slot: SlotRef,
        generation: int = 1,
        store: dist.Store | None = None,
        stage: int = 0,
        stages: int = 1,
        holders: Holders = (),
    ) -> dict[SlotRef, int]:
        """Build all groups of `layout` anew; returns the ranks of its slots within their stage.

        Returns when everybody has built them, as the worker does by comparing digests: a rank that
        let go of its groups sooner would break those that a peer still connects.
        """
        grid = places(layout, stages)
        names = [f"{place}@{generation}" for place in grid]
        rank = grid.index(Coordinate(slot.replica, stage, slot.slot))
        groups.adopt(
            groups_of(rank, layout, stages, holders=holders),
            names,
            rank,
            generation,
            store if store is not None else self.store(),
            frozenset(),
        )
        self.meet(groups)
        return {ref: rank for rank, ref in enumerate(layout.slots())}

    def meet(self, groups: ProcessGroups) -> None:
        """Wait for all ranks, as the commit vote does."""
        dist.all_reduce(zero := torch.zeros(1, device=self.device), group=groups.world)
        groups.world.read_together(zero)


class Cluster:
    """The fork server, the store, and the ranks of the run at hand."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._server = self._fork_server()
        self._store = self._server.start(serve, logs / "store.log", HOST)
        self._runs = 0
        self._address = ""

    def __enter__(self) -> Self:
        self._address = self._store.connection.recv_bytes().decode()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        _end([self._store])
        self._server.close()

    def run(
        self,
        function: Callable[..., Any],
        size: int,
        *args: Any,
        dies: Collection[int] = (),
    ) -> list[Any]:
        """Results of ``function(Rank, *args)`` by rank; None for the ranks in `dies`.

        Raises RankFailed as soon as a rank raises, and when a rank dies that should not, or lives
        that should die.
        """
        self._runs += 1
        log = self._logs / f"run-{self._runs}.log"
        reshard_group = self._logs / f"run-{self._runs}.store"
        ranks = [
            Rank(rank, size, self._address, self._runs * 1000, reshard_group, self._device(rank))
            for rank in range(size)
        ]
        children: list[Child] = []
        try:
            for rank in ranks:
                children.append(self._server.start(_enter, log, rank, function, args))
            return _collect(children, log, dies)
        finally:
            _end(children)

    def _fork_server(self) -> ForkServer:
        return ForkServer(("tests.own_loop.gloo.preload",), self._logs / "fork_server.log")

    def _device(self, rank: int) -> torch.device:
        return CPU


class GpuCluster(Cluster):
    """Each rank has an emulated GPU. `run` also raises EmulatorReported.

    Its fork server is the one of all tests on emulated GPUs, so that they share their imports.
    """

    def __exit__(self, *_: object) -> None:
        _end([self._store])

    def run(
        self,
        function: Callable[..., Any],
        size: int,
        *args: Any,
        dies: Collection[int] = (),
    ) -> list[Any]:
        with emulated_gpus(size):
            return super().run(_on_gpu, size, dict(os.environ), function, args, dies=dies)

    def _fork_server(self) -> ForkServer:
        with emulated_gpus(1):
            return forked.server()

    def _device(self, rank: int) -> torch.device:
        return torch.device("cuda", rank)


def _on_gpu(
    rank: Rank,
    environment: dict[str, str],
    function: Callable[..., Any],
    arguments: tuple[Any, ...],
) -> Any:
    os.environ.clear()
    os.environ.update(environment)
    torch.cuda.set_device(rank.device)
    return function(rank, *arguments)


def _enter(
    connection: Connection, rank: Rank, function: Callable[..., Any], arguments: tuple[Any, ...]
) -> None:
    torch.set_num_threads(1)
    try:
        outcome: tuple[bool, Any] = (True, function(rank, *arguments))
    except BaseException:
        outcome = (False, traceback.format_exc())
    connection.send_bytes(pickle.dumps(outcome))
    # Stay until all have reported: an exit would close the sockets as well.
    connection.poll(None)


def _collect(children: list[Child], log: Path, dies: Collection[int]) -> list[Any]:
    results: list[Any] = [None] * len(children)
    waiting = {child.connection: rank for rank, child in enumerate(children)}
    # Only a test that hangs waits so long; on a slow machine others take a good part of it.
    deadline = time.monotonic() + 6 * TIMEOUT_SECONDS
    while waiting:
        ready = wait(list(waiting), deadline - time.monotonic())
        if not ready:
            raise RankFailed(f"ranks {sorted(waiting.values())} did not finish")
        for connection in ready:
            assert isinstance(connection, Connection)
            rank = waiting.pop(connection)
            try:
                succeeded, result = pickle.loads(connection.recv_bytes())
            except (EOFError, OSError):
                if rank not in dies:
                    text = log.read_text(errors="replace")[-4000:]
                    raise RankFailed(f"rank {rank} died; its log ends:\n{text}") from None
                continue
            if not succeeded:
                raise RankFailed(f"rank {rank}:\n{result}")
            if rank in dies:
                raise RankFailed(f"rank {rank} returned {result!r} instead of dying")
            results[rank] = result
    return results


def _end(children: list[Child]) -> None:
    for child in children:
        child.kill()
    for child in children:
        child.join()
        child.connection.close()
