"""Runs a shrunk case of Megatron-LM's suite as stock Megatron, and under everstep with a failure.

`python -m benchmarks.megatron_suite` uses it. Both run with the emulated Transformer Engine.
"""

import os
import re
import shutil
import sys
from functools import partial
from unittest.mock import patch

import torch

from everstep.trainer.script import user_files
from everstep.trainer.tools.emulator.reports import read_reports
from tests.gpu.stock_megatron.oracle import StockFailed, run_stock
from tests.gpu.stock_megatron.results import read_run, reports_beyond
from tests.megatron.support.jobs import check_same_bits, kill, run_job

STOCK_SECONDS = 600
TOLERANCES = {"--bf16": (5e-3, 3e-2, 3e-3), "--fp16": (1e-3, 5e-3, 5e-4), "": (1e-5, 1e-4, 1e-5)}
"""By the flag of a precision, how far a job with a guest may be from stock Megatron: in a loss, in
a gradient norm (relative), and in the weights of a tensor (root mean square)."""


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
            environment=environment,
            seconds=STOCK_SECONDS,
            checkout=checkout,
        )
    except StockFailed as failure:
        errors = re.findall(r"^[\w.]*(?:Error|Exception|Exit)\b.*|error: .*", str(failure), re.M)
        return errors[-1] if errors else str(failure).splitlines()[0]


def with_a_kill(folder, checkout, script, arguments, ranks, environment, stock):
    """Whether a job whose rank 0 is killed in the last step but one ends like the run `stock`, and
    how it recovered or what is wrong."""
    fault = kill(len(stock.steps) - 2, "backward", heal_at_step=0)
    job = _run(folder, checkout, script, arguments, ranks, environment, fault)
    problem = _difference(job, arguments, stock)
    return not problem, problem or _how_it_recovered(job)


def _how_it_recovered(job):
    kept = job.entries("ranks_kept")[-1]
    if kept["ranks"] == 1:
        return "a new process, because its only rank was killed"
    if kept["kept_ranks"] == kept["ranks"] - 1:
        return "in place"
    reasons = [each["reason"] for each in job.entries("in_place_failed")] or kept["reasons"]
    how = "partly in place" if kept["kept_ranks"] else "new processes"
    return f"{how}, because {'; '.join(reasons)}"


def _difference(job, arguments, stock):
    if problem := _problem(job):
        return problem
    early = "saved" if "--save" in arguments else "interrupted"
    try:
        check_same_bits(
            job, stock, outcome=early if "--exit-interval" in arguments else "completed"
        )
    except AssertionError as error:
        if not str(error) and (reports := reports_beyond(stock, job.reports)):
            return f"the emulator reports: {next(iter(reports)).text}"
        return f"outcome {job.run.summary['outcome']}: {str(error)[-500:]}"
    failures, plan = len(job.entries("failure")), job.entries("plan")[-1]
    if failures != 1 or plan["snapshot"] is None:
        return f"{failures} failures, and the last plan was: {plan['reason']}"
    return None


def difference_with_a_guest(folder, checkout, script, arguments, ranks, environment, stock):
    """Whether a job that loses its first GPU in its third step agrees with the run `stock`, and
    the figures or the reason."""
    settings = ["megatron.damaged_replicas=guest"]
    job = _run(
        folder, checkout, script, arguments, ranks, environment, kill(2, "backward"), settings
    )
    if problem := _problem(job):
        return False, problem
    plans, steps = job.entries("plan"), job.run.steps
    if job.run.summary["outcome"] != "completed" or len(steps) != len(stock.steps):
        return False, f"{job.run.summary['outcome']} after {len(steps)} steps"
    if len(plans) != 2 or len(plans[-1]["degrees"]) * 2 <= len(plans[0]["degrees"]):
        return False, f"{len(plans)} plans, and the last was: {plans[-1]['reason']}"
    # In float16, Megatron's saves open a context on the GPU of rank 0, which is now another one.
    known = {each.kind for each in stock.reports} & {"CONTEXT"}
    if reports := [each for each in reports_beyond(stock, job.reports) if each.kind not in known]:
        return False, f"the emulator reports: {reports[0]}"
    pairs = list(zip(steps, stock.losses, stock.steps.values(), strict=True))
    loss = _largest(line["loss"] - expected for line, expected, _ in pairs)
    norm = _largest(line["grad_norm"] / s.grad_norm - 1 for line, _, s in pairs if s.grad_norm)
    weights = _largest(_weight_differences(job.ranks, stock, len(plans[0]["degrees"][0])))
    limits = next(each for flag, each in TOLERANCES.items() if flag in [*arguments, ""])
    agrees = all(each <= most for each, most in zip((loss, norm, weights), limits, strict=True))
    degrees = [stages[0] for stages in plans[-1]["degrees"]]
    return agrees, f"degrees {degrees}, loss {loss:.1e}, norm {norm:.1e}, weights {weights:.1e}"


def _weight_differences(run, stock, stages):
    """For each tensor of the whole replicas, which are half of those of the run `stock`."""
    for rank, ours in enumerate(run.ranks):
        stage, within = divmod(rank, len(run.ranks) // stages)
        theirs = stock.ranks[stage * len(stock.ranks) // stages + within]
        for name, tensor in theirs.weights.items():
            yield float((ours.weights[name].double() - tensor.double()).square().mean().sqrt())


def _largest(differences):
    """Unlike `max`, this keeps a NaN."""
    return float(torch.tensor([*differences], dtype=torch.float64).abs().max())


def _run(folder, checkout, script, arguments, ranks, environment, fault, settings=()):
    shutil.rmtree(folder, ignore_errors=True)
    with (
        patch.object(sys, "path", [str(checkout), *sys.path]),
        patch.dict(os.environ, PYTHONPATH=os.pathsep.join([str(checkout), *sys.path])),
    ):
        return run_job(
            folder,
            *arguments,
            gpus=ranks,
            script=checkout / script,
            faults=[fault],
            settings=settings,
            transformer_engine=True,
            patches=[partial(_prepare, checkout, environment)],
        )


def _problem(job):
    """Why a job was refused, what its script raised, or which false alarm its check gave."""
    if not (job.run.directory / "summary.json").exists():
        return f"exit code {job.run.exit_code}: {job.run.output[-500:]}"
    for check in job.entries("recovery_checked"):
        print(f"  {check['kind']} {check['outcome']}: {check['reason']}")
        if check["outcome"] not in ("verified", "not_verified", "postponed"):
            return f"a false alarm: {check['reason']}"
    return next((each["error"] for each in job.entries("script_error")), None)


def _prepare(checkout, environment):
    """The fork server has imported the checkout's Megatron already. A snapshot of that code would
    not be used, and would take a quarter of the time."""
    os.environ.update(environment)
    user_files._NEVER_THE_USERS += (f"{checkout}/megatron/",)
