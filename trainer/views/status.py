"""`everstep status`: the state of a job, read from its run directory or from its store."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace
from rich.live import Live
from rich.table import Table
from rich.text import Text

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.run_files.attention import Urgency, attention_for
from everstep.elastic.run_files.cache_file import own_cache_path
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.cluster_warnings import read_warnings
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.job_stats import ENDED, Condition, JobStats
from everstep.elastic.run_files.not_started import why_not_started
from everstep.elastic.run_files.notified import notify_problem
from everstep.elastic.run_files.redaction import secrets_of_config, without_secrets
from everstep.elastic.run_files.run_dir import JOURNAL, resume_command
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import JobStatus, job_status
from everstep.elastic.store.job_clock import HostClocks
from everstep.health.formatting import step_name
from everstep.trainer.views.console import console
from everstep.trainer.views.progress_text import (
    line_of,
)
from everstep.trainer.views.run_name import folder_name, run_name
from everstep.trainer.views.status_rows import newest_step, status_rows

if TYPE_CHECKING:
    from everstep.trainer.config.run import RunConfig

WATCH_SECONDS = 2.0
EXIT_CODES = {Urgency.NONE: 0, Urgency.SOON: 1, Urgency.NOW: 3}
SILENT_EXIT_CODE = 4


class StatusReader:
    """A reader of the status of a run directory. Raises ValueError if the directory has no run."""

    def __init__(self, run_dir: Path) -> None:
        if not why_not_started(run_dir):
            open_run(run_dir)
        self._run_dir = run_dir
        self.stats = CachedStats(run_dir, own_cache_path(run_dir, "figures"))
        self.secrets: Collection[str] = ()
        """What no output may show, as of the latest `read`."""

    def read(self) -> JobStatus:
        """Read the new lines of the run's files and return the current status.

        Raises NewerJournal if a newer version of everstep wrote the journal.
        """
        stats = self.stats.read(HostClocks("").wall())
        if not stats.last_at and (why := why_not_started(self._run_dir)):
            unborn = JobStats(job=self._run_dir.name, reason="The job has never started.")
            name = folder_name(self._run_dir)
            return replace(job_status(unborn, 0.0), name=name, since=None, not_started=why)
        if not stats.last_at:
            raise ValueError(f"The journal in {self._run_dir} has no entry that can be read.")
        config = read_config(self._run_dir)
        self.secrets = _secrets(stats, config)
        return _status_now(stats, self._run_dir, config)


def read_store(config: RunConfig) -> JobStatus:
    """Return the status of a multi-node job from its store.

    Raises ValueError or RuntimeError if the job has no store or no status there.
    """
    from everstep.elastic.launch.stored_status import stored_status
    from everstep.elastic.store.open import open_store
    from everstep.trainer.model.obstacles import obstacles_of

    if not config.store.endpoints:
        raise ValueError(
            f"Job {config.job} has no store that can be queried, because store.endpoints is not "
            "set. Give its run directory instead."
        )

    obstacles = obstacles_of(config)

    async def read() -> JobStatus:
        async with open_store(config.store, Path(os.devnull)) as store:
            return await stored_status(store, config.job, HostClocks("").wall(), obstacles)

    secrets = secrets_of_config(config.model_dump())
    return without_secrets(asyncio.run(read()), secrets)


def open_run(run_dir: Path) -> RunReader:
    """Return a reader for a run directory. Raises ValueError if the directory has no run."""
    journal = run_dir / JOURNAL
    if not journal.exists() or not journal.stat().st_size:
        names = sorted(path.name for path in run_dir.iterdir()) if run_dir.is_dir() else []
        contents = f" The directory contains {', '.join(names[:10])}." if names else ""
        if runs := [str(run_dir / name) for name in names if (run_dir / name / JOURNAL).exists()]:
            contents = f" Did you mean {' or '.join(runs[:10])}?"
        elif TRACKER in names:
            contents = " Its checkpoints name no run that saves there. Give the job's --run-dir."
        elif not names or "logs" in names:
            contents += (
                " If the job has just been launched, try again once it starts its workers. "
                "Otherwise it has never started: ask the scheduler why (`squeue`, `kubectl get "
                "pods`), and read the nodes' output."
            )
        raise ValueError(
            f"{run_dir} is not a run directory: {JOURNAL} is missing or empty.{contents}"
        )
    return RunReader(run_dir)


def status_now(stats: JobStats, run_dir: Path) -> JobStatus:
    """Return the job's status as of now, or as of the latest journal entry if that is later.

    The journal uses the clock of the job's host, which may be ahead of this host's.
    """
    return _status_now(stats, run_dir, read_config(run_dir))


def _status_now(stats: JobStats, run_dir: Path, config: Mapping[str, Any]) -> JobStatus:
    steps = config.get("train", {}).get("steps")
    status = job_status(stats, max(HostClocks("").wall(), stats.last_at), steps)
    together = config.get("megatron", {}).get("replicas_together", 1)
    groups = math.ceil(config.get("parallel", {}).get("min_replicas", 1) / together)
    # A node that fails to join a job that trains may leave a note too.
    is_down = status.condition in (*ENDED, Condition.SILENT, Condition.STARTING)
    why = why_not_started(run_dir) if is_down else ""
    status = replace(status, fewest_replicas=groups * together, not_started=why or None)
    status = replace(status, name=run_name(status.job, run_dir, config))
    if status.updated_settings.get("notify.command", config.get("notify", {}).get("command")):
        status = replace(status, notify_problem=notify_problem(run_dir, HostClocks("").wall()))
    status = replace(status, warnings=read_warnings(run_dir, HostClocks("").wall()))
    status = replace(status, resume_command=resume_command(run_dir))
    status = replace(status, flag_changes=tuple(stats.flags.changes(config)))
    return without_secrets(status, _secrets(stats, config))


def _secrets(stats: JobStats, config: Mapping[str, Any]) -> Collection[str]:
    return secrets_of_config(config) | secrets_of_config(stats.updated)


def exit_code(status: JobStatus, now: float) -> int:
    """Return the exit code of `everstep status`, which is higher the more urgent the job is."""
    if status.condition is Condition.SILENT:
        return SILENT_EXIT_CODE
    return EXIT_CODES[attention_for(status, now).urgency]


def json_of(status: JobStatus) -> str:
    """Return the status as `everstep status --json` prints it."""
    fields = msgspec.to_builtins(status)
    fields["incidents"] = [incident.as_json() for incident in status.incidents]
    attention = attention_for(status, HostClocks("").wall())
    return msgspec.json.encode({**fields, "attention": attention}).decode()


def watched(
    status: JobStatus, read: Callable[[], JobStatus], *, verbose: bool = False
) -> Iterator[JobStatus]:
    """Show and yield each new status until the job ends.

    A terminal gets a table. Any other output gets one line per change.
    """
    output = console()
    shown = ""
    with Live(console=output, auto_refresh=False) as live:
        while True:
            step, progress = newest_step(status)
            stats = line_of(progress)
            if not stats and step >= 0:
                stats = step_name(step)
            why = "" if status.condition is Condition.STEPPING else status.reason
            line = "  ".join(filter(None, (f"[{status.name}] {status.state}", stats, why)))
            if output.is_interactive:
                live.update(render(status, verbose=verbose), refresh=True)
            elif line != shown:
                print(shown := line, flush=True)
            yield status
            if status.condition in ENDED:
                return
            time.sleep(WATCH_SECONDS)
            status = read()


def render(status: JobStatus, *, verbose: bool = False) -> Table:
    """Return the status as a table."""
    state = "not started" if status.not_started else status.state
    title = Text(f"{status.name}: {state}", style="table.title")
    table = Table(show_header=False, box=None, title=title, title_justify="left")
    table.add_column(no_wrap=True)
    # A host name or a path that is cut off would be useless.
    table.add_column(overflow="fold")
    for name, text in status_rows(status, HostClocks("").wall(), verbose=verbose):
        table.add_row(name, Text(text))
    return table
