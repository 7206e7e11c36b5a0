"""Times a resume from storage to the end of its first iteration, since work can just move there.

One node has a GPU for each replica, and the job has the distributed optimizer. No file of the
checkpoint is in the page cache, but the programs are. everstep resumes in the run directory that it
has left, which is on a fast disk. That favors it, as only it has one. `benchmarks.lib.slow_storage`
says what the storage assumes.

With start costs, every rank waits for the same published times
(trainer/tools/emulator/start_costs.py). everstep's burn-in also pays for the bare CUDA contexts of
eight GPUs, even on a node of two. That price is uncertain, and the ratio at its upper bound is
printed too. The ranks spend most of their start asleep, so reading ahead has the cores and the time
to finish, which favors everstep.

On one node, every file is read once. On several, each would also read the weights in the others'
files, so this does not test whether everstep finds those.
"""

from __future__ import annotations

import math
import shutil
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median

from benchmarks.launch.jobs import Job, Start
from benchmarks.launch.launchers import EVERSTEP, TORCHRUN, Launcher, in_turns
from benchmarks.launch.tables import describe, print_table
from benchmarks.lib.slow_storage import slow_storage
from everstep.trainer.tools.emulator.start_costs import (
    BARE_CONTEXT_SECONDS,
    CONTEXT_SECONDS,
    LEDGER,
    VARIABLE,
)
from everstep.trainer.tools.selftest.commands import progress

FLAGS = "--hidden-size 384 --num-layers 3 --use-distributed-optimizer"
"""The tensors are large enough to dwarf the checkpoint's metadata, as in a real job."""
LOAD_SHARE = 1 / 3
"""The load's part of torchrun's start, as in the published 94 of 287 s."""


def rate_for(size: float, other_seconds: float) -> float:
    """Return the bytes per second at which a load of this `size` takes LOAD_SHARE of a start."""
    return size * (1 - LOAD_SHARE) / (LOAD_SHARE * other_seconds)


class Resumes:
    """A job that each version of everstep has saved. Every resume finds those same files."""

    def __init__(self, launchers: Sequence[Launcher], inputs: Path, replicas: int) -> None:
        self._launchers = launchers
        self._job = Job(inputs, inputs.with_name(f"resume-{replicas}"), 1, replicas, FLAGS)
        self._saved = inputs.with_name(f"saved-{replicas}")
        self._free: dict[Launcher, list[Start]] = defaultdict(list)
        self._charged_seconds = 0.0
        """What a rank under torchrun would wait for at the published prices."""
        for launcher in launchers:
            if launcher != TORCHRUN:
                progress(f"{replicas} replicas, {launcher.name}: training to a checkpoint")
                self._job.start(launcher, resumes=False, saves=True)
        self._job.folder.rename(self._saved)

    def compare_without_costs(self, runs: int) -> None:
        """Print the times with no start costs, and no limit on the rate."""
        for launcher in in_turns(self._launchers, runs):
            self._resume_without_costs(launcher)
        print_table(f"Seconds of a resume of {self._job.ranks} replicas without costs", self._free)

    def compare_with_costs(self, scale: float) -> None:
        """Print the times with start costs, on storage whose rate follows from torchrun's start."""
        if TORCHRUN not in self._free:
            self._resume_without_costs(TORCHRUN)
        free = self._free[TORCHRUN]
        others = median(start.seconds.wall for start in free) + scale * self._charged_seconds
        rate = rate_for(median(start.bytes_read or 0 for start in free), others)
        progress(f"torchrun should take {others:.0f} s besides its load, at {rate / 1e6:.2f} MB/s")
        # Another version's emulator may have other prices.
        found = {it: self._resume(it, rate, {VARIABLE: str(scale)}) for it in (EVERSTEP, TORCHRUN)}

        title = f"Seconds of a resume of {self._job.ranks} replicas with {scale:g} x the published"
        print_table(f"{title} costs and slow storage", {it: [found[it]] for it in found})
        ours, theirs = found[EVERSTEP].seconds.wall, found[TORCHRUN].seconds.wall
        load = (found[TORCHRUN].bytes_read or 0) / rate
        at_bound = ours + scale * (CONTEXT_SECONDS - BARE_CONTEXT_SECONDS)
        print(
            f"At {rate / 1e6:.2f} MB/s, torchrun's reads took {load:.0f} s, or {load / theirs:.0%} "
            f"of its start.\neverstep's burn-in was charged {scale * BARE_CONTEXT_SECONDS:.1f} s. "
            f"Adding the rest of its upper bound, {scale * CONTEXT_SECONDS:.0f} s, would make the "
            f"wall clock's ratio {at_bound / theirs:.2f}.",
            flush=True,
        )

    def _resume_without_costs(self, launcher: Launcher) -> None:
        ledger = self._job.folder / "charges.txt"
        variables = {LEDGER: str(ledger)} if launcher == TORCHRUN else {}
        self._free[launcher].append(self._resume(launcher, math.inf, variables))
        if launcher == TORCHRUN:
            charges = (float(line.split()[-1]) for line in ledger.read_text().splitlines())
            self._charged_seconds = sum(charges) / self._job.ranks

    def _resume(self, launcher: Launcher, rate: float, variables: Mapping[str, str]) -> Start:
        job = self._job
        shutil.rmtree(job.folder, ignore_errors=True)
        shutil.copytree(self._saved, job.folder, symlinks=True)
        with slow_storage(job.checkpoints(launcher), rate) as storage:
            start = job.start(
                launcher, resumes=True, saves=False, ends_iteration=True, variables=variables
            )
            start = replace(start, bytes_read=storage.bytes_read())
        progress(f"{job.ranks} replicas, resume, {launcher.name}: {describe(start)}")
        return start
