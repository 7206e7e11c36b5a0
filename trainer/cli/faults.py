"""``everstep inject`` and ``everstep chaos``, which make a job fail on purpose."""

from __future__ import annotations

import json
import math
import re
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from everstep.trainer.cli.options import (
    AsJson,
    ExistingRun,
    Overrides,
    find_run,
    load_job,
    refuse,
    refusing,
)
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console

if TYPE_CHECKING:
    from everstep.trainer.operations.running_job import RunningJob

Yes = Annotated[
    bool,
    typer.Option("--yes", help="Inject faults even if the job was started without faults.allowed."),
]


def inject(
    run_dir: ExistingRun,
    kind: Annotated[
        str,
        typer.Argument(
            help="The kind of fault, such as sigkill, segfault, oom, stuck, slow, xid or nan_loss "
            "(see docs/fault-kinds.md), or `heal`."
        ),
    ],
    slot: Annotated[
        str | None,
        typer.Option(
            help="Target one worker, as REPLICA.SLOT or REPLICA.STAGE.SLOT. A slot is a TP rank, "
            "and all numbers count from 0."
        ),
    ] = None,
    node: Annotated[int | None, typer.Option(help="Target all workers of this node.")] = None,
    component: Annotated[
        str | None,
        typer.Option(
            help="Target a component: controller, agent (with --node), store, job (all "
            "processes), checkpoints (the files under --save) or journal."
        ),
    ] = None,
    phase: Annotated[
        str | None,
        typer.Option(
            help="The phase of the iteration in which the fault fires, such as forward, backward, "
            "grad_sync, vote or optimizer."
        ),
    ] = None,
    at_step: Annotated[
        int | None,
        typer.Option(
            help="Fire once this many iterations are done, so 20 means in iteration 21. By default "
            "the fault fires now."
        ),
    ] = None,
    heal_at_step: Annotated[
        int | None,
        typer.Option(
            help="Make the GPU healthy again once this many iterations are done, or immediately "
            "with 0. By default it stays faulty."
        ),
    ] = None,
    arg: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="An argument of the fault, such as factor=1.3, code=95, or probability=0.01 for "
            "a nan_loss or spike in that share of the microbatches, or a bitflip in that share of "
            "the matrix products. You can repeat this option.",
        ),
    ] = None,
    yes: Yes = False,
) -> None:
    """Inject one fault into a running job, or heal injected faults.

    For example: `everstep inject runs/mine sigkill --slot 1.2 --heal-at-step 0`

    The options correspond to an entry of a faults file. If you give an unknown kind or phase, the
    command lists the valid ones.

    You need write access to the run directory. A fault misses nodes whose agent starts later.
    Replicas count DP x CP ranks, and a guest's GPUs keep their original replica and slot. Killing
    or stopping a controller, an agent or the store needs `store.kind: etcd`.

    `everstep inject runs/mine heal` returns the GPUs that injected faults have removed or slowed,
    and waits until they have workers again. It also restarts killed agents, and ends network
    partitions and storage faults. With `--slot` or `--node`, it heals only the faults of that slot
    or node. A fault of a whole node is healed as a whole. A returning GPU must pass the long
    burn-in, and wait out any quarantine.

    The exit code is 0 if the job accepted the fault or the GPUs are back, 2 if the command was
    refused, and 6 if a healed GPU got no worker in time.
    """
    named = {"node": node, "component": component}
    target: dict[str, Any] = {name: value for name, value in named.items() if value is not None}
    if kind == "heal" and (component or phase or arg or {at_step, heal_at_step} != {None}):
        refuse(
            "`heal` acts immediately, and takes only --slot or --node. Remove the other options."
        )
    if bool(target) == (slot is not None) and (target or kind != "heal"):
        refuse("The fault needs exactly one target. Give one of --slot, --node and --component.")
    if slot is not None:
        if not (place := re.fullmatch(r"(?P<replica>\d+)(\.(?P<stage>\d+))?\.(?P<slot>\d+)", slot)):
            refuse(f"--slot {slot}: Write REPLICA.SLOT, such as 1.2, or REPLICA.STAGE.SLOT.")
        target = place.groupdict("0")
    if kind == "heal":
        from everstep.trainer.operations.heal import heal

        with refusing(ValueError, OSError):
            code = heal(run_dir, {name: int(value) for name, value in target.items()})
        raise typer.Exit(code)
    when = {"at_seconds": 0} if at_step is None else {"at_step": at_step}
    args = {name: value for name, _, value in (pair.partition("=") for pair in arg or [])}
    entry = {"kind": kind, "target": target, "phase": phase, "heal_at_step": heal_at_step}
    with refusing(ValueError, OSError):
        job = _job_that_allows_faults(run_dir, yes=yes)
        typer.echo(f"Sending the fault to job {job.name}, which is in {job.step_name}.", err=True)
        number = job.inject(entry | when | {"args": args})
    typer.echo(f"The job accepted fault {number}. Follow it with `everstep status {run_dir}`.")


def chaos(
    job: Annotated[
        Path,
        typer.Argument(
            metavar="CONFIG|RUN_DIR",
            callback=find_run,
            help="A job file to start on this machine, or the directory of a running job. A job "
            "that this command starts has short quarantines, and is saved and stopped at the end.",
        ),
    ],
    kinds: Annotated[
        str,
        typer.Option(
            help="A comma-separated list of fault kinds, or of the groups processes, devices, "
            "nodes, storage and everything. Besides the kinds of a faults file, node, agent and "
            "controller kill that component, store stops the store, and journal stalls the journal."
        ),
    ] = "processes",
    mtbf: Annotated[
        str,
        typer.Option(help="The mean time from a recovery to the next fault, such as 30s or 10m."),
    ] = "30s",
    seed: Annotated[
        int, typer.Option(help="The random seed for kinds, targets, phases and pauses.")
    ] = 0,
    duration: Annotated[
        str | None, typer.Option(help="Stop after this time, such as 10m or 2h.")
    ] = None,
    faults: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Stop after this many faults. Without --duration, the default is one for each "
            "kind.",
        ),
    ] = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            help="The run directory of a job that this command starts. The default is a new one in "
            "runs/."
        ),
    ] = None,
    overrides: Overrides = None,
    reckless: Annotated[
        bool,
        typer.Option(
            "--reckless",
            help="Also inject faults that destroy the last copy of the training state.",
        ),
    ] = False,
    as_json: AsJson = False,
    yes: Yes = False,
) -> None:
    """Inject random faults one after another, and report how the job detected and survived each.

    Each kind is drawn once before any repeats. Kinds that the job cannot survive by design are
    skipped, such as the loss of its only node. A job that
    already lacks GPUs gets faults too. Ctrl-C stops the command and prints the report so far.

    The exit code is 1 if a fault was not detected, a committed step was lost, a process was left
    running, or the job did not recover. It is 2 if the command was refused.
    """
    from everstep.elastic.faults.campaign import PRESETS
    from everstep.trainer.launch.reading.run_dirs import run_dir_or_new
    from everstep.trainer.operations.chaos import FORGIVING, Campaign, started
    from everstep.trainer.views.chaos_report import notes, table

    names = [name for word in kinds.split(",") for name in PRESETS.get(word, [word])]
    if unknown := [name for name in names if name not in PRESETS["everything"]]:
        allowed = ", ".join([*PRESETS, *PRESETS["everything"]])
        refuse(f"--kinds {unknown[0]}: There is no such kind. Choose from: {allowed}.")
    say = partial(typer.echo, err=True)
    campaign = Campaign([*dict.fromkeys(names)], seed, _seconds("--mtbf", mtbf), reckless, say)
    seconds = _seconds("--duration", duration) if duration else math.inf
    with refusing(ValueError, OSError), ExitStack() as holding:
        running: Any
        if not job.is_dir():
            config = load_job(job, overrides := overrides or [])
            name = config.job
            run_dir = holding.enter_context(run_dir_or_new(run_dir, f"{name}-chaos"))
            say(f"Starting job {name} in {run_dir}.")
            running = started(job, overrides, run_dir, campaign.left_over)
        elif run_dir or overrides:
            refuse(
                "--run-dir and --set apply only to a job file, and not to a running job. Remove "
                "them."
            )
        else:
            running = nullcontext(_job_that_allows_faults(job, yes=yes))
        with running as target:
            try:
                campaign.run(target, faults or (math.inf if duration else len(names)), seconds)
            except KeyboardInterrupt:
                campaign.ended = "the command was interrupted"
    report = campaign.report()
    if not as_json:
        console().print(table(report))
    typer.echo(json.dumps(report) if as_json else "\n".join(notes(report, FORGIVING)))
    raise typer.Exit(ExitCode.COMPLETED if report["passed"] else ExitCode.DIFFERENT)


def _job_that_allows_faults(run_dir: Path, *, yes: bool) -> RunningJob:
    from everstep.trainer.operations.running_job import RunningJob

    job = RunningJob(run_dir)
    if not (yes or job.config.faults.allowed):
        refuse(
            f"Job {job.name} was started without faults.allowed. Add --yes to inject faults anyway."
        )
    return job


def _seconds(option: str, text: str) -> float:
    if not (found := re.fullmatch(r"(\d+(?:\.\d+)?)([smh]?)", text)):
        refuse(f"{option} {text}: Write a duration, such as 30s, 10m or 2h.")
    return float(found[1]) * {"m": 60, "h": 3600}.get(found[2], 1)
