"""``everstep upgrade``, which the Helm chart runs after `helm upgrade`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from everstep.trainer.cli.options import ConfigFile, refusing
from everstep.trainer.launch.exit_codes import ExitCode


def upgrade(
    config: ConfigFile,
    run_dir: Annotated[Path, typer.Option(help="The job's run directory.")],
    image: Annotated[str, typer.Option(help="The image that the job's pods should run.")],
    namespace: Annotated[str, typer.Option(help="The namespace of the job's pods.")],
    controllers: Annotated[
        str | None,
        typer.Option(help="The label selector of the controllers' pods, if they may be replaced."),
    ] = None,
    agents: Annotated[
        str | None,
        typer.Option(help="The label selector of the agents' pods, if they may be replaced."),
    ] = None,
    checksum: Annotated[
        str | None,
        typer.Option(help="The manifests' checksum. If it is unchanged, a stopped job stays so."),
    ] = None,
    mounted_script: Annotated[
        bool, typer.Option("--mounted-script", help="Do not look for the script in the image.")
    ] = False,
) -> None:
    """Apply a new job file and image to a job on Kubernetes. The Helm chart runs this for you.

    Changes to the file become an `everstep update`. For a new image, the job then saves, and its
    pods are replaced. A job that is not training starts again with the new file.

    The exit code is 2 if the change was refused and 4 if it was reverted. The job keeps training in
    both cases. It is also 4 if the save for a new image failed, and 6 if the job or the API server
    did not answer.
    """
    import asyncio

    from everstep.elastic.launch.stored_job import Unanswered
    from everstep.health.node_signals import Unreachable
    from everstep.trainer.launch.reading.job_file import JobFile

    with refusing(ValueError, RuntimeError, OSError, ImportError):
        from everstep.trainer.operations.upgrade import Upgrade

        file = JobFile.read(config)
        asked = Upgrade(
            file, run_dir, image, namespace, controllers, agents, checksum, mounted_script
        )
        try:
            code = asyncio.run(asked.run())
        except (Unanswered, Unreachable) as error:
            typer.echo(f"The upgrade was interrupted: {error}", err=True)
            code = ExitCode.UNANSWERED
    raise typer.Exit(code)
