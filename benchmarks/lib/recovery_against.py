"""Compares recovery in this checkout with an earlier commit, without and with shard_optimizer.

`benchmarks.recovery --against COMMIT` runs this module. The two versions run the same job in turns,
in alternating order. A run loses a worker to SIGKILL once in each phase of a step. There is no
spare, so with shard_optimizer each loss changes the number of optimizer shards.
"""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from pathlib import Path
from statistics import median

from rich.table import Table

from benchmarks.lib.common import ROOT
from benchmarks.lib.everstep_recovery import PARTS, PHASES, REPLICAS, PhasedRecovery, measure
from benchmarks.lib.faults import Fault
from benchmarks.lib.samples import verdict
from everstep.trainer.selftest.commands import RunError, progress, scratch_folder

OURS = "this checkout"


@dataclass(frozen=True, slots=True)
class Job:
    """The job of `benchmarks.recovery` on two nodes, with other parallel sizes."""

    replicas: int
    tensor: int
    shards_optimizer: bool

    @property
    def settings(self) -> tuple[str, ...]:
        """Overrides of the settings that `benchmarks.recovery` uses."""
        return (
            f"cluster.devices_per_node={self.replicas * self.tensor // REPLICAS}",
            f"parallel.replicas={self.replicas}",
            f"train.global_batch_size={max(8, 2 * self.replicas)}",
            f"train.shard_optimizer={str(self.shards_optimizer).lower()}",
        )

    @property
    def most_ratio(self) -> float:
        """The target for this checkout's median recovery time, relative to the other commit's."""
        return 1.5 if self.shards_optimizer else 1.0


JOBS = {
    "tp2-dp2": Job(2, 2, False),
    "tp4-dp2": Job(2, 4, False),
    # The optimizer has two shards. After a loss, every replica holds the whole state.
    "tp2-dp4-sharded": Job(4, 2, True),
    # After a loss, three shards become two, and one replica is a guest.
    "tp1-dp6-sharded": Job(6, 1, True),
}


def compare(commit: str, names: Sequence[str], runs: int, limit_seconds: float) -> Table:
    """Inject at least `runs` faults into each version of each job, and tabulate the medians."""
    rounds = ceil(runs / len(PHASES))
    title = f"Seconds from SIGKILL to the next committed step, medians of {rounds * len(PHASES)}"
    table = Table("job", "version", *PARTS, "total", "ratio", "target", title=title)
    with scratch_folder() as scratch:
        checkouts = {commit: export(commit, scratch / "checkout"), OURS: ROOT}
        for name in names:
            job = JOBS[name]
            found: dict[str, list[PhasedRecovery]] = {version: [] for version in checkouts}
            for number in range(rounds):
                for version in reversed(checkouts) if number % 2 else checkouts:
                    progress(f"{name}, {version}: run {number + 1} of {rounds}")
                    found[version] += measure(
                        Fault.SIGKILL,
                        REPLICAS * job.tensor,
                        len(PHASES),
                        scratch / f"{name}-{number}-{version == OURS}",
                        limit_seconds,
                        job.settings,
                        checkouts[version],
                    )
            theirs, ours = map(_medians, found.values())
            ratio = ours[-1] / theirs[-1]
            judged = f"{ratio:.2f}", f"{job.most_ratio:g}: {verdict(ratio, job.most_ratio)}"
            table.add_row(name, commit, *(f"{result:.3f}" for result in theirs))
            table.add_row("", OURS, *(f"{result:.3f}" for result in ours), *judged)
    return table


def export(commit: str, folder: Path) -> Path:
    """Write the files of a commit into a new `folder`, and return that."""
    folder.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise RunError(f"git cannot export {commit}: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


def _medians(found: Sequence[PhasedRecovery]) -> list[float]:
    """Return the median seconds of each phase, followed by that of the whole recovery."""
    rows = ((*result.parts, result.recovery.seconds) for result in found)
    return [median(column) for column in zip(*rows, strict=True)]
