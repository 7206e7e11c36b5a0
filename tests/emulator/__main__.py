"""Run a command on emulated GPUs, as `everstep emulate` does, with what the tests add to them.

The exit code is the command's. If the emulator reports a race, an early free, a second CUDA context
or collectives that do not match, the reports are printed at the end and the exit code is 3.
"""

import argparse
import sys

from everstep.trainer.tools.emulator.build import CannotEmulate, built_library
from everstep.trainer.tools.emulator.command import run
from everstep.trainer.tools.emulator.environment import MAX_GPUS
from tests.emulator.environment import variables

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

    def prepared():
        prepare()
        return variables(options.gpus, transformer_engine=options.transformer_engine)

    try:
        ended = run(options.command, prepared)
    except CannotEmulate as error:
        parser.exit(2, f"{error}\n")
    return 3 if ended.has_reports else ended.code


if __name__ == "__main__":
    sys.exit(main())
