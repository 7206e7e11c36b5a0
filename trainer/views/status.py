"""`everstep status`: the state of a job, read from its run directory or from its store."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from rich.live import Live
from rich.table import Table
from rich.text import Text

from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.bans import Source
from everstep.elastic.protocol.recovery_checks import RecoveryKind
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.job_stats import ENDED, Condition, JobStats
from everstep.elastic.run_files.progress import Progress
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import JobStatus, job_status
from everstep.elastic.store.job_clock import HostClocks
from everstep.health.formatting import counted, duration, gist
from everstep.trainer.views.console import console
from everstep.trainer.views.progress_text import (
    delays_of,
    guest_of,
    line_of,
    no_guests,
    progress_rows,
    replicas_of,
    size_of,
    snapshots_of,
)
from everstep.trainer.views.recoveries_text import stage_times, what_was_kept
from everstep.trainer.views.spikes_text import spike_rows

if TYPE_CHECKING:
    from everstep.trainer.config.run import RunConfig

WATCH_SECONDS = 2.0
SHOWN_GPUS = 32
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
    """A reader of the status of a run directory. Raises ValueError if the directory has no run."""

    def __init__(self, run_dir: Path) -> None:
        open_run(run_dir)
        self._run_dir, self.stats = run_dir, CachedStats(run_dir)

    def read(self) -> JobStatus:
        """Read the new lines of the run's files and return the current status.

        Raises NewerJournal if a newer version of everstep wrote the journal.
        """
        stats = self.stats.read(HostClocks("").wall())
        if not stats.last_at:
            raise ValueError(f"The journal in {self._run_dir} has no entry that can be read.")
        return status_now(stats, self._run_dir)


def read_store(config: RunConfig) -> JobStatus:
    """Return the status of a multi-node job from its store.

    Raises ValueError or RuntimeError if the job has no store or no status there.
    """
    from everstep.elastic.launch.stored_status import stored_status
    from everstep.elastic.store.open import open_store
    from everstep.trainer.model.megatron_shape import obstacles_of

    if not config.store.endpoints:
        raise ValueError(
            f"Job {config.job} has no store that can be queried, because store.endpoints is not "
            "set. Give its run directory instead."
        )

    obstacles = obstacles_of(config) if config.on_megatron_loop else None

    async def read() -> JobStatus:
        async with open_store(config.store, Path(os.devnull)) as store:
            return await stored_status(store, config.job, HostClocks("").wall(), obstacles)

    return asyncio.run(read())


def open_run(run_dir: Path) -> RunReader:
    """Return a reader for a run directory. Raises ValueError if the directory has no run."""
    journal = run_dir / JOURNAL
    if not journal.exists() or not journal.stat().st_size:
        names = sorted(path.name for path in run_dir.iterdir()) if run_dir.is_dir() else []
        contents = f" The directory contains {', '.join(names[:10])}." if names else ""
        if runs := [str(run_dir / name) for name in names if (run_dir / name / JOURNAL).exists()]:
            contents = f" Did you mean {' or '.join(runs[:10])}?"
        elif not names or "logs" in names:
            contents += " If the job has just been launched, try again once it starts its workers."
        raise ValueError(
            f"{run_dir} is not a run directory: {JOURNAL} is missing or empty.{contents}"
        )
    return RunReader(run_dir)


def status_now(stats: JobStats, run_dir: Path) -> JobStatus:
    """Return the job's status as of now, or as of the latest journal entry if that is later.

    The journal uses the clock of the job's host, which may be ahead of this host's.
    """
    steps = read_config(run_dir).get("train", {}).get("steps")
    return job_status(stats, max(HostClocks("").wall(), stats.last_at), steps)


def watched(status: JobStatus, read: Callable[[], JobStatus]) -> Iterator[JobStatus]:
    """Show and yield each new status until the job ends.

    A terminal gets a table. Any other output gets one line per change.
    """
    output, shown = console(), ""
    with Live(console=output, auto_refresh=False) as live:
        while True:
            step, progress = _newest(status)
            stats = line_of(progress) or (f"step {step}" if step >= 0 else "")
            why = "" if status.condition is Condition.STEPPING else status.reason
            line = "  ".join(filter(None, (f"[{status.job}] {status.condition}", stats, why)))
            if output.is_interactive:
                live.update(render(status), refresh=True)
            elif line != shown:
                print(shown := line, flush=True)
            yield status
            if status.condition in ENDED:
                return
            time.sleep(WATCH_SECONDS)
            status = read()


def _newest(status: JobStatus) -> tuple[int, Progress | None]:
    """Return the newest step, committed or not, and the progress up to it."""
    trained, progress = status.trained, status.progress
    return trained.step if trained else status.step, progress.up_to(trained) if progress else None


def render(status: JobStatus) -> Table:
    """Return the status as a table."""
    table = Table(show_header=False, box=None, title=f"{status.job}: {status.condition}")
    for name, text in _rows(status, HostClocks("").wall()):
        table.add_row(name, Text(text))
    return table


def _rows(status: JobStatus, now: float) -> Iterator[tuple[str, str]]:
    if status.since is not None:
        yield "since", f"{duration(max(0.0, now - status.since))}: {status.reason}"
    else:
        yield "reason", status.reason
    is_megatrons = status.loop == "megatron"
    if is_megatrons and status.sees_steps:
        yield "loop", "Megatron's training loop"
    if status.protection is not None:
        yield "protection", status.protection.description
    for kind, outcome in status.recovery_checks.items():
        yield "recovery check", f"{RecoveryKind(kind).phrase}: {outcome.replace('_', ' ')}"
    if status.leader is not None or status.standbys:
        others = f" (standby: {', '.join(status.standbys)})" if status.standbys else ""
        yield "leader", f"{status.leader or 'none'}{others}"
    if status.last_commit_at is not None:
        ago = duration(max(0.0, now - status.last_commit_at))
        step, progress = _newest(status)
        stats = {"step": str(step)} | progress_rows(progress, status.loop)
        when = f"committed {ago} ago"
        if status.trained is not None:
            when = f"trained {duration(max(0.0, now - status.trained.at))} ago"
            stats["committed"] = f"step {status.step}, which ended {ago} ago"
        stats["step"] += f" (from 0), {when}, generation {status.generation}"
        yield from (stats | delays_of(status.progress, status.slowest_nodes)).items()
    if status.update_problem:
        yield "last update", status.update_problem
    if status.replicas or status.wanted_replicas:
        size = status.replicas or len(status.degrees)
        yield "size", size_of(size, status.wanted_replicas, status.wanted_reason)
    if not status.sees_steps:
        yield "layout", f"{counted(len(status.degrees), 'rank')}, generation {status.generation}"
    elif status.degrees and is_megatrons:
        yield "layout", replicas_of(status.degrees, status.guests)
        for guest in few(map(guest_of, status.guests)):
            yield "guest", guest
        if status.why_no_guests:
            yield "no guests", no_guests(status.why_no_guests)
        copies, interval = status.snapshot_copies, status.snapshot_interval
        cause = status.snapshot_interval_cause
        yield "snapshots", snapshots_of(copies, interval, status.why_no_snapshots, cause)
        if copies and status.snapshot_buffers:
            cost = f"{copies * status.snapshot_buffers} copies of the state in host memory"
            if status.snapshot_overhead is not None:
                cost += f", and {status.snapshot_overhead:.2%} more time per step"
            yield "snapshot cost", cost
    elif status.degrees:
        shown = "+".join("/".join(map(str, stages)) for stages in status.degrees)
        yield "TP by replica", shown
        if status.ep_groups:
            yield "slots by EP group", "+".join(map(str, status.ep_groups))
    if is_megatrons:
        guests = {f"replica {replica}" for guest in status.guests for replica in guest.replicas}
        damaged = dict.fromkeys(" ".join(place.split()[:2]) for place in status.vacant)
        if dropped := [replica for replica in damaged if replica not in guests]:
            yield "dropped", ", ".join(few(dropped))
    elif status.vacant:
        yield "vacant", ", ".join(few(status.vacant))
    if status.spares:
        warm = f" ({len(status.warm_spares)} warm)" if status.warm_spares else ""
        yield "spare", ", ".join(few(status.spares)) + warm
    if (recovery := status.last_recovery) is not None:
        yield "last recovery", f"kept {what_was_kept(recovery)} ({stage_times(recovery)})"
        if recovery.reasons:
            yield "why not more", "; ".join(recovery.reasons)
    if sizes := Counter(status.nvlink_domains.values()):
        alike = Counter(sizes.values()).most_common()
        yield "NVLink domains", ", ".join(f"{n} of {counted(size, 'node')}" for size, n in alike)
    yield from (("lost GPU", text) for text in _lost_gpus(status, now))
    for trouble in status.pods:
        yield "pod", trouble
    for gpu in status.quarantined:
        left = duration(max(0.0, gpu.release_at - now))
        yield "quarantined", f"{gpu.device} for another {left}: {gpu.reason}"
    yield from _policy_rows(status, now)
    if status.goodput is not None:
        hour = status.goodput_last_hour
        last = f", {hour:.1%} in the last hour" if hour is not None else ""
        yield "goodput", f"{status.goodput:.1%}{last}"
    if status.checkpoint is not None and status.checkpoint_age_seconds is not None:
        ago = duration(status.checkpoint_age_seconds)
        name = f" (iter_{status.checkpoint + 1:07})" if is_megatrons else ""
        yield "checkpoint", f"step {status.checkpoint}{name}, saved {ago} ago"
    if status.failed_saves:
        yield "failed saves", f"{status.failed_saves} in a row: {status.save_error}"
    if ranked := [each for each in status.slowest_devices.items() if each[1] > 1.0][:3]:
        ratios = ", ".join(f"{device} {ratio:.2f} x" for device, ratio in ranked)
        yield "slowest GPUs", f"{ratios} (compute time relative to peers)"
    for straggler in few(status.stragglers):
        yield "straggler", straggler
    yield from spike_rows(status)
    if status.hang is not None:
        yield "last hang", status.hang
    if status.script_error is not None:
        yield "script error", status.script_error
    for failure in status.failures:
        what = f"{failure['kind']} of {failure['device'] or 'the program'}"
        if failure["at_step"] is not None:
            what += f" in step {failure['at_step']}"
        # A status from the store has no line, because the store does not record the recovery.
        line = failure.get("line", f"{what}: {failure['reason']}")
        yield "failure", line + (f" (host {failure['host']})" if "host" in failure else "")
    for failure in status.failures[-1:]:
        yield from (("", f"> {line}") for line in failure.get("log", ()))


def _policy_rows(status: JobStatus, now: float) -> Iterator[tuple[str, str]]:
    if status.condition in ENDED:
        return
    if status.repeated_failure and status.repeated_failure not in status.reason:
        yield "keeps failing", status.repeated_failure
    for ban in status.bans:
        if ban.source is Source.QUARANTINE and status.quarantined:
            continue
        how_long = ""
        if ban.until is not None:
            how_long = f" for another {duration(max(0.0, ban.until - now))}"
        elif ban.recoveries == 1:
            how_long = " for one more recovery"
        elif ban.recoveries:
            how_long = f" for {ban.recoveries} more recoveries"
        if ban.is_in_use:
            how_long += ", but in use because the job has no others"
        yield "banned", f"{ban.what}{how_long}: {ban.explanation}"


def _lost_gpus(status: JobStatus, now: float) -> Iterator[str]:
    for gpu in status.lost_gpus[:SHOWN_GPUS]:
        where = (f" on {gpu.host}" if gpu.host else "") + (f" ({gpu.uuid})" if gpu.uuid else "")
        when = f", {duration(max(0.0, now - gpu.since))} ago" if gpu.since else ""
        yield f"{gpu.device}{where}{when}: {gist(gpu.reason)}"
    if more := status.lost_gpus[SHOWN_GPUS:]:
        yield f"and {len(more)} more, which --json lists"
