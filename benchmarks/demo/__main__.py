"""`make demo`: train a Megatron script under torchrun, and then under everstep through failures.

The exit code is 1 if a job fails, the losses differ, or one of the recoveries does not happen.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from pathlib import Path

from benchmarks.demo import jobs
from benchmarks.demo.comparison import compare
from benchmarks.demo.machine import Gpus, Machine, choose
from benchmarks.demo.table import table
from benchmarks.lib.common import ROOT, BenchmarkError
from everstep.trainer.views.console import console

DIRECTORY = Path("runs/megatron-demo")


def main() -> int:
    """Run the demo that this machine can run, and return the exit code."""
    parser = argparse.ArgumentParser("python -m benchmarks.demo", description=__doc__)
    parser.add_argument(
        "--needs-cpu-torch",
        action="store_true",
        help="Only exit with 0 if a CPU build of torch is all that the demo lacks, or else with 1.",
    )
    options, machine = parser.parse_args(), Machine.here()
    if options.needs_cpu_torch:
        return 0 if machine.needs_cpu_torch else 1

    gpus, explanation = choose(machine)
    jobs.say(explanation)
    if gpus is Gpus.NONE:
        os.execv(sys.executable, [sys.executable, "-m", "everstep", "demo"])

    comparison = compare(*jobs.run_both(DIRECTORY, is_emulated=gpus is Gpus.EMULATED))
    console().print("", table(comparison.stretches), "")
    for problem in comparison.problems:
        print(f"The demo failed: {problem}", file=sys.stderr)
    if not comparison.problems:
        print("everstep matched torchrun in every iteration, without loading a checkpoint.")
        print("A lower TP degree adds the same numbers in another order, which rounds differently.")
    print(f"Megatron's logs are in {DIRECTORY}.")
    return 1 if comparison.problems else 0


if __name__ == "__main__":
    os.chdir(ROOT)
    try:
        sys.exit(main())
    except BenchmarkError as error:
        sys.exit(f"The demo failed: {error}")
    except KeyboardInterrupt:
        print("\nThe demo was interrupted, and has stopped its processes.", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)
