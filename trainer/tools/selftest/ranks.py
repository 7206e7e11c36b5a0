"""Worker processes for checks, forked like everstep's but without its runtime.

The processes come from the same kind of fork server, which has imported torch. They lead
their own process groups, and die with the caller. One more process serves a rendezvous store.
Each rank sends the caller one result.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

from everstep.elastic.agent.spawn import Child, ForkServer
from everstep.elastic.linux.stacks import allow_stack_dumps, dump_stacks
from everstep.elastic.run_files.output import open_log
from everstep.trainer.tools.selftest.commands import RunError, log_tail
from everstep.trainer.tools.selftest.rendezvous import serve

LOOPBACK = "127.0.0.1"

RankMain = Callable[..., None]
"""A rank's entry point, called as ``main(connection, rank, size, store_address, *arguments)``."""


@contextmanager
def rank_server(logs: Path) -> Iterator[ForkServer]:
    """Yield a fork server, which imports once and then forks the ranks of any number of runs."""
    # As in a run of everstep: more threads than cores would slow every rank.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    logs.mkdir(parents=True, exist_ok=True)
    with closing(ForkServer(("torch",), logs / "fork_server.log")) as server:
        yield server


def run_forked(
    server: ForkServer,
    main: RankMain,
    size: int,
    logs: Path,
    *args: Any,
    limit_seconds: float,
) -> list[Any]:
    """Run `main` on `size` ranks that `server` forks, and return their results by rank.

    Raises RunError if a rank exits without a result, or still has none after `limit_seconds`.
    """
    logs.mkdir(parents=True, exist_ok=True)
    with _started(server, serve, logs / "store.log", LOOPBACK) as store:
        address = store.connection.recv_bytes().decode()
        files = [logs / f"rank{rank}.log" for rank in range(size)]
        children: list[Child] = []
        try:
            for rank, log in enumerate(files):
                children.append(server.start(_run_rank, log, main, rank, size, address, *args))
            return _results(children, files, limit_seconds)
        finally:
            for child in children:
                _end(child)


def give(connection: Connection, result: Any) -> None:
    """Send a rank's result to the caller, and wait until the caller ends the rank.

    The rank stays alive because other ranks may still need to read its last messages.
    """
    connection.send(result)
    with suppress(EOFError, OSError):
        connection.recv_bytes()


@contextmanager
def _started(server: ForkServer, main: RankMain, log: Path, *args: Any) -> Iterator[Child]:
    child = server.start(main, log, *args)
    try:
        yield child
    finally:
        _end(child)


def _run_rank(connection: Connection, main: RankMain, *args: Any) -> None:
    allow_stack_dumps()
    main(connection, *args)


def _end(child: Child) -> None:
    child.kill()
    child.join()
    child.connection.close()


def _results(children: list[Child], logs: list[Path], limit_seconds: float) -> list[Any]:
    deadline = time.monotonic() + limit_seconds
    results: dict[int, Any] = {}
    waiting = {child.connection: rank for rank, child in enumerate(children)}
    while waiting:
        ready = wait(list(waiting), max(0.0, deadline - time.monotonic()))
        if not ready:
            for rank in waiting.values():
                with os.fdopen(open_log(logs[rank]), "ab") as log:
                    dump_stacks(children[rank].pid, "a rank that is late", log.fileno())
            raise RunError(f"The ranks did not finish within {limit_seconds:g} s.")
        for connection in ready:
            assert isinstance(connection, Connection)
            rank = waiting[connection]
            try:
                results[rank] = connection.recv()
            except (EOFError, OSError):
                raise RunError(f"Rank {rank} failed:\n{log_tail(logs[rank])}") from None
            del waiting[connection]
    return [results[rank] for rank in range(len(children))]
