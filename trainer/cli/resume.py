"""``everstep resume``, which launches a run again with its recorded command."""

from __future__ import annotations

import os
import sys
from typing import Annotated

import typer

from everstep.trainer.cli.options import ExistingRun, Overrides, refuse, refusing


def resume(
    run_dir: ExistingRun,
    overrides: Overrides = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Print and check the command, but do not run it.")
    ] = False,
) -> None:
    """Launch a stopped, halted or killed run again, with its own command, folder and updates.

    The command is that of the run's latest launch, and is printed first. It gets that launch's
    umask and, unless you have set them, its variables for libraries such as NCCL. It runs with your
    Python, and with the code on disk. `--set` adds or replaces a setting, as in
    cluster.devices_per_node=4 for fewer GPUs.

    In a Slurm allocation, the job runs on all nodes as with `everstep slurm`, so `sbatch OPTIONS
    --wrap 'exec everstep resume RUN_DIR'` is enough. For a container, or other options of srun,
    put `srun OPTIONS` before this command. `torchrun OPTIONS -m everstep resume` works too.

    Another user's secrets stay theirs. The command names a variable for each one that you lack,
    and needs `--set notify.command=...` in place of theirs. It warns of other variables that the
    last launch had and you lack, if they look secret or the job's code names them.

    You must own the run directory or be in its group. The command is refused if anybody outside
    that group could have written the directory, its records, its requests or the job file. It is
    also refused if every user may write the script, its folders or those of PYTHONPATH, or if an
    outsider owns one in a place like /tmp.

    The exit codes are those of `everstep run`.
    """
    from everstep.trainer.operations.resume import Resume

    # srun and torchrun start this command on every node.
    is_first = os.environ.get("RANK", os.environ.get("SLURM_PROCID", "0")) == "0"
    with refusing(ValueError, OSError):
        launch = Resume(run_dir, overrides or [], os.environ)
        if is_first:
            typer.echo(launch)
        if why := launch.distrust():
            refuse(f"{why} Read the command above, and run it yourself if you trust it.")
        for warning in launch.warnings() if is_first else ():
            typer.echo(f"WARNING: {warning}", err=True)
        if lacks := launch.lacks():
            refuse("\n".join(lacks))
        if not dry_run:
            sys.stdout.flush()
            launch.start()
