"""Check everstep's guarantees on the NVIDIA GPUs of this machine, in at most 25 minutes.

The checks of Megatron's loop run first. The results are printed as a table, followed by every
skipped check with what it needs and the remedy. Both are written to a JSON file. Runs and logs are
kept in runs/.

The exit code is 0 if all checks that ran have passed, 1 if a check fails or the time runs out, and
2 if there is no GPU. With --cpu, it is 3 if the emulator reports a fault, such as a race.
`make gpu-check` exits with 2 in all of these error cases.

Megatron's loop needs megatron-core 0.19 or newer, which `make gpu-check` provides on every
supported Python. It takes this program's options in CHECK_FLAGS:

    make gpu-check CPU=1 CHECK_FLAGS='--only "in place"'
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import NoReturn

from rich.console import Console
from rich.table import Table
from rich.text import Text

from benchmarks.gpu_check import remedies, skips
from benchmarks.gpu_check.session import OutOfTimeError, Row, Session, Verdict, is_emulated
from benchmarks.lib.common import ROOT, progress, run_main
from benchmarks.lib.ranks import rank_server
from everstep.trainer.launch.preflight import count_accelerators

LIMIT_SECONDS = 1490.0
NO_GPU = "PyTorch finds no NVIDIA GPU on this machine. Add --cpu to use emulated GPUs."
EMULATED_GPUS = 4
ALIASES = {
    "abort during a kernel": "abort beside a kernel",
    "shared GPU, gloo": "shared card, gloo",
    "shared GPU, NCCL": "shared card, NCCL",
    "one GPU per worker": "between cards",
}
"""The names of checks in version 0.3.0, which --only also accepts."""
Check = Callable[[Session], Iterator[Row]]


def main() -> None:
    """Run the checks, print and write their results, and exit."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.gpu_check",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--cpu",
        action="store_true",
        help="Run on emulated GPUs, which needs g++. This skips FP8, CUDA graphs, the profiler's "
        "kernel traces and NCCL on a shared GPU.",
    )
    parser.add_argument(
        "--only", default="", metavar="TEXT", help="Run only the checks whose names contain TEXT."
    )
    parser.add_argument(
        "--output",
        type=Path,
        default="gpu-check.json",
        help="Write the results to this file (default: %(default)s).",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=LIMIT_SECONDS,
        help="Time limit for all checks together (default: %(default)g).",
    )
    options = parser.parse_args()
    if options.cpu and not is_emulated():
        _restart_on_emulator()
    if count_accelerators() == 0:
        parser.exit(2, NO_GPU + "\n")
    began = time.monotonic()
    (ROOT / "runs").mkdir(exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="gpu-check-", dir=ROOT / "runs"))
    progress(f"Runs and logs are in {folder}.")
    with rank_server(folder) as server:
        # This import is late because it loads torch.
        from benchmarks.gpu_check.machine import look

        checks = {
            name: check
            for name, check in _checks().items()
            if options.only in name or options.only in ALIASES.get(name, "")
        }
        if not checks:
            parser.error(
                f"--only: No check has {options.only!r} in its name. "
                f"The checks are {', '.join(map(repr, _checks()))}."
            )
        session = Session(look(server, folder), server, folder, began + options.seconds)
        if not session.machine.cards:
            parser.exit(2, NO_GPU + "\n")
        rows = [
            (name, row) for name, check in checks.items() for row in rows_of(name, check, session)
        ]
    holds = report(session, rows, round(time.monotonic() - began), options.output)
    sys.exit(0 if holds else 1)


def report(session: Session, rows: list[tuple[str, Row]], seconds: int, output: Path) -> bool:
    """Print the rows of the named checks, write them to `output`, and return whether none fails."""
    holds = all(row.verdict is not Verdict.FAILS for _, row in rows)
    skipped = skips.find(rows)
    _print(f"{session.machine}; {seconds} s", rows)
    skips.show(skipped)
    listed = [{"check": name, **asdict(row)} for name, row in rows]
    results = {
        "holds": holds,
        "seconds": seconds,
        "machine": asdict(session.machine),
        "rows": listed,
        "skipped": [asdict(skip) for skip in skipped],
    }
    output.write_text(json.dumps(results, indent=2) + "\n")
    print(f"The results are in {output}, and the logs are in {session.folder}.")
    if all(row.remedy for _, row in rows):
        outcome = "No check has run."
    elif holds:
        outcome = "All checks that ran have passed."
    else:
        outcome = "At least one check failed."
    print(outcome, skips.count(skipped, len({name for name, _ in rows})))
    return holds


def _restart_on_emulator() -> NoReturn:
    # This variable would hide the emulated GPUs too.
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    emulator = [sys.executable, "-m", "tests.emulator", "--gpus", str(EMULATED_GPUS), "--"]
    os.execv(sys.executable, [*emulator, sys.executable, "-m", __package__, *sys.argv[1:]])


def _checks() -> dict[str, Check]:
    """Return the checks in order. Megatron's loop comes first, in case the time runs out."""
    from benchmarks.gpu_check import (
        aborts,
        demo,
        hangs,
        hybrids,
        in_place,
        jobs,
        megatron_loop,
        nvlink,
        precisions,
        profiles,
        snapshot_buffers,
    )

    on_megatrons_loop: dict[str, Check] = {
        "Megatron's loop": megatron_loop.bfloat16,
        "in place, selective aborts": in_place.repeated_aborts,
        "in place, other rank numbers": in_place.other_rank_numbers,
        "in place, warm spare": in_place.warm_spare,
        "hangs, endless kernel": hangs.hung_kernel,
        "hangs, NCCL error": hangs.nccl_error,
        "hangs, timeout": hangs.timeout,
        "Megatron's loop, delayed scaling": megatron_loop.delayed_fp8,
        "Megatron's loop, CUDA graphs": megatron_loop.cuda_graphs,
        "Megatron's loop, full-iteration graphs": megatron_loop.full_graphs,
        "Megatron's loop, MXFP8": partial(megatron_loop.block_scaled, name="MXFP8"),
        "Megatron's loop, NVFP4": partial(megatron_loop.block_scaled, name="NVFP4"),
        "Megatron's loop, shrinking with graphs": partial(
            megatron_loop.reduced_tp, has_graphs=True
        ),
        "Megatron's loop, guest": megatron_loop.reduced_tp,
        "guest with delayed scaling": partial(megatron_loop.reduced_tp, fp8=True),
        "Megatron's loop, fewer pipeline stages": megatron_loop.fewer_stages,
        "snapshot buffers": snapshot_buffers.pinning,
        "NVLink domain": nvlink.domains,
        "Megatron's loop, spare node": nvlink.spare_node,
        "Megatron's loop, demo": demo.on_real_gpus,
        **{
            f"state of {name}": partial(megatron_loop.rarer_state, name=name)
            for name in megatron_loop.RARER_STATE
        },
    }
    on_own_loop: dict[str, Check] = {
        "one worker": jobs.alone,
        "profile": profiles.profiled,
        "abort during a kernel": aborts.abort_during_kernel,
        "bfloat16": partial(precisions.uneven, fp8=False),
        "fast paths": partial(precisions.uneven, fp8=False, fast=True),
        "packed, hidden dropout": partial(precisions.uneven, fp8=False, dropout="hidden_dropout"),
        "packed, attention dropout": partial(
            precisions.uneven, fp8=False, dropout="attention_dropout"
        ),
        "FP8": partial(precisions.uneven, fp8=True),
        **{
            f"hybrid, {name}": partial(hybrids.compare_with_cpu, name=name)
            for name in hybrids.MIXERS
        },
        "overlapped pipeline messages": jobs.interleaved,
        "shared GPU, gloo": jobs.sharing_over_gloo,
        "shared GPU, NCCL": jobs.sharing_over_nccl,
        "one GPU per worker": jobs.one_gpu_per_worker,
        "kill in an all-reduce": partial(aborts.peer_killed, connecting=False),
        "kill while connecting": partial(aborts.peer_killed, connecting=True),
    }
    return on_megatrons_loop | on_own_loop


def rows_of(name: str, check: Check, session: Session) -> Iterator[Row]:
    """Yield the results of a check. An exception fails this check, and does not stop the others."""
    progress(name)
    try:
        yield from check(session)
    except OutOfTimeError:
        yield Row("needs more time", Verdict.FAILS, remedy=remedies.MORE_TIME)
    except Exception as error:
        progress(traceback.format_exc())
        yield Row(
            "the check finishes without an error",
            Verdict.FAILS,
            f"{type(error).__name__}: {error}".strip().splitlines()[-1],
        )


def _print(title: str, rows: list[tuple[str, Row]]) -> None:
    table = Table("check", "item", "value", "result", title=title, title_justify="left")
    before = None
    for name, row in rows:
        figure = f"{row.figure:.4g}" if isinstance(row.figure, float) else str(row.figure)
        verdict = Text(row.verdict, "bold red" if row.verdict is Verdict.FAILS else "")
        table.add_row("" if name == before else name, row.what, Text(figure), verdict)
        before = name
    Console().print(table)


if __name__ == "__main__":
    run_main(main)
