"""The command line: ``everstep init | run | demo | plan | controller | agent | stop | ...``.

`trainer.launch.exit_codes` lists the exit codes. Commands import what they need when they run, so
that ``--help`` stays quick; only `trainer.cli.weights` ever loads torch.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

import everstep
from everstep.elastic.run_files.output import survive_lost_output
from everstep.trainer.cli import hosts
from everstep.trainer.cli.checkpoint import app as checkpoint
from everstep.trainer.cli.data import app as data
from everstep.trainer.cli.faults import chaos, inject
from everstep.trainer.cli.health import app as health
from everstep.trainer.cli.megatron import megatron
from everstep.trainer.cli.options import TORCHRUN, Overrides, load_job, refuse, refusing
from everstep.trainer.cli.plan import check_model, plan
from everstep.trainer.cli.profile import profile
from everstep.trainer.cli.run import run
from everstep.trainer.cli.scale import scale
from everstep.trainer.cli.simulate import simulate
from everstep.trainer.cli.torchrun_options import InPlaceOfTorchrun
from everstep.trainer.cli.update import update
from everstep.trainer.cli.weights import export, sample
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console

if TYPE_CHECKING:
    from everstep.elastic.run_files.status import JobStatus

app = typer.Typer(
    name="everstep",
    no_args_is_help=True,
    rich_markup_mode="markdown",  # fills the lines of a paragraph
    add_completion=False,
    pretty_exceptions_enable=False,
)
CONFIGS = Path(everstep.__file__).with_name("configs")
"""The files that come with everstep."""
MUCH_BYTES = 100_000_000
"""Files of a run that take seconds to read."""


def _print_version(asked: bool) -> None:
    if not asked:
        return
    from importlib.metadata import version
    from platform import python_version

    parts = ("torch", "megatron-core")
    beside = ", ".join(f"{part} {version(part)}" for part in parts)
    typer.echo(f"everstep {everstep.__version__} ({beside}, Python {python_version()})")
    raise typer.Exit


@app.callback()
def options(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version and exit."
        ),
    ] = False,
) -> None:
    """Pretraining that keeps stepping through failures."""


_LIKE_TORCHRUN: dict[str, Any] = {
    "cls": InPlaceOfTorchrun,
    "context_settings": {"allow_interspersed_args": False},
}
app.command()(run)
app.command(**_LIKE_TORCHRUN)(megatron)
app.command(
    "script",
    help="Run a script that calls `everstep.train` as a job, with the options of `megatron`.",
    **_LIKE_TORCHRUN,
)(megatron)


@app.command()
def compare(
    run_a: Annotated[Path, typer.Argument(help="Directory of a run.")],
    run_b: Annotated[Path, typer.Argument(help="Directory of another run of the same job.")],
    tolerance: Annotated[
        float, typer.Option(help="Largest loss difference that still counts as equal.")
    ] = 0.0,
) -> None:
    """Hold two runs against each other: losses, samples, weights, steps, settings.

    Exit code 1 where losses differ beyond --tolerance, or samples or step counts differ.
    """
    from everstep.trainer.views.compare import compare_runs, render

    with refusing(ValueError):
        comparison = compare_runs(run_a, run_b, tolerance)
    console().print(render(comparison))
    raise typer.Exit(ExitCode.COMPLETED if comparison.equal else ExitCode.DIFFERENT)


@app.command()
def status(
    job: Annotated[
        Path,
        typer.Argument(
            metavar="RUN_DIR|CONFIG",
            help="Directory of a run; or the YAML file of a job with store.endpoints.",
        ),
    ],
    overrides: Overrides = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Repeat it every two seconds until the job ends.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Show how a job is doing: state, speed, time left, losses, failures, and who is slow.

    The store knows who leads and who stands by; the files of a run have its history.

    Exit codes: 0 training or completed, 1 recovering or with devices missing, 2 refused, 3 halted,
    failed or interrupted, 4 silent, though it has not ended.
    """
    import msgspec

    from everstep.trainer.views.status import EXIT_CODES, StatusReader, read_store, render, watched

    with refusing(ValueError, RuntimeError):
        known = 0
        if job.is_file():
            config = load_job(job, overrides or [], None)[0]
            read: Callable[[], JobStatus] = partial(read_store, config)
        else:
            reader = StatusReader(job)
            read, known = reader.read, reader.figures.cached_bytes
        with _reading(job, known):
            found = read()
        if as_json:
            typer.echo(msgspec.json.encode(found).decode())
        elif not watch:
            console().print(render(found))
        else:
            with suppress(KeyboardInterrupt):
                for each in watched(found, read):
                    found = each
    raise typer.Exit(EXIT_CODES[found.condition])


@app.command()
def report(
    run_dir: Annotated[Path, typer.Argument(help="Directory of a run.")],
    output: Annotated[Path, typer.Option(help="The page.")] = Path("report.html"),
    compare: Annotated[
        Path | None, typer.Option(help="Another run of the job, to draw beneath the curves.")
    ] = None,
) -> None:
    """Write a run as one HTML page: loss, throughput, goodput, and failures with their cost.

    It needs no network, and the run may still go on.
    """
    from everstep.trainer.views.report import report as page

    is_new = not output.exists()
    try:
        # Reading may take long: whether the page can be written is found out first.
        output.open("a").close()
        with _reading(run_dir):
            content = page(run_dir, compare)
        output.write_text(content, encoding="utf-8")
    except (ValueError, OSError) as error:
        if is_new:
            output.unlink(missing_ok=True)
        refuse(str(error))
    typer.echo(f"the report is in {output} ({len(content) / 1000:.0f} kB)")


@app.command()
def init(
    config: Annotated[Path, typer.Argument(help="The file; it must not be there yet.")] = Path(
        "job.yaml"
    ),
) -> None:
    """Write the configuration of a small job, with comments, to start your own from."""
    try:
        with config.open("x", encoding="utf-8") as file:
            file.write((CONFIGS / "job.yaml").read_text(encoding="utf-8"))
    except OSError as error:
        refuse(f"{config} cannot be written: {error.strerror}")
    typer.echo(f"{config} is a small job that runs as it is: everstep run {config}")


@app.command()
def demo(
    config: Annotated[
        Path, typer.Option(help="The job.", show_default="a small GPT on 8 workers")
    ] = CONFIGS / "demo.yaml",
    faults: Annotated[
        Path, typer.Option(help="What goes wrong.", show_default="a worker is killed, and heals")
    ] = CONFIGS / "demo-faults.yaml",
    runs: Annotated[Path, typer.Option(help="Where demo and demo-reference go.")] = Path("runs"),
    overrides: Annotated[
        list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override one key.")
    ] = None,
) -> None:
    """Kill a worker in the middle of a job, return its device, and compare with a run without."""
    from everstep.trainer.launch.prepare import RunRefused
    from everstep.trainer.operations.demo import run_demo

    loaded, injected = load_job(config, overrides or [], faults)
    with refusing(RunRefused):
        raise typer.Exit(run_demo(loaded, injected, runs))


app.command()(plan)
model = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")
model.command("check")(check_model)


for command in (
    hosts.controller,
    hosts.agent,
    hosts.stop,
    hosts.drain,
    update,
    scale,
    profile,
    inject,
    chaos,
    sample,
    simulate,
):
    app.command()(command)
app.command(context_settings={"ignore_unknown_options": True})(hosts.slurm)
checkpoint.command()(export)
app.add_typer(model, name="model", help="Measure and check a model.")
app.add_typer(data, name="data", help="Make data sets from text, and look into them.")
app.add_typer(health, name="health", help="Check the devices of this host.")
app.add_typer(checkpoint, name="checkpoint", help="List, verify, export and remove checkpoints.")


@app.command("config")
def show_config(
    schema: Annotated[
        bool, typer.Option("--schema", help="Print a JSON Schema instead, for editors.")
    ] = False,
) -> None:
    """Print every setting of a configuration: its default, its meaning, what is allowed.

    In a pipe each is one line: `everstep config | grep lease`

    With `everstep config --schema > everstep.schema.json`, and `# yaml-language-server:
    $schema=everstep.schema.json` as the first line of a YAML file beside it, editors complete and
    check that file.
    """
    import json

    from everstep.trainer.config.schema import describe, json_schema

    if schema:
        typer.echo(json.dumps(json_schema(), indent=2))
        return
    terminal = console()
    typer.echo(describe(terminal.width if terminal.is_terminal else None))


def main() -> None:
    """Entry point of the ``everstep`` command."""
    if os.getpid() == 1:
        from everstep.elastic.launch.init_process import heed_sigterm

        heed_sigterm()
    survive_lost_output()
    words = sys.argv[1:]
    if TORCHRUN in os.environ and words:
        # torchrun starts this for each device, and `run` would be a job for each.
        if words[0] == "run":
            words[0] = "agent"
        elif Path(words[0]).suffix or Path(words[0]).is_file():
            words.insert(0, "agent")
    app(words)


@contextmanager
def _reading(run_dir: Path, known_bytes: int = 0) -> Iterator[None]:
    """Read the files of a run in this block; if they are long, say so."""
    import gc

    size = sum(path.stat().st_size for path in run_dir.glob("*.jsonl")) - known_bytes
    if size > MUCH_BYTES:
        typer.echo(f"reading {size / 1e6:.0f} MB in {run_dir}", err=True)
    # Millions of short-lived objects, none of them in a cycle.
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


if __name__ == "__main__":
    main()
