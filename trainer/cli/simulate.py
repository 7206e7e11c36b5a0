"""The command `everstep simulate`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Literal

import typer
from typer import Option

from everstep.trainer.cli.options import ConfigFile, Overrides, load_job, refuse, refusing
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console


def simulate(
    job: ConfigFile,
    failures: Annotated[
        str, Option(help="llama3, meta-32k, ntp-paper, or a trace: InfiniteHBD's JSON, or CSV.")
    ] = "llama3",
    rate: Annotated[float | None, Option(help="A preset's failures per 1,000 node-days.")] = None,
    trace_nodes: Annotated[
        int, Option(min=0, max=10**6, help="All nodes that the trace observed.")
    ] = 0,
    trace_days: Annotated[float | None, Option(help="The trace's length in days.")] = None,
    replay: Annotated[bool, Option("--replay", help="Do not resample the trace.")] = False,
    single_gpu_share: Annotated[
        list[float] | None, Option(help="Share of failures that take one GPU; repeat to sweep it.")
    ] = None,
    days: Annotated[float, Option(help="The days to simulate.")] = 30,
    spares: Annotated[int | None, Option(min=0, help="Spare nodes, instead of the job's.")] = None,
    batch: Annotated[
        Literal["shrink", "keep", "pause"],
        Option(
            help="Without all replicas, drop and restart shrink or keep the batch, or all pause."
        ),
    ] = "shrink",
    interval: Annotated[
        float | None, Option(help="Seconds between checkpoints.", show_default="the best")
    ] = None,
    cost: Annotated[list[str] | None, Option(help="Replace a cost, as restart=600.")] = None,
    calibrate: Annotated[Path | None, Option(help="Take costs from this run directory.")] = None,
    verify: Annotated[
        int, Option(min=0, help="Only compare with the real planner, in so many random states.")
    ] = 0,
    planner: Annotated[
        bool | None,
        Option(
            "--planner/--estimate",
            help="Ask the real planner for each layout, or estimate it.",
            show_default="the planner up to 2,048 GPUs",
        ),
    ] = None,
    target: Annotated[float, Option(help="Find the spares for this goodput.")] = 0.95,
    price: Annotated[float, Option(help="Dollars for a GPU-hour.")] = 2.0,
    up_to: Annotated[
        int, Option(min=0, max=2**21, help="Compare sizes up to so many GPUs; 0: none.")
    ] = 131072,
    seeds: Annotated[int, Option(min=2, max=10**5, help="The number of runs to average.")] = 20,
    seed: Annotated[int, Option(min=0, help="The first random seed.")] = 0,
    overrides: Overrides = None,
    as_json: Annotated[bool, Option("--json", help="Print one JSON object.")] = False,
    plot: Annotated[Path | None, Option(help="Plot goodput by size: .svg, .png or .pdf.")] = None,
) -> None:
    """Simulate weeks of failures, and compare everstep with dropping replicas and with restarts.

    It needs no GPU. It prints goodput, time lost by cause, savings, the spares for --target, the
    cluster sizes at which everstep wins, and all its assumptions. See docs/simulate.md.
    """
    import msgspec
    from rich.console import Console

    from everstep.elastic.simulation import verify as verification
    from everstep.elastic.simulation.answers import answer
    from everstep.elastic.simulation.scenario import Batch
    from everstep.trainer.operations import simulation_costs
    from everstep.trainer.operations.simulation_scenario import failures_of, scenario_of
    from everstep.trainer.views.simulate_text import assumptions, draw, render, verdict

    if plot and (plot.suffix not in (".svg", ".png", ".pdf") or not plot.parent.is_dir()):
        refuse(f"--plot {plot}: name a .svg, .png or .pdf file in a folder that exists")
    if verify and (plot or as_json):
        refuse("--verify only compares layouts; leave --plot and --json out")
    if plot and not find_spec("matplotlib"):
        refuse("--plot needs matplotlib: pip install 'everstep[plot]'")
    with refusing(ValueError):
        given = simulation_costs.calibrate(calibrate) if calibrate else {}
    sources = dict.fromkeys(given, f"measured in {calibrate}")
    for name, _, value in (each.partition("=") for each in cost or ()):
        try:
            given[name], sources[name] = float(value), "from --cost"
        except ValueError:
            refuse(f"--cost {name}={value}: write a name and a number, as restart=600")
    config, shares = load_job(job, overrides or [], None)[0], single_gpu_share or []
    status = Console(stderr=True).status("measuring the model")

    def track(what: str, items: Sequence[int]) -> Iterator[int]:
        if not status.console.is_terminal:
            status.console.print(f"simulating {what}")
        for done, item in enumerate(items):
            status.update(f"simulating {what}: {done} of {len(items)}")
            yield item

    with refusing(ValueError, OSError), status:
        source = failures_of(failures, rate, trace_nodes, trace_days, replay)
        scenario = scenario_of(
            config,
            spare_nodes=spares,
            failures=source,
            days=days,
            single_gpu_share=shares.pop() if len(shares) == 1 else None,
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
            agree = all(verification.agree(each.simulated, each.planned) for each in checks)
            raise typer.Exit(ExitCode.COMPLETED if agree else ExitCode.DIFFERENT)
        found = answer(scenario, range(seed, seed + seeds), target, price, up_to, shares, track)
    assumed = assumptions(scenario, found, sources)
    if as_json:
        typer.echo(msgspec.json.encode(msgspec.to_builtins(found) | {"assumptions": assumed}))
    else:
        console().print(render(config.job, scenario, found, assumed))
    if plot:
        with refusing(OSError):
            draw(found.by_size or {found.gpus: found.policies}, plot, config.job)
