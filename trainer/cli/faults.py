"""The commands that make a job fail on purpose."""

from __future__ import annotations

import json
import math
import re
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from everstep.trainer.cli.options import Overrides, load_job, refuse, refusing, run_dir_or_new
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console

if TYPE_CHECKING:
    from everstep.trainer.operations.running_job import RunningJob

Yes = Annotated[bool, typer.Option("--yes", help="Also if the job lacks faults.allowed.")]


def inject(
    run_dir: Annotated[Path, typer.Argument(help="Directory of a job that runs.")],
    kind: Annotated[
        str,
        typer.Argument(help="Such as sigkill, segfault, oom, stuck, slow, xid, nan_loss; or heal."),
    ],
    slot: Annotated[
        str | None, typer.Option(help="REPLICA.SLOT or REPLICA.STAGE.SLOT, from 0.")
    ] = None,
    node: Annotated[int | None, typer.Option(help="All workers of this node.")] = None,
    component: Annotated[
        str | None, typer.Option(help="controller, agent (with --node), store, writer or job.")
    ] = None,
    phase: Annotated[
        str | None, typer.Option(help="Such as forward, backward, grad_sync, vote, optimizer.")
    ] = None,
    at_step: Annotated[int | None, typer.Option(help="When it strikes; default now.")] = None,
    heal_at_step: Annotated[
        int | None, typer.Option(help="When the device is well again; 0: at once; default never.")
    ] = None,
    arg: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="Such as factor=1.3 or code=79.")
    ] = None,
    yes: Yes = False,
) -> None:
    """Make something fail in a job that runs, as an entry of a faults file does.

    For example: `everstep inject runs/mine sigkill --slot 1.2 --heal-at-step 0`

    `everstep inject runs/mine heal` returns the devices that injected faults have taken or slowed,
    so that the job grows back. With `--slot` or `--node` it heals only the faults of that place.

    A kind or a phase that is not known is answered with all that are. Exit codes: 0 the job has the
    fault, or the devices are back; 2 refused; 6 a healed device has no worker in time.
    """
    named = {"node": node, "component": component}
    target: dict[str, Any] = {name: value for name, value in named.items() if value is not None}
    if kind == "heal" and (component or phase or arg or {at_step, heal_at_step} != {None}):
        refuse("heal acts at once, and takes only --slot or --node")
    if bool(target) == (slot is not None) and (target or kind != "heal"):
        refuse("whom is it to strike? Give one of --slot, --node and --component")
    if slot is not None:
        if not (place := re.fullmatch(r"(?P<replica>\d+)(\.(?P<stage>\d+))?\.(?P<slot>\d+)", slot)):
            refuse(f"--slot {slot}: write REPLICA.SLOT, as 1.2, or REPLICA.STAGE.SLOT")
        target = place.groupdict("0")
    if kind == "heal":
        from everstep.trainer.operations.heal import heal

        with refusing(ValueError, OSError):
            code = heal(run_dir, {name: int(value) for name, value in target.items()})
        raise typer.Exit(code)
    when = {"at_seconds": 0} if at_step is None else {"at_step": at_step}
    args = {name: value for name, _, value in (each.partition("=") for each in arg or [])}
    entry = {"kind": kind, "target": target, "phase": phase, "heal_at_step": heal_at_step}
    with refusing(ValueError, OSError):
        job = _willing(run_dir, yes=yes)
        typer.echo(f"asking job {job.config.job}, which is in step {job.step}", err=True)
        number = job.inject(entry | when | {"args": args})
    typer.echo(f"it has fault {number}; everstep status {run_dir} shows what follows")


def chaos(
    job: Annotated[
        Path,
        typer.Argument(
            metavar="CONFIG|RUN_DIR",
            help="A job to start on this machine, and to save in the end; or one that runs.",
        ),
    ],
    kinds: Annotated[
        str, typer.Option(help="With commas: kinds, or processes, devices, nodes, everything.")
    ] = "processes",
    mtbf: Annotated[str, typer.Option(help="Mean time from a recovery to the next fault.")] = "30s",
    seed: Annotated[int, typer.Option(help="Of kinds, targets, phases and pauses.")] = 0,
    duration: Annotated[str | None, typer.Option(help="End after this time, as 10m.")] = None,
    faults: Annotated[
        int | None, typer.Option(min=1, help="End after so many; default as many as kinds.")
    ] = None,
    run_dir: Annotated[Path | None, typer.Option(help="For a CONFIG; default in runs/.")] = None,
    overrides: Overrides = None,
    reckless: Annotated[
        bool, typer.Option("--reckless", help="Also take the last copy of the state.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    yes: Yes = False,
) -> None:
    """Give a job one fault after the other, and report how each was found and survived.

    Ctrl-C ends it with the report so far. Exit codes: 0; 1 a fault was missed, a committed step
    lost, a process left over, or the job did not recover; 2 refused.
    """
    from everstep.elastic.faults.campaign import PRESETS
    from everstep.trainer.operations.chaos import FORGIVING, Campaign, started
    from everstep.trainer.views.chaos_report import notes, table

    names = [name for word in kinds.split(",") for name in PRESETS.get(word, [word])]
    if unknown := [name for name in names if name not in PRESETS["everything"]]:
        refuse(f"--kinds {unknown[0]}: allowed: {', '.join([*PRESETS, *PRESETS['everything']])}")
    say = partial(typer.echo, err=True)
    campaign = Campaign([*dict.fromkeys(names)], seed, _seconds("--mtbf", mtbf), reckless, say)
    seconds = _seconds("--duration", duration) if duration else math.inf
    with refusing(ValueError, OSError), ExitStack() as holding:
        running: Any
        if not job.is_dir():
            config = load_job(job, overrides := overrides or [], None)[0]
            name, is_set = config.job, "weights_digest_every" in config.train.model_fields_set
            if not is_set and not config.on_megatron_loop:
                # The journal then names the first step after which replicas differ.
                overrides = [*overrides, "train.weights_digest_every=1"]
            run_dir = holding.enter_context(run_dir_or_new(run_dir, f"{name}-chaos"))
            say(f"starting job {name} in {run_dir}")
            running = started(job, overrides, run_dir, campaign.left_over)
        elif run_dir or overrides:
            refuse("--run-dir and --set are for a job that is to be started; leave them out")
        else:
            running = nullcontext(_willing(job, yes=yes))
        with running as target:
            try:
                campaign.run(target, faults or (math.inf if duration else len(names)), seconds)
            except KeyboardInterrupt:
                campaign.ended = "it was interrupted"
    report = campaign.report()
    if not as_json:
        console().print(table(report))
    typer.echo(json.dumps(report) if as_json else "\n".join(notes(report, FORGIVING)))
    raise typer.Exit(ExitCode.COMPLETED if report["passed"] else ExitCode.DIFFERENT)


def _willing(run_dir: Path, *, yes: bool) -> RunningJob:
    from everstep.trainer.operations.running_job import RunningJob

    job = RunningJob(run_dir)
    if not (yes or job.config.faults.allowed):
        refuse(f"job {job.config.job} was started without faults.allowed; add --yes if you mean it")
    return job


def _seconds(option: str, text: str) -> float:
    if not (found := re.fullmatch(r"(\d+(?:\.\d+)?)([smh]?)", text)):
        refuse(f"{option} {text}: write a time, as 30s, 10m or 2h")
    return float(found[1]) * {"m": 60, "h": 3600}.get(found[2], 1)
