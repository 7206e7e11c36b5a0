"""`everstep status`: how a job is doing, from the files of its run or from its store."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from rich.live import Live
from rich.table import Table
from rich.text import Text

from everstep.elastic.planning.explain import few
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.job_stats import ENDED, Condition, JobStats
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import JobStatus, job_status
from everstep.elastic.store.job_clock import HostClocks
from everstep.health.formatting import duration
from everstep.trainer.views.console import console
from everstep.trainer.views.progress_text import (
    delays_of,
    figures_of,
    guest_of,
    line_of,
    no_guests,
    replicas_of,
    size_of,
    snapshots_of,
)

if TYPE_CHECKING:
    from everstep.trainer.config.run import RunConfig

WATCH_SECONDS = 2.0
EXIT_CODES = {
    Condition.STEPPING: 0,
    Condition.COMPLETED: 0,
    Condition.SAVED: 0,
    Condition.STARTING: 1,
    Condition.RECOVERING: 1,
    Condition.DEGRADED: 1,
    Condition.WAITING_FOR_DATA: 1,
    Condition.RUNNING_CALLBACK: 1,
    Condition.HALTED: 3,
    Condition.FAILED: 3,
    Condition.INTERRUPTED: 3,
    Condition.RESUME_TO_DISAMBIGUATE: 3,
    Condition.FAILED_ON_RESULT_VALIDATION: 3,
    Condition.SILENT: 4,
}


class StatusReader:
    """The status of the run in a directory. Raises ValueError if there is none."""

    def __init__(self, run_dir: Path) -> None:
        open_run(run_dir)
        self._run_dir, self.figures = run_dir, CachedStats(run_dir)

    def read(self) -> JobStatus:
        """The status now; reads what is new. Raises NewerJournal."""
        figures = self.figures.read(HostClocks("").wall())
        if not figures.last_at:
            raise ValueError("the run's journal has no entry that can be read")
        return status_now(figures, self._run_dir)


def read_store(config: RunConfig) -> JobStatus:
    """The status of a job on many hosts. Raises ValueError, or RuntimeError, if there is none."""
    from everstep.elastic.launch.stored_status import stored_status
    from everstep.elastic.store.open import open_store

    if not config.store.endpoints:
        raise ValueError(
            f"job {config.job} has no store that others reach (store.endpoints); give the "
            "directory of its run instead"
        )

    async def read() -> JobStatus:
        async with open_store(config.store, Path(os.devnull)) as store:
            return await stored_status(store, config.job, HostClocks("").wall())

    return asyncio.run(read())


def open_run(run_dir: Path) -> RunReader:
    """A reader of the run in a directory. Raises ValueError if there is none."""
    journal = run_dir / JOURNAL
    if not journal.exists() or not journal.stat().st_size:
        there = sorted(each.name for each in run_dir.iterdir()) if run_dir.is_dir() else []
        instead = f", but {', '.join(there[:10])}" if there else ""
        raise ValueError(f"{run_dir} has no run: there is no {JOURNAL} with an entry{instead}")
    return RunReader(run_dir)


def status_now(figures: JobStats, run_dir: Path) -> JobStatus:
    """The status now; not before the newest entry, as the job's clock is that of its host."""
    steps = read_config(run_dir).get("train", {}).get("steps")
    return job_status(figures, max(HostClocks("").wall(), figures.last_at), steps)


def watched(status: JobStatus, read: Callable[[], JobStatus]) -> Iterator[JobStatus]:
    """Show and yield each status until the job ends: a table on a terminal, and elsewhere a line
    whenever it differs from the one before."""
    output, shown = console(), ""
    with Live(console=output, auto_refresh=False) as live:
        while True:
            figures = line_of(status.progress) or (
                f"step {status.step}" if status.step >= 0 else ""
            )
            why = "" if status.condition is Condition.STEPPING else status.reason
            line = "  ".join(filter(None, (f"[{status.job}] {status.condition}", figures, why)))
            if output.is_interactive:
                live.update(render(status), refresh=True)
            elif line != shown:
                print(shown := line, flush=True)
            yield status
            if status.condition in ENDED:
                return
            time.sleep(WATCH_SECONDS)
            status = read()


def render(status: JobStatus) -> Table:
    """The status for a terminal."""
    table = Table(show_header=False, box=None, title=f"{status.job}: {status.condition}")
    for name, text in _rows(status, HostClocks("").wall()):
        table.add_row(name, Text(text))
    return table


def _rows(status: JobStatus, now: float) -> Iterator[tuple[str, str]]:
    if status.since is not None:
        yield "since", f"{duration(max(0.0, now - status.since))}: {status.reason}"
    else:
        yield "why", status.reason
    is_megatrons = status.loop == "megatron"
    if is_megatrons:
        yield "loop", "Megatron's own"
    if status.leader is not None or status.standbys:
        others = f"; {', '.join(status.standbys)} stand by" if status.standbys else ""
        yield "leader", f"{status.leader or 'none'}{others}"
    if status.last_commit_at is not None:
        ago = duration(max(0.0, now - status.last_commit_at))
        figures = {"step": str(status.step)} | figures_of(status.progress, status.loop)
        figures["step"] += f" (from 0), committed {ago} ago, generation {status.generation}"
        yield from (figures | delays_of(status.progress, status.slowest_nodes)).items()
    if status.replicas or status.wanted_replicas:
        size = status.replicas or len(status.degrees)
        yield "size", size_of(size, status.wanted_replicas, status.wanted_reason)
    if status.degrees and is_megatrons:
        yield "layout", replicas_of(status.degrees, status.guests)
        for guest in few(map(guest_of, status.guests)):
            yield "guest", guest
        if status.why_no_guests:
            yield "no guests", no_guests(status.why_no_guests)
        copies, interval = status.snapshot_copies, status.snapshot_interval
        yield "snapshots", snapshots_of(copies, interval, status.why_no_snapshots)
    elif status.degrees:
        shown = "+".join("/".join(map(str, stages)) for stages in status.degrees)
        ep_groups = f", {'+'.join(map(str, status.ep_groups))} by team" if status.ep_groups else ""
        yield "active slots", f"{shown} by replica{ep_groups}"
    if is_megatrons:
        guests = {f"replica {each}" for guest in status.guests for each in guest.replicas}
        damaged = dict.fromkeys(" ".join(place.split()[:2]) for place in status.vacant)
        if dropped := [replica for replica in damaged if replica not in guests]:
            yield "left out", ", ".join(few(dropped))
    elif status.vacant:
        yield "vacant", ", ".join(few(status.vacant))
    if status.spares:
        yield "spare", ", ".join(few(status.spares))
    for trouble in status.pods:
        yield "pod", trouble
    for each in status.quarantined:
        left = duration(max(0.0, each.release_at - now))
        yield "quarantined", f"{each.device} for {left}: {each.reason}"
    if status.goodput is not None:
        hour = status.goodput_last_hour
        last = f", {hour:.1%} in the last hour" if hour is not None else ""
        yield "goodput", f"{status.goodput:.1%}{last}"
    if status.checkpoint is not None and status.checkpoint_age_seconds is not None:
        ago = duration(status.checkpoint_age_seconds)
        name = f" (iter_{status.checkpoint + 1:07})" if is_megatrons else ""
        yield "checkpoint", f"of step {status.checkpoint}{name}, {ago} ago"
    if ranked := list(status.slowest_devices.items())[:3]:
        yield "by device", ", ".join(f"{device} {each:.2f} x" for device, each in ranked)
    for straggler in few(status.stragglers):
        yield "slow", straggler
    if status.hang is not None:
        yield "last hang", status.hang
    if status.script_error is not None:
        yield "script error", status.script_error
    for failure in status.failures:
        what = f"{failure['kind']} of {failure['device'] or 'the program'}"
        if failure["at_step"] is not None:
            what += f" in step {failure['at_step']}"
        # The store does not know what became of it.
        yield "failure", failure.get("line", f"{what}: {failure['reason']}")
    for failure in status.failures[-1:]:
        yield from (("", f"> {line}") for line in failure.get("log", ()))
