"""Check everstep's guarantees on the NVIDIA GPUs of this machine, in at most 25 minutes.

It prints a table and writes it to a file. The exit code is 0 if all checks pass, 1 if one fails,
and 2 if there is no GPU. With --cpu it is 3 if the emulator reports a fault, such as a race.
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

from benchmarks.gpu_check.session import Row, Session, Verdict, is_emulated
from benchmarks.lib.common import ROOT, progress, run_main
from benchmarks.lib.ranks import rank_server
from everstep.trainer.launch.preflight import count_accelerators

LIMIT_SECONDS = 1490.0
NO_GPU = "torch finds no NVIDIA GPU here. Use --cpu to run the checks on emulated GPUs."
EMULATED_GPUS = 4
Check = Callable[[Session], Iterator[Row]]


def main() -> None:
    """Check, print, write and exit."""
    parser = argparse.ArgumentParser("python -m benchmarks.gpu_check", description=__doc__)
    parser.add_argument("--cpu", action="store_true", help="run on GPUs that CPUs emulate")
    parser.add_argument("--only", default="", help="the checks whose names have this text")
    parser.add_argument("--output", type=Path, default="gpu-check.json", help="(%(default)s)")
    parser.add_argument(
        "--seconds", type=float, default=LIMIT_SECONDS, help="for all (%(default)g)"
    )
    options = parser.parse_args()
    if options.cpu and not is_emulated():
        _restart_on_emulator()
    if count_accelerators() == 0:
        parser.exit(2, NO_GPU + "\n")
    began = time.monotonic()
    (ROOT / "runs").mkdir(exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="gpu-check-", dir=ROOT / "runs"))
    progress(f"runs and logs are in {folder}")
    with rank_server(folder) as server:
        # Only here, as they load torch.
        from benchmarks.gpu_check.machine import look

        checks = {name: check for name, check in _checks().items() if options.only in name}
        if not checks:
            parser.error(f"--only {options.only}: the checks are {', '.join(_checks())}")
        session = Session(look(server, folder), server, folder, began + options.seconds)
        if not session.machine.cards:
            parser.exit(2, NO_GPU + "\n")
        rows = [
            (name, row) for name, check in checks.items() for row in _rows(name, check, session)
        ]
    holds = all(row.verdict is not Verdict.FAILS for _, row in rows)
    seconds = round(time.monotonic() - began)
    _print(f"{session.machine}; {seconds} s", rows)
    listed = [{"check": name, **asdict(row)} for name, row in rows]
    report = {
        "holds": holds,
        "seconds": seconds,
        "machine": asdict(session.machine),
        "rows": listed,
    }
    options.output.write_text(json.dumps(report, indent=2) + "\n")
    print(f"{'all that was tried holds' if holds else 'not all holds'}: {options.output}, {folder}")
    sys.exit(0 if holds else 1)


def _restart_on_emulator() -> NoReturn:
    # It would hide emulated GPUs too.
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    emulator = [sys.executable, "-m", "tests.emulator", "--gpus", str(EMULATED_GPUS), "--"]
    os.execv(sys.executable, [*emulator, sys.executable, "-m", __package__, *sys.argv[1:]])


def _checks() -> dict[str, Check]:
    from benchmarks.gpu_check import (
        aborts,
        beside_stock,
        guests,
        hybrids,
        jobs,
        precisions,
        profiles,
    )

    return {
        "one worker": jobs.alone,
        "profile": profiles.profiled,
        "abort beside a kernel": aborts.beside_a_kernel,
        "bfloat16": partial(precisions.uneven, fp8=False),
        "fast paths": partial(precisions.uneven, fp8=False, fast=True),
        "packed, hidden dropout": partial(precisions.uneven, fp8=False, dropout="hidden_dropout"),
        "packed, attention dropout": partial(
            precisions.uneven, fp8=False, dropout="attention_dropout"
        ),
        "FP8": partial(precisions.uneven, fp8=True),
        **{f"hybrid, {each}": partial(hybrids.beside_cpu, name=each) for each in hybrids.MIXERS},
        "overlapped pipeline messages": jobs.interleaved,
        "shared card, gloo": jobs.sharing_over_gloo,
        "shared card, NCCL": jobs.sharing_over_nccl,
        "between cards": jobs.between_cards,
        "kill in an all-reduce": partial(aborts.peer_killed, connecting=False),
        "kill while connecting": partial(aborts.peer_killed, connecting=True),
        "Megatron's loop": beside_stock.bfloat16,
        "Megatron's loop, delayed scaling": beside_stock.delayed_fp8,
        "Megatron's loop, CUDA graphs": beside_stock.cuda_graphs,
        "Megatron's loop, guest": guests.beside_dropping,
        **{
            f"state of {name}": partial(beside_stock.rarer_state, name=name)
            for name in beside_stock.RARER_STATE
        },
    }


def _rows(name: str, check: Check, session: Session) -> Iterator[Row]:
    """What a check finds; one that breaks off fails, and the next ones are made all the same."""
    progress(name)
    try:
        yield from check(session)
    except Exception as error:
        progress(traceback.format_exc())
        yield Row(
            "runs to its end",
            Verdict.FAILS,
            f"{type(error).__name__}: {error}".strip().splitlines()[-1],
        )


def _print(title: str, rows: list[tuple[str, Row]]) -> None:
    table = Table("check", "what", "figure", "", title=title, title_justify="left")
    before = None
    for name, row in rows:
        figure = f"{row.figure:.4g}" if isinstance(row.figure, float) else str(row.figure)
        verdict = Text(row.verdict, "bold red" if row.verdict is Verdict.FAILS else "")
        table.add_row("" if name == before else name, row.what, Text(figure), verdict)
        before = name
    Console().print(table)


if __name__ == "__main__":
    run_main(main)
