"""Brings the run's goodput and incidents to TensorBoard and W&B, from the files that status reads.

A thread of the last rank does all reading and writing. An incident's line is complete only some
iterations after it, so it cannot take the path of a curve: Megatron's event files are cut when
iterations repeat, and W&B takes no earlier step. TensorBoard thus gets it in a folder of its own,
which is never cut, and W&B in the run's summary, where a key has one value however often it is set.
"""

from __future__ import annotations

import html
import json
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.incident import time_of_day
from everstep.elastic.run_files.incident_history import KEPT, TOGETHER_SECONDS
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.redaction import redacted, secrets_of_config
from everstep.elastic.run_files.time_breakdown import goodput

READ_SECONDS = 5.0
"""The pause between two reads, each of which opens three files on shared storage."""
RETRY_SECONDS = 60.0
"""The pause after an error. It is long, because each try may leave an empty event file."""
STOP_SECONDS = 2.0
"""The time that the end of the script, or of a plan, waits for the thread."""
WRITTEN = "logs/loggers/incidents.json"
"""The run's file with the latest texts that TensorBoard has, by their tags."""


class Line(NamedTuple):
    """The text about an incident or a rollback, and where it belongs."""

    at: float
    iteration: int
    text: str


class _Stats(CachedStats):
    def save(self) -> None:
        """Leave the cache to the leader. During a save, it would pass for a file of the script."""


class RunFollower:
    """Follows the run in `run_dir` during a plan that has `gpus` in use, by the job's clock."""

    def __init__(self, run_dir: Path, gpus: int, now: Callable[[], float]) -> None:
        self._run_dir = run_dir
        self._gpus = gpus
        self._now = now
        self._stats: _Stats | None = None
        self._goodput: float | None = None
        self._trained_at = 0.0
        self._in_tensorboard: dict[str, str] | None = None
        self._in_wandb: dict[str, str] = {}
        self._thread: threading.Thread | None = None
        self._is_over = threading.Event()
        self._reads_at_end = False
        self._has_warned = False

    def start(self, tensorboard_dir: str | None, wandb_run: Any) -> None:
        """Begin to follow the run for those loggers that are not None."""
        if self._thread is None:
            loggers = tensorboard_dir, wandb_run
            self._thread = threading.Thread(None, self._follow, "incidents", loggers, daemon=True)
            self._thread.start()

    def stop(self, *, after_reading: bool) -> None:
        """End the thread. A last read is of use only if no plan follows, which would do it too."""
        if self._thread is not None and not self._is_over.is_set():
            self._reads_at_end = after_reading
            self._is_over.set()
            self._thread.join(STOP_SECONDS)

    def take_scalars(self) -> dict[str, float]:
        """Return the next points. Each goodput is returned once, so an outage leaves a gap."""
        points: dict[str, float] = {"everstep/gpus_in_use": self._gpus}
        if self._goodput is not None:
            points["everstep/goodput"] = self._goodput
            self._goodput = None
        return points

    def _follow(self, tensorboard_dir: str | None, wandb_run: Any) -> None:
        pause = 0.0
        while not self._is_over.wait(pause):
            pause = READ_SECONDS if self.poll(tensorboard_dir, wandb_run) else RETRY_SECONDS
        if self._reads_at_end:
            self.poll(tensorboard_dir, wandb_run)

    def poll(self, tensorboard_dir: str | None, wandb_run: Any) -> bool:
        """Read the run's new lines, log its new incidents, and return whether that has worked."""
        try:
            self._stats = self._stats or _Stats(self._run_dir)
            stats = self._stats.read(self._now())
            now = max(self._now(), stats.last_at)
            # Without new steps the files may be out of date, and the time would count as lost.
            if stats.trained_at != self._trained_at:
                self._trained_at = stats.trained_at
                self._goodput = goodput(stats.time_breakdown.seconds(now))
            lines = dict(_lines_by_tag(stats, now))
            if wandb_run is not None:
                self._log_to_wandb(wandb_run, lines, stats)
            if tensorboard_dir is not None:
                self._log_to_tensorboard(tensorboard_dir, lines, stats)
        except Exception as error:  # The loggers raise errors of their own.
            if not self._has_warned:
                self._has_warned = True
                say(
                    "WARNING: Cannot log the goodput and incidents to TensorBoard or "
                    f"W&B: {error}. Training continues, and `everstep status` shows them.",
                    err=True,
                )
            return False
        return True

    def _log_to_wandb(self, run: Any, lines: dict[str, Line], stats: JobStats) -> None:
        if new := self._unlogged(lines, self._in_wandb, stats):
            run.summary.update(new)
            self._in_wandb = _texts_of(lines)

    def _log_to_tensorboard(self, folder: str, lines: dict[str, Line], stats: JobStats) -> None:
        from torch.utils.tensorboard.writer import SummaryWriter

        record = self._run_dir / WRITTEN
        if self._in_tensorboard is None:
            self._in_tensorboard = _read_texts(record)
        if new := self._unlogged(lines, self._in_tensorboard, stats):
            open_writer: Any = SummaryWriter
            with open_writer(f"{folder}/incidents") as writer:
                for tag, text in new.items():
                    line = lines[tag]
                    # The underscore sorts it before the hundreds of texts with Megatron's flags.
                    writer.add_text(f"_{tag}", _as_markdown(text), line.iteration, line.at)
            self._in_tensorboard = _texts_of(lines)
            replace_file(record, json.dumps(self._in_tensorboard).encode())

    def _unlogged(
        self, lines: dict[str, Line], known: dict[str, str], stats: JobStats
    ) -> dict[str, str]:
        """Return the new texts, without the secrets that status hides.

        If an incident has recurred or got another outcome, its text replaces the `known` one.
        """
        new = {tag: line.text for tag, line in lines.items() if line.text != known.get(tag)}
        if not new:
            return {}
        secrets = secrets_of_config(read_config(self._run_dir)) | secrets_of_config(stats.updated)
        return redacted(new, secrets)


def _lines_by_tag(stats: JobStats, now: float) -> Iterator[tuple[str, Line]]:
    """Yield the lines that are complete.

    Each has its own tag, because TensorBoard shows only ten texts of a tag, and one for a step.
    """
    resumed_at = stats.plan.resume_step if stats.plan else 0
    lines = []
    for incident in stats.history.incidents[-KEPT:]:
        iteration = resumed_at if incident.step is None else incident.step + 1
        # A warning may yet turn out to be the first sign of a failure.
        is_early = not incident.stopped_training and now < incident.at + TOGETHER_SECONDS
        text = "" if incident.is_open or is_early else str(incident)
        lines.append(Line(incident.at, iteration, text))
    lines += [Line(it.at, it.resume_step, _rollback_text(it)) for it in stats.spikes.recent]
    seen = Counter[str]()
    for line in sorted(lines, key=lambda line: line.at):
        tag = f"incidents/{time_of_day(line.at)}"
        seen[tag] += 1
        if line.text:
            yield (tag if seen[tag] == 1 else f"{tag} ({seen[tag]})"), line


def _rollback_text(entry: RollbackEntry) -> str:
    target = f"iteration {entry.resume_step}" if entry.resume_step else "the start"
    if entry.request:
        text = f"The job rolled back to {target} on request."
    else:
        text = f"The job rolled back from iteration {entry.step + 1} to {target}: {entry.reason}."
    if entry.skipped:
        parts = (f"{it.start + 1}-{it.stop}" if len(it) > 1 else it.stop for it in entry.skipped)
        text += f" Skipped iterations: {', '.join(map(str, parts))}."
    return f"{time_of_day(entry.at)}: {text}"


def _texts_of(lines: dict[str, Line]) -> dict[str, str]:
    return {tag: line.text for tag, line in lines.items()}


def _read_texts(record: Path) -> dict[str, str]:
    with suppress(FileNotFoundError, ValueError):
        return dict(json.loads(record.read_bytes()))
    return {}


def _as_markdown(text: str) -> str:
    """Escape what TensorBoard would drop from an error, as in `<class 'X'>` or `__init__`."""
    return re.sub(r"[\\`*_\[]", r"\\\g<0>", html.escape(text, quote=False))
