"""Checks the all-reduce with which pairs of nodes test their network."""

from __future__ import annotations

import os
from collections.abc import Iterator
from multiprocessing import Pipe
from multiprocessing.connection import Connection

from everstep.trainer.burn_in.pair_rank import last_report, run_rank
from everstep.trainer.burn_in.pair_spec import PairRank
from everstep.trainer.tools.selftest.gpu_check.session import Row, Session, promise
from everstep.trainer.tools.selftest.ranks import give


def pair_test(session: Session) -> Iterator[Row]:
    """Run the pair test between two GPUs, which NCCL takes for two hosts."""
    cards = len(session.machine.cards)
    timings = session.ranks("pair-test", _all_reduce, 2, cards, session.limit_seconds)
    error = max(it.error for it in timings)
    yield promise("the all-reduce passes over sockets", not error, error)
    yield session.timed("its time, ms", 1000 * max(it.seconds for it in timings))


def _all_reduce(
    parent: Connection, rank: int, size: int, address: str, cards: int, seconds: float
) -> None:
    name = f"host{rank}"
    # The adapters of two GPUs may be on rails that no switch joins.
    os.environ.update(NCCL_HOSTID=name, NCCL_MNNVL_ENABLE="0", NCCL_NET="Socket")
    own = PairRank(
        name=name,
        gpu=rank % cards,
        rank=rank,
        size=size,
        rendezvous=address,
        prefix="1",
        seconds=seconds,
    )
    reports, reporter = Pipe()
    run_rank(reporter, own)
    give(parent, last_report(reports))
