"""Measures the seconds from a launcher's command until its job trains.

    python -m benchmarks.launch --megatron-lm CHECKOUT [--only PART] [--against VERSION]

The checkout's pretrain_gpt.py trains a small model with Transformer Engine, on emulated GPUs.
everstep, with its defaults, and torchrun take turns. There are three parts:

    warm  A first start and a resume of each of --sizes, until the first step begins (warm.py).
    cold  A resume of one node's --replicas with a cold page cache, until the first iteration ends
          (resumes.py). Nothing else is slow, so reading ahead has little to gain.
    slow  The same with the published start costs, on storage whose rate makes the load a third of
          torchrun's start. It runs once, since most of its four minutes per launcher are fixed.

The last two take root and `make system-tools`.

Each time is given with a core for every process (timeline.py), by the wall clock, and as the CPU
time of a node. everstep's start is also divided into its serial phases. Assuming a core for every
process favors everstep where imports that two cores slow down cover a wait, such as etcd's election
or a start cost. On two cores, the wall clock favors the launcher that needs less CPU time, which is
torchrun with few GPUs and everstep with many. On three nodes, single times differ from their median
by up to 15%.

In `slow`, two replicas take 166 s against torchrun's 211, and read 90 MB against 76. Eight take 202
s against 218, and read 127 MB, because the virtual machine evicts cached pages that have been idle
for a minute or two. With a third of the start costs, they read 76 MB, and the ratio is 0.65. The
test of the GPUs is charged its estimate. At its upper bound, the two ratios would be 1.10 and 1.21.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.launch import warm
from benchmarks.launch.jobs import SCRIPT, prepare
from benchmarks.launch.launchers import EVERSTEP, TORCHRUN, other_version
from benchmarks.launch.resumes import Resumes
from benchmarks.lib.common import ROOT, run_main
from benchmarks.lib.slow_storage import check_machine
from everstep.trainer.tools.emulator.build import CannotEmulate
from everstep.trainer.tools.emulator.environment import MAX_GPUS
from everstep.trainer.tools.selftest.commands import RunError, scratch_folder
from tests.emulator.environment import emulated_gpus

PARTS = WARM, COLD, SLOW = "warm", "cold", "slow"
SIZES = (1, 1), (1, 8), (3, 1)
ETCD = ROOT / ".venv/bin"
"""Where `make setup` installs etcd, which .venv-conda lacks."""


def main() -> None:
    """Measure each part and size, and print its tables as soon as they are complete."""
    options = _options()
    checkout = options.megatron_lm.resolve()
    has_resumes = COLD in options.only or SLOW in options.only
    if has_resumes:
        check_machine()
    with scratch_folder() as scratch:
        others = [other_version(options.against, scratch)] if options.against else []
        launchers = [EVERSTEP, *others, TORCHRUN]
        for launcher in EVERSTEP, *others:
            launcher.compile()
        _set_environment(checkout, scratch)
        inputs = scratch / "inputs"
        with _gpus(1):
            prepare(inputs, checkout)
        for nodes, gpus in dict.fromkeys(options.sizes) if WARM in options.only else ():
            with _gpus(gpus):
                warm.compare(launchers, inputs, nodes, gpus, options.runs)
        for replicas in dict.fromkeys(options.replicas) if has_resumes else ():
            with _gpus(replicas):
                resumes = Resumes(launchers, inputs, replicas)
                if COLD in options.only:
                    resumes.compare_without_costs(options.runs)
                if SLOW in options.only:
                    resumes.compare_with_costs(options.start_costs)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--megatron-lm", type=Path, required=True, metavar="CHECKOUT")
    add("--only", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help=", ".join(PARTS))
    add("--against", metavar="VERSION", help="a commit or checkout to add to `warm` and `cold`")
    add("--sizes", type=_size, nargs="+", default=SIZES, help="the NODESxGPUS of the job in `warm`")
    add("--replicas", type=int, nargs="+", default=[2, 8], help="its sizes in `cold` and `slow`")
    add("--runs", type=int, default=3, help="the repetitions of each start in `warm` and `cold`")
    add("--start-costs", type=float, default=1.0, metavar="FACTOR", help="scales those of `slow`")
    options = parser.parse_args()
    if not (options.megatron_lm / SCRIPT).is_file():
        parser.error(f"{options.megatron_lm} has no {SCRIPT}. Name a checkout of Megatron-LM.")
    nodes, gpus = zip(*options.sizes, strict=True)
    if min(options.runs, *nodes, *gpus, *options.replicas) < 1:
        parser.error("--runs, --sizes and --replicas must be at least 1.")
    if max(*gpus, *options.replicas) > MAX_GPUS:
        parser.error(f"--replicas, and the GPUs of --sizes, must be at most {MAX_GPUS}.")
    if not 0 <= options.start_costs <= 1:
        parser.error("--start-costs must be between 0 and 1.")
    return options


def _size(text: str) -> tuple[int, int]:
    nodes, gpus = map(int, text.split("x"))
    return nodes, gpus


def _set_environment(checkout: Path, scratch: Path) -> None:
    inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    path = [checkout, *(Path(each).resolve() for each in inherited)]
    os.environ.update(
        PYTHONPATH=os.pathsep.join(map(str, path)),
        PYTHONDONTWRITEBYTECODE="",
        CUDA_DEVICE_MAX_CONNECTIONS="1",
        # Megatron's Makefile asks this Python for the name of its dataset helpers.
        PATH=os.pathsep.join(map(str, [Path(sys.executable).parent, os.environ["PATH"], ETCD])),
        # A process that is killed cannot remove its own temporary files.
        TMPDIR=str(scratch),
    )


@contextmanager
def _gpus(count: int) -> Iterator[None]:
    try:
        gpus = emulated_gpus(count, transformer_engine=True)
    except CannotEmulate as error:
        raise RunError(str(error)) from None
    with gpus:
        yield


if __name__ == "__main__":
    run_main(main)
