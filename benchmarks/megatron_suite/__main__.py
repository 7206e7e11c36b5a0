"""Run Megatron-LM's functional tests under `everstep megatron`, without GPUs.

    python -m benchmarks.megatron_suite CHECKOUT [--part PART] [--only PATTERN] [--folder DIR]

The part ``dry-run`` checks that `everstep megatron --dry-run` accepts every command line that
Megatron's own parser and validation accept on this machine. The command lines are the training
cases of the checkout's suite, or the ``*.args`` files of --lines, with mock data.

The part ``training`` shrinks the cases and runs each twice on emulated GPUs: as stock Megatron, and
under everstep with a rank killed in a backward pass. It says whether each recovered in place, or
why not, and fails if fewer than 90% of the cases that run as stock Megatron end bitwise identical.
It needs the environment of `make conda-setup`. Pass the same --folder to resume it.

The part ``guests`` covers the GPT and MoE cases with TP or EP above 1. It asks the planner whether
a replica that loses one GPU can continue at a reduced size, as a "guest". It lists the reasons why
some cases cannot, and fails if fewer than 80% can.

The part ``guest-training`` trains a varied selection of the shrunk cases, and permanently removes a
GPU. Each case must then agree with stock Megatron within the rounding error of its precision.

The exit code is 1 if a part fails.

About a fifth of the cases cannot run here at all, mostly because they need a missing package, data
or GPU feature.

In a sample of 52 of Megatron-LM 0.20's 259 cases, with up to four ranks, stock Megatron trained 49.
All of those ended on its bits under everstep, and recovered in place unless their only rank was
killed.
"""

from __future__ import annotations

import argparse
import multiprocessing
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from benchmarks.megatron_suite.cases import Case, line_cases, suite_cases
from benchmarks.megatron_suite.dry_runs import outcome_of, preload
from benchmarks.megatron_suite.guest_training import check_guest_training
from benchmarks.megatron_suite.reducing import check_reductions
from benchmarks.megatron_suite.training import check_training

PARTS = ("dry-run", "guests", "training", "guest-training")
WRONGLY_REFUSED = "REFUSED, though Megatron accepts it"


def check_dry_runs(cases: list[Case], checkout: Path) -> bool:
    """Print a line for each case, and the totals. Return whether no case is wrongly rejected."""
    preload(checkout)
    totals = Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        for case in cases:
            outcome = outcome_of(case.with_mock_data(Path(folder)), checkout)
            if outcome.is_accepted:
                kind = "accepted"
                details = "".join(re.findall(r"not checked to its end: .*", outcome.said))
            elif outcome.stock:
                kind, details = "refused by Megatron too", outcome.stock
            else:
                kind, details = WRONGLY_REFUSED, outcome.said.strip().splitlines()[-1]
            totals[kind] += 1
            print(f"{case.name}: {kind}{': ' * bool(details)}{details[:300]}", flush=True)
    print(f"\n{len(cases)} command lines")
    for kind, count in totals.most_common():
        print(f"{count:5} {kind}")
    return WRONGLY_REFUSED not in totals


def _in_subprocess(check: Callable[..., bool], *args: object) -> bool:
    """Run `check` in a subprocess. Dry runs import Megatron and hide the GPUs, which training
    needs.
    """
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(check, *args).result()


def main() -> int:
    """Run the selected parts, and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkout", type=Path, help="A checkout of Megatron-LM.")
    parser.add_argument(
        "--lines",
        type=Path,
        metavar="DIR",
        help="Read the cases from the *.args files in DIR instead of the checkout.",
    )
    parser.add_argument(
        "--only",
        default="",
        metavar="PATTERN",
        help="Run only the cases whose names match this regular expression.",
    )
    parser.add_argument("--part", choices=PARTS, help="Run only this part.")
    parser.add_argument("--folder", type=Path, metavar="DIR", help="Keep the training runs in DIR.")
    parser.add_argument(
        "--most-ranks",
        type=int,
        default=8,
        help="Skip training the cases that need more ranks (default: 8).",
    )
    options = parser.parse_args()
    checkout = options.checkout.resolve()
    found = line_cases(options.lines) if options.lines else suite_cases(checkout)
    cases = [case for case in found if re.search(options.only, case.name)]
    if not cases:
        parser.error(f"{options.lines or checkout} has no matching case.")
    parts, has_passed = [options.part] if options.part else PARTS, True
    if "dry-run" in parts:
        has_passed &= _in_subprocess(check_dry_runs, cases, checkout)
    if "guests" in parts:
        has_passed &= _in_subprocess(check_reductions, cases, checkout)
    if {"training", "guest-training"} & {*parts}:
        folder = (options.folder or Path(tempfile.mkdtemp(prefix="megatron-suite-"))).resolve()
        print(f"\nThe training runs are in {folder}. Resume them with --folder {folder}")
        if "training" in parts:
            has_passed &= check_training(cases, checkout, folder, options.most_ranks)
        if "guest-training" in parts:
            has_passed &= check_guest_training(cases, checkout, folder)
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
