"""The processes beside the nodes: the leader, rank 0's TCPStore, and one that renews all leases."""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.controller.controller import Controller
from everstep.elastic.leader.candidate import Candidate
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.run_files.journal import Recorder
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import EtcdAccess
from everstep.elastic.store.etcd_api import LEASE_KEEP_ALIVE
from everstep.elastic.store.job_clock import join_clock
from everstep.health.events import DeviceId
from everstep.trainer.rank.worlds import LOOPBACK, serve_store

JOB, TOKEN = "scale", "of the benchmark"
HEALTH = HealthConfig()


class Server(NamedTuple):
    """A child process, and the pipe to it."""

    pipe: Connection
    process: psutil.Process

    def cpu_seconds(self) -> float:
        """Return the CPU time that it has used so far."""
        return float(sum(self.process.cpu_times()[:2]))


@contextmanager
def forked(main: Callable[..., None], *args: Any) -> Iterator[Server]:
    """Run `main(pipe, *args)` during the block. gRPC must not have been used yet."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(target=main, args=(theirs, *args))
    process.start()
    theirs.close()
    try:
        yield Server(ours, psutil.Process(process.pid))
    finally:
        process.kill()
        process.join()


def lead(pipe: Connection, shape: JobShape, devices: tuple[DeviceId, ...], run_dir: Path) -> None:
    """Lead the job in the etcd whose address arrives through `pipe`."""

    async def run(access: EtcdAccess) -> None:
        store = await EtcdStore.connect(access)
        await Candidate(
            store,
            JOB,
            "leader",
            HEALTH.leader_lease_seconds,
            lambda recorded, now: Controller(shape, devices, HEALTH, now, recorded),
            lambda controller: Recorder(run_dir, JOB, controller.plans, lambda _: None),
            await join_clock(store, JOB),
        ).run()

    asyncio.run(run(pipe.recv()))


def serve_votes(pipe: Connection) -> None:
    """Serve rank 0's TCPStore, and send its port."""
    store = serve_store(LOOPBACK)
    pipe.send(store.port)
    pipe.poll(None)


def renew_leases(pipe: Connection) -> None:
    """Renew leases as often as agents do. Each ID from `pipe` starts or ends its renewals."""
    access: EtcdAccess = pipe.recv()

    def requests() -> Iterator[dict[str, int]]:
        leases: set[int] = set()
        while True:
            due = time.monotonic() + HEALTH.lease_seconds / 3
            yield from ({"ID": lease} for lease in leases)
            while pipe.poll(max(0.0, due - time.monotonic())):
                leases ^= {pipe.recv()}

    for _ in LEASE_KEEP_ALIVE.on(access.blocking_channel())(requests()):
        pass
