"""`everstep status`, for one job or for a table of runs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.trainer.cli.options import Overrides, load_running_job, path, refuse, refusing
from everstep.trainer.cli.window import start_of_window
from everstep.trainer.views.console import console

if TYPE_CHECKING:
    from everstep.elastic.run_files.status import JobStatus

MUCH_BYTES = 100_000_000
"""The size of a run's files from which reading takes seconds, so the command prints a notice."""


def status(
    runs: Annotated[
        list[Path],
        typer.Argument(
            metavar="RUN_DIR...|CONFIG",
            # Of several runs, one that cannot be read must not refuse the command.
            parser=path,
            help="The run directories or --save directories of one or more jobs, or one job file "
            "that sets store.endpoints.",
        ),
    ],
    since: Annotated[
        str | None,
        typer.Option(
            metavar="7d|DATE",
            help="Show the table of runs, also for one run, and count only this window: a length "
            "such as 30m, 12h, 7d or 2w, or a date in UTC such as 2026-03-01 or 2026-03-01T14:30. "
            "Without it, the table covers each run's whole history.",
        ),
    ] = None,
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
            "protection, the checks of recoveries, and which checks for wrong results are on. In "
            "the table of runs, list every incident.",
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
            "`snapshot_interval`, `snapshot_interval_cause`, `snapshot_buffers`, `local_copies`, "
            "`snapshot_overhead`, `why_no_snapshots`, `reset_state` (what a resume has lost of the "
            "script's own files), `script_error`, `guests` and `why_no_guests` "
            "(whether replicas that lost a GPU continue), `replicas`, `wanted_replicas` and "
            "`wanted_reason` (after scaling), `first_layout` (`until_iteration` and `is_kept`: up "
            "to where to expect torchrun's losses bit for bit), "
            "`result_checks` (for each check for wrong results, `on` or why it is off), "
            "and `leader` and `standbys` (from etcd). "
            "The table of runs has `since`, `until`, `exit_code`, `runs` (each with `attention` "
            "and `lost_gpu_hours`, or an `error`), `hosts` (each with `gpu_hours`, `gpus` and "
            "`incidents`), the incidents `without_host`, the `injected` ones, and the `skipped` "
            "paths.",
        ),
    ] = False,
    notify: Annotated[
        bool,
        typer.Option(
            "--notify",
            help="Have the running job send a trial message through its notify.command, with the "
            "event `trial` and the urgency `now`, so that it pages. The exit code is then 0 if the "
            "command succeeded, and 4 if not.",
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

    Several runs, or `--since`, give a table with a row for each run, the most urgent first. Its
    losses are in GPU-hours: the time lost, times the GPUs of the job's size without spares. That
    time consists of pauses, of iterations that were trained again, and of the extra time that
    iterations took while GPUs were missing. Saves, validation, stragglers and a run's first start
    are left out, and each second counts in only one column:

    - **failures**: recoveries, rollbacks that the job chose itself, and training without the
    failed GPUs, including the pause in which they return. After a halt or a kill, it also has the
    time until the job trains again.

    - **queue**: the time from a time limit or a preemption until the job trains again, and any
    iterations that were not saved. It also has the cost of nodes that the scheduler has drained,
    added or not provided.

    - **own changes**: `everstep update`, `rollback`, `scale` and `drain`, and the time from
    `everstep stop` or Ctrl-C until the job trains again, once it has been launched again. A size
    that you have asked for is no loss.

    A run that has not come back may have been given up, so at most a day of its present wait
    counts.

    Below come the hosts whose GPUs or nodes have failed, with their part of the failures. Hosts
    that fail together share the cost equally. Injected faults and incidents that point to no host
    count as failures, but are listed apart. An incident across the window's start counts with its
    cost inside the window. Of a command without hooks, only the pauses are known.

    The exit code follows the `action` row: 0 if none is needed, 1 if it is needed soon, and 3 if
    it is needed now. It is 4 instead of 3 if the job is silent, and 2 if the command was refused.
    A job that has saved and waits for its requeue needs no action for an hour. The table exits
    with the highest code of its runs, which is 2 for a run that cannot be read.
    """
    from everstep.trainer.operations.find_run import find_run_dir

    found = [find_run_dir(run) for run in runs]
    if notify:
        if found[1:] or since or overrides or watch or as_json:
            refuse("--notify takes one run directory, and no other option.")
        from everstep.trainer.operations.running_job import RunningJob
        from everstep.trainer.operations.settings import try_notifying

        with refusing(ValueError, OSError):
            raise typer.Exit(try_notifying(RunningJob(found[0])))
    if since is None and len(found) == 1:
        raise typer.Exit(
            _show_job(found[0], overrides or [], watch=watch, verbose=verbose, as_json=as_json)
        )
    if watch:
        refuse("--watch follows one job. For the table of runs, use `watch everstep status ...`.")
    if overrides:
        refuse("--set applies to a job file, and the table of runs reads only run directories.")
    raise typer.Exit(_show_table(found, since, verbose=verbose, as_json=as_json))


def _show_table(runs: list[Path], since: str | None, *, verbose: bool, as_json: bool) -> int:
    import msgspec

    from everstep.elastic.store.job_clock import HostClocks
    from everstep.trainer.views.run_table import run_table
    from everstep.trainer.views.run_table_text import table_text

    now = HostClocks("").wall()
    with refusing(ValueError):
        start = None if since is None else start_of_window(since, now)
    table = run_table(runs, start, now, reading)
    if not table.runs:
        refuse(
            f"There is no run in {', '.join(table.skipped)}. Give run directories or --save "
            "directories, as in `everstep status runs/* --since 7d`. A job file has no history."
        )
    typer.echo(
        json.dumps(msgspec.to_builtins(table)) if as_json else table_text(table, verbose=verbose)
    )
    return table.exit_code


def _show_job(job: Path, overrides: list[str], *, watch: bool, verbose: bool, as_json: bool) -> int:
    from everstep.elastic.store.job_clock import HostClocks
    from everstep.trainer.views.status import (
        StatusReader,
        exit_code,
        json_of,
        read_store,
        render,
        watched,
    )

    with refusing(ValueError, RuntimeError, OSError):
        known = 0
        if job.is_file():
            config = load_running_job(job, overrides)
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
    return exit_code(found, HostClocks("").wall())


@contextmanager
def reading(run_dir: Path, known_bytes: int = 0) -> Iterator[None]:
    """Speed up a `with` block that reads a run's files, and tell the user if they are large."""
    import gc

    size = sum(file.stat().st_size for file in run_dir.glob("*.jsonl")) - known_bytes
    if size > MUCH_BYTES:
        typer.echo(f"Reading {size / 1e6:.0f} MB in {run_dir}.", err=True)
    # Reading creates millions of short-lived objects, and no reference cycles.
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
