"""Asks for the hooks back, once a command that was tried without them has saved.

The error may have been transient, so a job gets its hooks again at a moment when that loses little.
If it loses them again within a day, it stays without them.

The last rank asks, because Megatron logs there. A logged iteration after the checkpoint shows that
the script has written all its own files, and is not about to exit.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from everstep.elastic.checkpoint.megatron_tracker import DamagedTracker, latest_iteration
from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.messages import Relaunch
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.earlier_run import before_attempt, read_config
from everstep.trainer.config.derived_settings import settings_of_hooks
from everstep.trainer.config.run import RunConfig

POLL_SECONDS: Final = 0.5
HOLD_SECONDS: Final = 24 * 3600.0
"""How long hooks must have lasted since their return, to get another one."""
LEAST_STARTS: Final = 3
"""The rest of the run must take as long as so many starts of the command."""
_LOGGED: Final = re.compile(r"iteration +(\d+)/ *(\d+) \|.*per iteration \(ms\): ([\d.]+)")


class Logged(NamedTuple):
    """An iteration that Megatron has logged, and the time that the rest of the run will take."""

    iteration: int
    seconds_left: float


def last_logged(output: Sequence[str]) -> Logged | None:
    """Return the latest iteration in a command's output."""
    for found in filter(None, map(_LOGGED.search, reversed(output))):
        return Logged(int(found[1]), (int(found[2]) - int(found[1])) * float(found[3]) / 1000)
    return None


def is_good_moment(logged: Logged, saved: int, interval: int, start_seconds: float) -> bool:
    """Return whether a restart loses little, cuts no save short, and is worth its time."""
    is_just_after = 0 < logged.iteration - saved <= interval / 2
    return is_just_after and logged.seconds_left > LEAST_STARTS * start_seconds


def have_failed_again(entries: Sequence[JournalEntry]) -> bool:
    """Return whether the hooks that a journal has last lost had only just come back."""
    has_them = True
    is_again = False
    returned_at = None
    for entry in (it for it in entries if isinstance(it, RestartEntry)):
        if has_hooks(entry) and not has_them:
            returned_at = entry.at
        elif has_them and not has_hooks(entry):
            is_again = returned_at is not None and entry.at < returned_at + HOLD_SECONDS
        has_them = has_hooks(entry)
    return is_again


def await_moment(
    config: RunConfig, run_dir: Path, output: Callable[[], Sequence[str]]
) -> Relaunch | None:
    """Follow a command from its start, and return the request once it is due. This may block."""
    began = time.monotonic()
    save = config.megatron.plain_save
    # If the hooks fail again, the command must be able to take the run over once more.
    if not (config.megatron.error_with_hooks and config.megatron.resumes_by_itself and save):
        return None
    first = latest_iteration(save) or 0
    while not (logged := last_logged(output())):
        time.sleep(POLL_SECONDS)
    start_seconds = time.monotonic() - began
    journal = read_brief_journal(run_dir)
    settings = before_attempt(read_config(run_dir), journal)
    if settings is None or have_failed_again(journal.entries):
        return None
    interval = settings["checkpoint"].get("every_steps") or 0
    while True:
        time.sleep(POLL_SECONDS)
        if (latest := last_logged(output())) is None or latest == logged:
            continue
        logged = latest
        with suppress(OSError, DamagedTracker):
            saved = latest_iteration(save) or 0
            if saved > first and is_good_moment(logged, saved, interval, start_seconds):
                why = f"it has saved iteration {saved} without hooks, and now tries them again"
                return Relaunch(why, settings=json.dumps(settings_of_hooks(settings)))
