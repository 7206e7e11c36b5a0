"""Measures the seconds from a SIGKILL until the failed step is done, on Megatron's loop.

    python -m benchmarks.recovery --loop megatron [--runs 10] [--save-interval 20]

everstep, torchrun and nvidia-resiliency-ext's ft_launcher run the same script with the same flags
on two ranks, without a spare. The last rank is killed in the middle of a step, halfway between two
checkpoints. Each launcher is a real command, with all its imports. torchrun and ft_launcher poll
their ranks every 50 ms, and restart them from the checkpoint. The launchers take turns, so that a
change of the machine's speed affects all alike.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from importlib.metadata import distributions
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.lib.common import BenchmarkError, progress, scratch_folder
from benchmarks.lib.megatron_jobs import launchers
from benchmarks.lib.megatron_jobs.launchers import EVERSTEP, FT_LAUNCHER, NVRX, TORCHRUN, Launcher
from benchmarks.lib.megatron_jobs.records import Recovery

RANKS = 2
TARGET = 3.0
"""The factor by which everstep should recover faster than torchrun."""
LIMIT_SECONDS = 900.0
PARTS = {
    "restart": "new processes, imports",
    "set_up": "setup, loading",
    "redone": "redone steps",
    "failed_step": "failed step",
}


def compare(runs: int, save_interval: int, systems: Sequence[str], console: Console) -> None:
    """Measure the launchers whose names begin with one of `systems`, and print the results."""
    if not launchers.has_megatron_training():
        raise BenchmarkError(f"--loop megatron needs {launchers.NEEDED}.")
    named = {EVERSTEP.name: EVERSTEP, TORCHRUN.name: TORCHRUN}
    if nvrx := next(iter(distributions(name="nvidia-resiliency-ext", path=[str(NVRX)])), None):
        named[f"{FT_LAUNCHER.name} {nvrx.version}"] = FT_LAUNCHER
    else:
        progress(f"{FT_LAUNCHER.name} is skipped. It needs `make .venv-conda/packages/nvrx`.")
    found: dict[str, list[Recovery]] = {n: [] for n in named if n.startswith(tuple(systems))}
    if not found:
        raise BenchmarkError(
            f"--systems: No name starts with {' or '.join(systems)}. The names are "
            f"{', '.join(named)}."
        )
    with scratch_folder() as scratch:
        for number in range(runs):
            for name, recoveries in found.items():
                folder = scratch / f"{named[name].name}-{number}"
                recoveries.append(_measure(named[name], folder, save_interval))
                progress(f"{name}: {recoveries[-1].seconds:.1f} s")
    console.print(_table(found, save_interval))
    ours = found.pop(EVERSTEP.name, None)
    for name, theirs in found.items() if ours else ():
        assert ours is not None
        seconds = _median(ours, "seconds")
        ratio = _median(theirs, "seconds") / seconds
        without = median(result.seconds - result.redone for result in theirs) / seconds
        target = f"; target {TARGET:g}" * (name == TORCHRUN.name)
        console.print(
            f"{ratio:.1f} x as fast as {name}{target} ({without:.1f} x without its redone steps)"
        )


def _measure(launcher: Launcher, folder: Path, save_interval: int) -> Recovery:
    killed = launchers.kill_between_checkpoints(folder, save_interval)
    flags = launchers.TINY, killed, f"--train-iters {2 * save_interval}"
    return launchers.run(launcher, folder, RANKS, *flags, limit_seconds=LIMIT_SECONDS).recovery


def _median(recoveries: Sequence[Recovery], field: str) -> float:
    return float(median(getattr(recovery, field) for recovery in recoveries))


def _table(found: Mapping[str, Sequence[Recovery]], save_interval: int) -> Table:
    gpus = "GPUs" if launchers.has_real_gpus() else "emulated GPUs"
    title = (
        f"Seconds from SIGKILL until the failed step is done, medians; {RANKS} {gpus}, "
        f"a checkpoint every {save_interval} steps, load {os.getloadavg()[1]:.1f}"
    )
    table = Table("", "total (min .. max)", *PARTS.values(), "steps lost", title=title)
    for name, recoveries in found.items():
        seconds = [recovery.seconds for recovery in recoveries]
        table.add_row(
            name,
            f"{median(seconds):.2f} ({min(seconds):.2f} .. {max(seconds):.2f})",
            *(f"{_median(recoveries, part):.2f}" for part in PARTS),
            f"{_median(recoveries, 'lost_steps'):g}",
        )
    return table
