"""Runs Megatron-LM's functional suite under `everstep megatron`, without GPUs.

    python -m benchmarks.megatron_suite CHECKOUT [--part PART] [--only PATTERN] [--folder DIR]

The part ``dry-run`` checks that `everstep megatron --dry-run` accepts every launch line that
Megatron's own parser and validation accept on this machine. The lines are the training cases of the
checkout's suite, or the files ``*.args`` of --lines, with mock data.

The part ``training`` shrinks the cases and runs each on emulated GPUs: as stock Megatron, and under
everstep with a rank killed in a backward pass. It fails if less than 90 % of those that run as
stock end on the same bits. It needs the environment of `make conda-test`. The same --folder
resumes it.

The part ``guests`` asks the planner, for each GPT and MoE case with TP or EP above 1, whether a
guest can follow the loss of one GPU. It lists the reasons of the others, and fails below 80 %.

The part ``guest-training`` trains the shrunk cases that differ most, and takes a GPU away for good.
With its guest, each must agree with stock Megatron within the rounding of its precision.

The exit code is 1 if a part fails.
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


def check_dry_runs(cases: list[Case], checkout: Path, loop: str) -> bool:
    """Print a line for each case, and the totals; returns whether none is wrongly refused."""
    preload(checkout)
    totals = Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        for case in cases:
            outcome = outcome_of(case.with_mock_data(Path(folder)), checkout, loop)
            if outcome.loop is not None:
                kind = f"accepted for {outcome.loop}'s loop"
                details = "".join(re.findall(r"not checked to its end: .*", outcome.said))
            elif outcome.stock:
                kind, details = "refused by Megatron too", outcome.stock
            else:
                kind, details = WRONGLY_REFUSED, outcome.said.strip().splitlines()[-1]
            totals[kind] += 1
            print(f"{case.name}: {kind}{': ' * bool(details)}{details[:300]}", flush=True)
    print(f"\n{len(cases)} lines")
    for kind, count in totals.most_common():
        print(f"{count:5} {kind}")
    return WRONGLY_REFUSED not in totals


def _apart(check: Callable[..., bool], *arguments: object) -> bool:
    """Dry runs import Megatron and hide the GPUs, which the trainings must not inherit."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(check, *arguments).result()


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkout", type=Path, help="a checkout of Megatron-LM")
    parser.add_argument("--lines", type=Path, metavar="DIR", help="read these instead of its suite")
    parser.add_argument("--only", default="", metavar="PATTERN", help="the names that match")
    parser.add_argument("--loop", default="auto", choices=("auto", "megatron", "everstep"))
    parser.add_argument("--part", choices=PARTS, help="run only this one")
    parser.add_argument("--folder", type=Path, metavar="DIR", help="keep the trainings here")
    parser.add_argument("--most-ranks", type=int, default=8, help="train no larger case")
    options = parser.parse_args()
    checkout = options.checkout.resolve()
    found = line_cases(options.lines) if options.lines else suite_cases(checkout)
    cases = [case for case in found if re.search(options.only, case.name)]
    if not cases:
        parser.error(f"{options.lines or checkout} has no launch line that matches")
    parts, has_passed = [options.part] if options.part else PARTS, True
    if "dry-run" in parts:
        has_passed &= _apart(check_dry_runs, cases, checkout, options.loop)
    if "guests" in parts:
        has_passed &= _apart(check_reductions, cases, checkout)
    if {"training", "guest-training"} & {*parts}:
        folder = (options.folder or Path(tempfile.mkdtemp(prefix="megatron-suite-"))).resolve()
        print(f"\nThe trainings are in {folder}; resume them with --folder {folder}")
        if "training" in parts:
            has_passed &= check_training(cases, checkout, folder, options.most_ranks)
        if "guest-training" in parts:
            has_passed &= check_guest_training(cases, checkout, folder)
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
