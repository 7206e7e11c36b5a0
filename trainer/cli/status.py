"""`everstep status`, for one job or for a table of runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.trainer.cli.options import Overrides, RunOrJobFile, load_running_job, refusing
from everstep.trainer.views.console import console

if TYPE_CHECKING:
    from everstep.elastic.run_files.status import JobStatus

MUCH_BYTES = 100_000_000
"""The size of a run's files from which reading takes seconds, so the command prints a notice."""


def status(
    job: RunOrJobFile,
    overrides: Overrides = None,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch",
            help="Update the status every two seconds until the job ends, also while the job is "
            "silent. In a pipe, print one line per change.",
        ),
    ] = False,
    verbose: Annotated[
        bool,
        typer.Option(
            "--verbose",
            "-v",
            help="Add the older incidents, all training metrics, the snapshots, the level of "
            "protection and the checks of recoveries.",
        ),
    ] = False,
    as_json: Annotated[
        bool,
        typer.Option(
            "--json",
            help="Print one JSON object, with null for unknown values. Besides the keys in "
            "docs/monitoring.md, it has `job`, `name`, `generation` (the number of the latest "
            "plan), `pods` (why Kubernetes pods have no agent), "
            "`slowest_devices` (step times relative to peers), `snapshot_copies`, "
            "`snapshot_interval`, `snapshot_interval_cause`, `snapshot_buffers`, "
            "`snapshot_overhead`, `why_no_snapshots`, `reset_state` (what a resume has lost of the "
            "script's own files), `script_error`, `guests` and `why_no_guests` "
            "(whether replicas that lost a GPU continue), `replicas`, `wanted_replicas` and "
            "`wanted_reason` (after scaling), `first_layout` (`until_iteration` and `is_kept`: up "
            "to where to expect torchrun's losses bit for bit), "
            "and `leader` and `standbys` (from etcd).",
        ),
    ] = False,
) -> None:
    """Show whether a job trains, whether anyone must act, and its incidents and progress.

    Given a run directory, the command reads the job's history from its files. Given a job file, it
    asks etcd, which also knows the leading and the standby controllers.

    Rates are averaged over up to 50 iterations since the last recovery, and exclude validation
    time. The gradient norm is measured before clipping, and the remaining time assumes no further
    failures. After `everstep scale`, the status shows the requested size, and a job that has all
    GPUs of its current size is healthy.

    The exit code follows the `action` row: 0 if none is needed, 1 if it is needed soon, and 3 if
    it is needed now. It is 4 instead of 3 if the job is silent, and 2 if the command was refused.
    A job that has saved and waits for its requeue needs no action for an hour.
    """
    from everstep.elastic.store.job_clock import HostClocks
    from everstep.trainer.views.status import (
        StatusReader,
        exit_code,
        json_of,
        read_store,
        render,
        watched,
    )

    with refusing(ValueError, RuntimeError):
        known = 0
        if job.is_file():
            config = load_running_job(job, overrides or [])
            read: Callable[[], JobStatus] = partial(read_store, config)
        else:
            reader = StatusReader(job)
            read = reader.read
            known = reader.stats.cached_bytes
        with reading(job, known):
            found = read()
        if as_json:
            typer.echo(json_of(found))
        elif not watch:
            console().print(render(found, verbose=verbose))
        else:
            with suppress(KeyboardInterrupt):
                for newer in watched(found, read, verbose=verbose):
                    found = newer
    raise typer.Exit(exit_code(found, HostClocks("").wall()))


@contextmanager
def reading(run_dir: Path, known_bytes: int = 0) -> Iterator[None]:
    """Speed up a `with` block that reads a run's files, and tell the user if they are large."""
    import gc

    size = sum(path.stat().st_size for path in run_dir.glob("*.jsonl")) - known_bytes
    if size > MUCH_BYTES:
        typer.echo(f"Reading {size / 1e6:.0f} MB in {run_dir}.", err=True)
    # Reading creates millions of short-lived objects, and no reference cycles.
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
