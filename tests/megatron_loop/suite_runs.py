"""Runs a shrunk case of Megatron-LM's suite as stock Megatron, and under everstep with a kill.

`python -m benchmarks.megatron_suite` uses it. Both run with the emulated Transformer Engine.
"""

import os
import re
import shutil
import sys
from functools import partial
from unittest.mock import patch

from everstep.trainer.script import user_files
from tests.emulator.reports import read_reports
from tests.megatron_loop.jobs import check_same_bits, kill, run_job
from tests.stock.oracle import StockFailed, run_stock
from tests.stock.results import NO_TRACES, read_run

STOCK_SECONDS = 240


def stock_run(folder, checkout, script, arguments, ranks, environment):
    """The `results.Run`, or the error of a rank if it fails. A run in `folder` is used again."""
    if all((folder / f"rank-{rank}.pt").exists() for rank in range(ranks)):
        return read_run(folder, ranks, read_reports(folder / "reports.jsonl"))
    shutil.rmtree(folder, ignore_errors=True)
    try:
        return run_stock(
            folder,
            *arguments,
            ranks=ranks,
            script=checkout / script,
            transformer_engine=True,
            environment=environment | {NO_TRACES: "1"},
            seconds=STOCK_SECONDS,
            checkout=checkout,
        )
    except StockFailed as failure:
        errors = re.findall(r"^[\w.]*(?:Error|Exception|Exit)\b.*|error: .*", str(failure), re.M)
        return errors[-1] if errors else str(failure).splitlines()[0]


def difference(folder, checkout, script, arguments, ranks, environment, stock):
    """What is wrong with a job whose rank 0 is killed in the last step but one, if anything."""
    shutil.rmtree(folder, ignore_errors=True)
    with (
        patch.object(sys, "path", [str(checkout), *sys.path]),
        patch.dict(os.environ, PYTHONPATH=os.pathsep.join([str(checkout), *sys.path])),
    ):
        job = run_job(
            folder,
            *arguments,
            gpus=ranks,
            script=checkout / script,
            faults=[kill(len(stock.steps) - 2, "backward", heal_at_step=0)],
            transformer_engine=True,
            patches=[partial(_prepare, checkout, environment)],
        )
    if not (folder / "run/summary.json").exists():
        return f"exit code {job.run.exit_code}: {job.run.output[-500:]}"
    if errors := job.entries("script_error"):
        return errors[0]["error"]
    early = "saved" if "--save" in arguments else "interrupted"
    try:
        check_same_bits(
            job, stock, outcome=early if "--exit-interval" in arguments else "completed"
        )
    except AssertionError as error:
        return f"outcome {job.run.summary['outcome']}: {str(error)[-500:]}"
    failures, plan = len(job.entries("failure")), job.entries("plan")[-1]
    if failures != 1 or plan["snapshot"] is None:
        return f"{failures} failures, and the last plan was: {plan['reason']}"
    return None


def _prepare(checkout, environment):
    """The fork server has imported the checkout's Megatron already. A snapshot of that code would
    not be used, and would take a quarter of the time."""
    os.environ.update(environment | {NO_TRACES: "1"})
    user_files._NEVER_THE_USERS += (checkout / "megatron",)
