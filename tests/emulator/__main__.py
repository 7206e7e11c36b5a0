"""Run a command on emulated GPUs. Every Python process that it starts sees them.

The exit code is the command's. If the emulator reports a race, an early free, a second CUDA context
or collectives that do not match, the reports are printed at the end and the exit code is 3.
"""

import argparse
import signal
import subprocess
import sys

from everstep.trainer.emulator.build import CannotEmulate, built_library
from everstep.trainer.emulator.environment import MAX_GPUS, EmulatorReported
from tests.emulator.environment import emulated_gpus

EXAMPLE = "example: %(prog)s --gpus 2 -- torchrun --nproc-per-node 2 train.py"


def main(package=__package__, description=__doc__, prepare=built_library):
    parser = argparse.ArgumentParser(
        f"python -m {package}",
        usage="%(prog)s --gpus N [--transformer-engine] -- COMMAND ...",
        description=description,
        epilog=EXAMPLE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--gpus", type=int, required=True, metavar="N", help=f"1 to {MAX_GPUS}")
    parser.add_argument(
        "--transformer-engine",
        action="store_true",
        help="make Transformer Engine importable, with its kernels in plain torch",
    )
    parser.add_argument("command", nargs="+", metavar="COMMAND", help="a program and its arguments")
    options = parser.parse_args()
    if not 1 <= options.gpus <= MAX_GPUS:
        parser.error(f"--gpus is {options.gpus}, and must be between 1 and {MAX_GPUS}")
    try:
        prepare()
        with emulated_gpus(options.gpus, transformer_engine=options.transformer_engine):
            return run(options.command)
    except CannotEmulate as error:
        parser.exit(2, f"{error}\n")
    except EmulatorReported as error:
        parser.exit(3, f"{error}\n")
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def run(command):
    """Wait for the command, also while it reacts to a signal. Returns what a shell would."""
    started, early = [], []

    def forward(number, _frame):
        if started:
            started[0].send_signal(number)
        else:
            early.append(number)

    signal.signal(signal.SIGTERM, forward)
    try:
        process = subprocess.Popen(command)
    except OSError as error:
        print(f"Cannot run {command[0]}: {error.strerror}.", file=sys.stderr)
        return 127
    started.append(process)
    for number in early:
        process.send_signal(number)
    # The terminal sends Ctrl-C to the command too.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    code = process.wait()
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main())
