"""Time star and ring all-reduce over gloo, to choose `ntp.uneven.comm.gloo.STAR_LIMIT_BYTES`.

    python -m benchmarks.all_reduce [--quick]

The same all-reduce runs through one StableGroup, first with a limit that always selects the star,
and then with one that never does. gloo's ring passes 1/n of the tensor in each of 2(n-1) sequential
rounds. The star has two rounds, but its first rank receives and sends n-1 whole tensors. So the
star is faster for small tensors, because processes wake up less often, and the ring is faster for
large ones. The two algorithms alternate, and medians are reported. The ranks share this machine's
cores, as the workers of a CPU job do.

The limit applies to the bytes that the first rank receives.
"""

from __future__ import annotations

import argparse
import time
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import run_main
from everstep.trainer.selftest.commands import progress, scratch_folder
from everstep.trainer.selftest.ranks import LOOPBACK, STORE_TIMEOUT_SECONDS, give, run_ranks

RANKS = (2, 4, 8)
KIB = 1024
SIZES = tuple(KIB << shift for shift in range(0, 13, 2))
ROUNDS = 5
ALWAYS, NEVER = 1 << 62, 0

Timings = dict[int, tuple[float, float]]
"""For each tensor size in bytes, the seconds of one all-reduce with the star and with the ring."""


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Compare star and ring all-reduce over gloo.")
    parser.add_argument("--quick", action="store_true", help="Run a fifth of the repetitions.")
    options = parser.parse_args()
    budget = 0.1 if options.quick else 0.5
    timings: dict[int, Timings] = {}
    with scratch_folder() as scratch:
        for size in RANKS:
            progress(f"{size} ranks")
            timings[size] = _measure(size, scratch / str(size), budget)
    _print(timings)


def compare(connection: Connection, rank: int, size: int, address: str, budget: float) -> None:
    """Time both algorithms on one rank. Only the first rank's timings are reported."""
    import torch
    import torch.distributed as dist

    from everstep.elastic.rendezvous.client import RendezvousStore
    from everstep.ntp.layout.groups import GroupAxis, GroupSpec
    from everstep.ntp.uneven.comm import gloo
    from everstep.ntp.uneven.comm.communicator import GroupSettings
    from everstep.ntp.uneven.comm.process_groups import ProcessGroups

    torch.set_num_threads(1)
    groups = ProcessGroups(GroupSettings("gloo", LOOPBACK, 60.0, 60.0))
    store = RendezvousStore(address, STORE_TIMEOUT_SECONDS)
    world = GroupSpec(GroupAxis.WORLD, (), tuple(range(size)))
    groups.adopt([world], [str(r) for r in range(size)], rank, 1, store, frozenset())

    def seconds(tensor: torch.Tensor, limit: int, repetitions: int) -> float:
        gloo.STAR_LIMIT_BYTES = limit
        began = time.perf_counter()
        for _ in range(repetitions):
            dist.all_reduce(tensor, group=groups.world)
        return (time.perf_counter() - began) / repetitions

    timings: Timings = {}
    for nbytes in SIZES:
        tensor = torch.zeros(nbytes // 4)
        # This is also a warm-up. All ranks must repeat equally often, so all use the slowest time.
        one = torch.tensor([max(seconds(tensor, ALWAYS, 3), seconds(tensor, NEVER, 3))])
        dist.all_reduce(one, op=dist.ReduceOp.MAX, group=groups.world)
        repetitions = max(3, int(budget / ROUNDS / one.item()))
        star, ring = [], []
        for _ in range(ROUNDS):
            star.append(seconds(tensor, ALWAYS, repetitions))
            ring.append(seconds(tensor, NEVER, repetitions))
        timings[nbytes] = (median(star), median(ring))
    give(connection, timings)


def _measure(size: int, logs: Path, budget: float) -> Timings:
    timings: Timings = run_ranks(compare, size, logs, budget)[0]
    return timings


def _print(timings: dict[int, Timings]) -> None:
    from everstep.ntp.uneven.comm.gloo import STAR_LIMIT_BYTES

    table = Table(title="All-reduce over gloo: ring / star (ms of each)")
    table.add_column("tensor", justify="right")
    for size in timings:
        table.add_column(f"{size} ranks", justify="right")
    good_choices = cells = 0
    for nbytes in SIZES:
        row = [f"{nbytes // KIB} KiB"]
        for size, of_size in timings.items():
            star, ring = of_size[nbytes]
            takes_star = nbytes * (size - 1) <= STAR_LIMIT_BYTES
            cells += 1
            # A difference below 10% counts as a tie.
            good_choices += takes_star == (ring > star) or 0.9 < ring / star < 1.1
            mark = "*" if takes_star else " "
            row.append(f"{ring / star:.1f}{mark} ({ring * 1e3:.1f} / {star * 1e3:.1f})")
        table.add_row(*row)
    console = Console()
    console.print(table)
    console.print(
        f"* The star is used: tensor x (ranks - 1) <= {STAR_LIMIT_BYTES // KIB} KiB."
        f" {good_choices} of {cells} choices are the faster algorithm, or within 10% of it."
    )


if __name__ == "__main__":
    run_main(main)
