"""``everstep simulate``, which estimates a job's goodput under failures."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import StrEnum
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

import typer
from typer import Option

from everstep.trainer.cli.options import (
    ConfigFile,
    Overrides,
    find_run,
    load_job,
    refuse,
    refusing,
)
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console


class BatchChoice(StrEnum):
    """The values of --batch."""

    SHRINK = "shrink"
    KEEP = "keep"
    PAUSE = "pause"


def simulate(
    job: ConfigFile,
    failures: Annotated[
        str,
        Option(
            help="The source of failures: the preset llama3, meta-32k or ntp-paper, or a trace "
            "file in CSV or in InfiniteHBD's JSON format. In an InfiniteHBD trace, faults of the "
            "class GPU take one GPU, and all others take their node."
        ),
    ] = "llama3",
    rate: Annotated[
        float | None,
        Option(help="Replace a preset's rate with this many failures per 1,000 node-days."),
    ] = None,
    repair_hours: Annotated[
        float | None,
        Option(
            help="Replace a preset's repair times with this many hours, such as 1 for a rented "
            "cluster whose provider replaces failed nodes."
        ),
    ] = None,
    trace_nodes: Annotated[
        int,
        Option(
            min=0,
            max=10**6,
            help="The number of nodes that the trace observed, including nodes that never failed.",
        ),
    ] = 0,
    trace_days: Annotated[float | None, Option(help="The length of the trace in days.")] = None,
    replay: Annotated[
        bool,
        Option(
            "--replay",
            help="Play the trace once from its first day instead of resampling it. The cluster "
            "must be no larger than the trace's.",
        ),
    ] = False,
    single_gpu_share: Annotated[
        list[float] | None,
        Option(
            help="The fraction of failures that take only one GPU. Repeat the option to compare "
            "several values. It implies --live-repairs."
        ),
    ] = None,
    days: Annotated[float, Option(help="The number of days to simulate.")] = 30,
    spares: Annotated[
        int | None,
        Option(
            min=0,
            help="Give every policy this many spare nodes.",
            show_default="the best number for each policy",
        ),
    ] = None,
    domain: Annotated[
        int | None,
        Option(
            min=1,
            max=10**4,
            help="The number of GPUs in an NVLink domain, such as 72 for NVL72 racks.",
            show_default="one node",
        ),
    ] = None,
    gpu_memory: Annotated[
        int,
        Option(min=1, max=10**6, help="The memory of a GPU in GiB, which limits the layouts."),
    ] = 80,
    live_repairs: Annotated[
        bool,
        Option(
            "--live-repairs",
            help="Let a node's other GPUs train until its failed GPU is back. Otherwise, a repair "
            "takes the node offline.",
        ),
    ] = False,
    time_limit: Annotated[
        float | None,
        Option(
            help="Run under Slurm, in allocations of this many hours. A repaired node then joins "
            "with a requeue, except under nvrx, or where everstep asks for a single node.",
            show_default="no scheduler",
        ),
    ] = None,
    requeue_to_grow: Annotated[
        bool,
        Option(
            "--requeue-to-grow",
            help="With --time-limit, act as if the job had set slurm.requeue_to_grow.",
        ),
    ] = False,
    job_array: Annotated[
        bool,
        Option("--job-array", help="With --time-limit, let everstep take nodes from a job array."),
    ] = False,
    batch: Annotated[
        BatchChoice,
        Option(
            help="What happens to the global batch while replicas are missing. With `shrink`, the "
            "drop and restart policies use a smaller batch. With `keep`, they run more "
            "microbatches instead. With `pause`, no policy trains below full speed, including "
            "everstep's."
        ),
    ] = BatchChoice.SHRINK,
    interval: Annotated[
        float | None,
        Option(
            help="The number of seconds between checkpoints.",
            show_default="the job's for everstep and torchrun, otherwise Daly's optimum",
        ),
    ] = None,
    cost: Annotated[
        list[str] | None,
        Option(help="Replace an assumed cost, as in restart=600. You can repeat this option."),
    ] = None,
    calibrate: Annotated[
        Path | None,
        Option(
            callback=find_run,
            help="Take the costs from a file with the output of `everstep verify --json`, or from "
            "the run directory of a job that has recovered from failures. Those costs do not "
            "scale, so use a job of similar size. If new processes joined in its recoveries, add "
            "`--cost cold_rank=0`.",
        ),
    ] = None,
    verify: Annotated[
        int,
        Option(
            min=0,
            help="Instead of simulating, compare the simulator's layouts with the real planner's "
            "in this many random cluster states, and exit with 1 if any differ. Also print the "
            "error of the estimate that large jobs use.",
        ),
    ] = 0,
    planner: Annotated[
        bool | None,
        Option(
            "--planner/--estimate",
            help="Get each parallel layout of the job from the real planner, or estimate it. The "
            "search for spares is always estimated, and so are other sizes above 512 GPUs.",
            show_default="the planner up to 2,048 GPUs",
        ),
    ] = None,
    target: Annotated[
        float,
        Option(
            help="Find the fewest spare nodes with which the job's own GPUs reach this goodput, "
            "searching up to a quarter of its nodes."
        ),
    ] = 0.95,
    price: Annotated[float, Option(help="The price of one GPU-hour in dollars.")] = 2.0,
    up_to: Annotated[
        int,
        Option(
            min=0,
            max=2**21,
            help="Also simulate the job halved, and doubled up to this many GPUs, with the batch "
            "and the spares in proportion. 0 turns this off.",
        ),
    ] = 131072,
    seeds: Annotated[
        int,
        Option(
            min=2,
            max=10**5,
            help="The number of simulated runs to average. Other sizes above 8,192 GPUs get fewer.",
        ),
    ] = 20,
    seed: Annotated[
        int,
        Option(
            min=0, help="The random seed of the first run. The same seed gives the same output."
        ),
    ] = 0,
    overrides: Overrides = None,
    as_json: Annotated[
        bool,
        Option(
            "--json",
            help="Print one JSON object. Its fields include `policies.*.paid_goodput` (over all "
            "GPUs, with `spares` spare nodes), `goodput` (over the job's GPUs), their 95% "
            "`paid_margin` and `margin`, `lost` (time lost by cause), `gpu_hours_saved` and "
            "`dollars_saved` (compared with restarts), `least_spares`, `by_size`, and `wins` (the "
            "sizes at which everstep's gain exceeds its 95% interval).",
        ),
    ] = False,
    plot: Annotated[
        Path | None,
        Option(
            help="Plot goodput by cluster size into this .svg, .png or .pdf file. This needs "
            "matplotlib, which is in everstep's `plot` extra."
        ),
    ] = None,
) -> None:
    """Simulate weeks of failures, and compare everstep with dropping replicas and with restarts.

    The command needs no GPU. It prints goodput, time lost by cause, savings, the spare nodes needed
    for `--target`, the cluster sizes at which everstep wins, and all its assumptions.

    The presets assume independent failures. Real ones come in bursts, which requires about twice as
    many spares, so give `--failures` a trace if you have one. That is JSON in the format of
    InfiniteHBD's trace (Shou et al., SIGCOMM 2025), or CSV with the columns
    `node,start_day,end_day,scope`. The scope is `gpu`, `node` (the default), `two-nodes` or `job`.
    Times are day numbers or dates, and an empty `end_day` means that the node never returned. A
    burst never hits more nodes than the trace has, so results are optimistic for much larger
    clusters.
    """
    import msgspec
    from rich.console import Console

    from everstep.trainer.tools.simulation import calibration
    from everstep.trainer.tools.simulation import verify as verification
    from everstep.trainer.tools.simulation.answers import answer
    from everstep.trainer.tools.simulation.from_job import failures_of, scenario_of
    from everstep.trainer.tools.simulation.scenario import Batch
    from everstep.trainer.tools.simulation.text import assumptions, draw, render, verdict

    if plot and (plot.suffix not in (".svg", ".png", ".pdf") or not plot.parent.is_dir()):
        refuse(f"--plot {plot}: Give a .svg, .png or .pdf file in a directory that exists.")
    if verify and (plot or as_json):
        refuse("--verify only compares layouts. Remove --plot and --json.")
    if (requeue_to_grow or job_array) and time_limit is None:
        refuse("--requeue-to-grow and --job-array need Slurm. Add --time-limit HOURS.")
    if plot and not find_spec("matplotlib"):
        refuse("--plot needs matplotlib. Install it with: python -m pip install 'everstep[plot]'")
    with refusing(ValueError):
        given = calibration.calibrate(calibrate) if calibrate else {}
    if "restart" in given:
        # Like a restart inside the job, the measured start loaded next to nothing.
        given.setdefault("local_restart", given["restart"])
        given.setdefault("read_ahead", 0.0)
    sources = dict.fromkeys(given, f"measured in {calibrate}")
    for name, _, value in (pair.partition("=") for pair in cost or ()):
        try:
            given[name] = float(value)
            sources[name] = "from --cost"
        except ValueError:
            refuse(f"--cost {name}={value}: Write a name and a number, such as restart=600.")
    config = load_job(job, overrides or [])
    fractions = single_gpu_share or []
    status = Console(stderr=True).status("Measuring the model")
    announce = cache(status.console.print)  # A log gets each line once.

    def track(what: str, items: Sequence[int]) -> Iterator[int]:
        if not status.console.is_terminal:
            announce(f"Simulating {what.partition(':')[0]}.")
        for done, item in enumerate(items):
            status.update(f"Simulating {what}, {done} of {len(items)}")
            yield item

    with refusing(ValueError, OSError), status:
        source = failures_of(failures, rate, trace_nodes, trace_days, replay, repair_hours)
        scenario = scenario_of(
            config,
            spare_nodes=spares if verify else spares or 0,
            domain=domain,
            gpu_memory=gpu_memory,
            live_repairs=live_repairs,
            time_limit=None if time_limit is None else time_limit * 3600,
            requeue_to_grow=requeue_to_grow or config.slurm.requeue_to_grow,
            job_array=job_array,
            failures=source,
            days=days,
            single_gpu_share=fractions.pop() if len(fractions) == 1 else None,
            costs=given,
            interval=interval,
            batch=Batch(batch),
            planner=planner,
        )
        if verify:
            states = track(
                "random states for the real planner", range(seed * verify, (seed + 1) * verify)
            )
            checks = list(verification.verify(scenario, states))
            typer.echo("\n".join(verdict(checks)))
            agree = all(verification.agree(check.simulated, check.planned) for check in checks)
            raise typer.Exit(ExitCode.COMPLETED if agree else ExitCode.DIFFERENT)
        runs = range(seed, seed + seeds)
        found = answer(scenario, runs, target, price, up_to, fractions, spares is None, track)
    assumed = assumptions(scenario, found, sources)
    if as_json:
        typer.echo(msgspec.json.encode(msgspec.to_builtins(found) | {"assumptions": assumed}))
    else:
        console().print(render(config.job, scenario, found, assumed))
    if plot:
        with refusing(OSError):
            draw(found.by_size or {found.gpus: found.policies}, plot, config.job)
