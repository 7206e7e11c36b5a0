"""The entry point of the ``everstep`` program, and its smaller commands.

`trainer.launch.exit_codes` lists the exit codes. Commands import what they need when they run, so
that ``--help`` stays fast. Only `trainer.cli.weights` ever loads torch.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

import everstep
from everstep.elastic.linux.any_user import provide_user_and_home
from everstep.elastic.linux.spool import spool_own_output
from everstep.elastic.run_files.output import prefix_logged_warnings, survive_lost_output
from everstep.trainer.cli import hosts
from everstep.trainer.cli.checkpoint import app as checkpoint
from everstep.trainer.cli.data import app as data
from everstep.trainer.cli.emulate import emulate
from everstep.trainer.cli.faults import chaos, inject
from everstep.trainer.cli.health import app as health
from everstep.trainer.cli.logs import logs
from everstep.trainer.cli.megatron import megatron
from everstep.trainer.cli.options import (
    JOB_COMMANDS,
    RUN_OR_SAVE,
    TORCHRUN,
    ExistingRun,
    find_run,
    refuse,
    refusing,
)
from everstep.trainer.cli.overview import GroupedCommands
from everstep.trainer.cli.plan import plan
from everstep.trainer.cli.profile import profile
from everstep.trainer.cli.resume import resume
from everstep.trainer.cli.rollback import rollback
from everstep.trainer.cli.run import run
from everstep.trainer.cli.scale import scale
from everstep.trainer.cli.selftest import demo, gpu_check
from everstep.trainer.cli.simulate import simulate
from everstep.trainer.cli.status import reading, status
from everstep.trainer.cli.torchrun_options import InPlaceOfTorchrun
from everstep.trainer.cli.update import update
from everstep.trainer.cli.upgrade import upgrade
from everstep.trainer.cli.verify import verify
from everstep.trainer.cli.weights import export, sample
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.model.reader import start_early
from everstep.trainer.views.console import console

app = typer.Typer(
    name="everstep",
    cls=GroupedCommands,
    no_args_is_help=True,
    context_settings={"help_option_names": ["--help", "-h"]},
    rich_markup_mode="markdown",  # fills the lines of a paragraph
    add_completion=False,
    pretty_exceptions_enable=False,
)


def _print_version(asked: bool) -> None:
    if not asked:
        return
    from platform import python_version

    from everstep.trainer.config.versions import installed_version

    parts = ("torch", "megatron-core")
    versions = ", ".join(f"{part} {installed_version(part) or 'not installed'}" for part in parts)
    typer.echo(f"everstep {everstep.__version__} ({versions}, Python {python_version()})")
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
    """Keep a Megatron job training when GPUs or nodes fail.

    Replace `torchrun` with `everstep megatron`, and keep your script and flags:

    `everstep megatron --nproc-per-node 8 pretrain_gpt.py --num-layers 32 ...`
    """


_LIKE_TORCHRUN: dict[str, Any] = {
    "cls": InPlaceOfTorchrun,
    "context_settings": {"allow_interspersed_args": False},
}
app.command()(run)
app.command(**_LIKE_TORCHRUN)(megatron)
app.command(**_LIKE_TORCHRUN)(verify)


@app.command()
def compare(
    run_a: Annotated[
        Path,
        typer.Argument(
            callback=find_run,
            help=f"{RUN_OR_SAVE}, a file with Megatron's output, or a TensorBoard folder.",
        ),
    ],
    run_b: Annotated[
        Path, typer.Argument(callback=find_run, help="Any of these, of another run of the job.")
    ],
    tolerance: Annotated[
        float,
        typer.Option(help="The largest difference between two losses that still counts as equal."),
    ] = 0.0,
) -> None:
    """Compare the losses, samples and settings of two runs, step by step.

    A run that started from a checkpoint is compared from its first step.

    Either side may be torchrun's log, which must have the last rank's output, or a TensorBoard
    folder. The losses and the numbers of consumed samples are then compared where both sides have
    them, and a row says what that leaves out. A log has seven digits, and means over
    --log-interval iterations, so the other side is averaged and rounded likewise. Of iterations
    that a restart has repeated, the last counts.

    With train.batch_tolerance, the runs' batches can differ in size. Each step is then compared
    with the other run's step that trained on the sample in the middle of its batch, and the samples
    are checked for gaps. Different batches need a larger `--tolerance`.

    The exit code is 1 if losses differ by more than `--tolerance`, or if the samples or the numbers
    of steps differ.
    """
    from everstep.trainer.views.compare import compare as compare_paths
    from everstep.trainer.views.compare import render

    with refusing(ValueError, OSError), reading(run_a), reading(run_b):
        comparison = compare_paths(run_a, run_b, tolerance)
    console().print(render(comparison))
    raise typer.Exit(ExitCode.COMPLETED if comparison.equal else ExitCode.DIFFERENT)


@app.command()
def report(
    run_dir: ExistingRun,
    output: Annotated[Path, typer.Option(help="The HTML file to write.")] = Path("report.html"),
    compare: Annotated[
        Path | None,
        typer.Option(
            callback=find_run,
            help="Another run of the job, to add to the charts: its directory, or for the loss "
            "also a file with Megatron's output or a TensorBoard folder.",
        ),
    ] = None,
) -> None:
    """Write an HTML report of a run's loss, throughput, goodput and failures.

    The report is a single file that needs no network. The job may still be running.
    """
    from everstep.elastic.run_files.ownership import REPORT, check_output
    from everstep.trainer.views.report import report as page

    is_new = not (output.exists() or output.is_symlink())
    try:
        # Reading may take long, so check first that the file can be written.
        check_output(output, REPORT)
        with reading(run_dir):
            content = page(run_dir, compare)
        output.write_text(content, encoding="utf-8")
    except (ValueError, OSError) as error:
        if is_new:
            output.unlink(missing_ok=True)
        refuse(str(error))
    typer.echo(f"Wrote the report to {output} ({len(content) / 1000:.0f} kB).")


for command in (
    status,
    plan,
    demo,
    gpu_check,
    hosts.controller,
    hosts.agent,
    hosts.stop,
    hosts.drain,
    logs,
    resume,
    update,
    upgrade,
    scale,
    rollback,
    profile,
    inject,
    chaos,
    sample,
    simulate,
):
    app.command()(command)
app.command(context_settings={"allow_interspersed_args": False})(emulate)
app.command(cls=hosts.WithSbatchOptions)(hosts.slurm)
checkpoint.command()(export)
app.add_typer(data, name="data", help="Tokenize text into datasets, and inspect them.")
app.add_typer(health, name="health", help="Test this host's GPUs, and list bad nodes.")
app.add_typer(checkpoint, name="checkpoint", help="Save, list, verify and export checkpoints.")


@app.command("config")
def show_config(
    every: Annotated[
        bool,
        typer.Option(
            "--all", help="List all settings by topic, and then those that everstep fills in."
        ),
    ] = False,
    schema: Annotated[
        bool, typer.Option("--schema", help="Print a JSON Schema for editors instead.")
    ] = False,
) -> None:
    """List the common settings for `--set` and job files, with defaults and allowed values.

    In a pipe, each setting is one line, and other lines begin with `#`. So you can search all
    settings with `everstep config --all | grep timeout`.

    To have an editor complete and check a job file, run `everstep config --schema >
    everstep.schema.json` in the file's directory, and make `# yaml-language-server:
    $schema=everstep.schema.json` the file's first line.
    """
    import json

    from everstep.trainer.config.schema import describe_all, describe_common, json_schema

    if schema:
        typer.echo(json.dumps(json_schema(), indent=2))
        return
    terminal = console()
    width = terminal.width if terminal.is_terminal else None
    typer.echo(describe_all(width) if every else describe_common(width))


def _will_fork_workers(words: list[str]) -> bool:
    """Return whether a fork server that starts now is likely to suit the job."""
    # Only a node's first task continues. Under torchrun, it has variables to drop before that.
    is_later_task = "--slurm" in words and os.environ.get("SLURM_LOCALID", "0") != "0"
    return not (is_later_task or TORCHRUN in os.environ)


def main() -> None:
    """Run the ``everstep`` program with the arguments of this process."""
    if os.getpid() == 1:
        from everstep.elastic.launch.init_process import heed_sigterm

        heed_sigterm()
    survive_lost_output()
    provide_user_and_home()
    words = sys.argv[1:]
    if TORCHRUN in os.environ and words:
        # torchrun starts one process per GPU, and `run` would start a whole job in each.
        if words[0] == "run":
            words[0] = "agent"
        elif Path(words[0]).suffix or Path(words[0]).is_file():
            words.insert(0, "agent")
    if words and words[0] in JOB_COMMANDS:
        spool_own_output()
        prefix_logged_warnings()
    if words[:1] == ["megatron"] and "--dry-run" in words:
        start_early()
    elif words[:1] in (["megatron"], ["run"], ["agent"]) and _will_fork_workers(words):
        from everstep.trainer.launch.starting import first_server

        first_server.start()
    if words[:1] in (["megatron"], ["run"]):
        from everstep.elastic.launch.signals import interrupt_on_signals

        interrupt_on_signals()
    app(words)


if __name__ == "__main__":
    main()
