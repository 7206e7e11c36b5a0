"""Measures the time to a job's next step after a cold start, a restart, and an in-process rollback.

A job is started, and killed entirely once it has saved a checkpoint. The same command then restarts
it. Both times run from the command to the first committed step.

In another job, both replicas repeatedly lose the same slot, so that no worker holds that slot's
state. There the time runs from the first of the two failures.
"""

from __future__ import annotations

import json
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from everstep.trainer.selftest.commands import (
    DEMO_CONFIG,
    RunError,
    command,
    everstep_command,
    log_tail,
    run_everstep,
)
from everstep.trainer.selftest.offspring import no_offspring

POLL_SECONDS = 0.02
FIRST_FAULT, FAULT_SPACING, HEAL_STEPS = 8, 12, 3
"""Steps until the first loss, between two losses, and until a lost device may return."""

ENDLESS = ("train.steps=1000000", "checkpoint.every_steps=2")


@dataclass(frozen=True, slots=True)
class Restart:
    """Seconds to the first committed step, after a cold start and after a restart."""

    cold: float
    again: float


def restart(overrides: Sequence[str], run_dir: Path, limit_seconds: float) -> Restart:
    """Start a job, kill it, and start it again.

    Raises RunError if a start has no committed step and checkpoint within `limit_seconds`.
    """
    run_dir.mkdir(parents=True)
    settings = (*ENDLESS, *overrides)

    def is_saved() -> bool:
        return any(run_dir.glob("checkpoints/*/manifest.json"))

    cold = _seconds_to_step(settings, run_dir, 1, is_saved, limit_seconds)
    again = _seconds_to_step(settings, run_dir, 2, is_saved, limit_seconds)
    if not any(entry["event"] == "restored" for entry in _journal(run_dir)):
        raise RunError("The job started from scratch, although it had a checkpoint.")
    return Restart(cold, again)


def restore(
    overrides: Sequence[str], runs: int, run_dir: Path, limit_seconds: float
) -> list[float]:
    """Kill a slot in both replicas `runs` times, and return the seconds to each next committed
    step.

    Raises RunError if the job does not survive.
    """
    faults = [
        {
            "at_step": step,
            "heal_at_step": step + HEAL_STEPS,
            "phase": "backward",
            "kind": "sigkill",
            "target": {"replica": replica, "slot": number % 2},
        }
        for number in range(runs)
        for step in (FIRST_FAULT + number * FAULT_SPACING,)
        for replica in range(2)
    ]
    settings = (
        *overrides,
        f"train.steps={FIRST_FAULT + runs * FAULT_SPACING}",
        "checkpoint.every_steps=2",
        # Every device fails repeatedly here, and must not be excluded for that.
        "health.flap_window_seconds=0.001",
        "health.quarantine_seconds=0.001",
    )
    summary = run_everstep(DEMO_CONFIG, settings, faults, run_dir, limit_seconds).summary
    if len(summary["restores"]) != runs:
        raise RunError(f"Expected {runs} rollbacks, but the job had these: {summary['restores']}")
    seconds: dict[int, float] = defaultdict(float)
    for failure in summary["failures"]:
        step = failure["at_step"]
        seconds[step] = max(seconds[step], failure["recover_seconds"])
    return list(seconds.values())


def _seconds_to_step(
    settings: Sequence[str],
    run_dir: Path,
    start: int,
    may_end: Callable[[], bool],
    limit_seconds: float,
) -> float:
    """Run the job for the `start`th time until `may_end`, kill it, and return its startup
    seconds."""
    log = run_dir.with_suffix(f".{start}.log")
    with no_offspring():
        began = time.monotonic()
        with command(everstep_command(DEMO_CONFIG, settings, run_dir), log) as process:
            while not (len(_steps_resumed(run_dir)) == start and may_end()):
                if process.poll() is not None or time.monotonic() > began + limit_seconds:
                    raise RunError(
                        f"The job committed no step or saved no checkpoint:\n{log_tail(log)}"
                    )
                time.sleep(POLL_SECONDS)
            process.kill()
            process.wait()
    return _steps_resumed(run_dir)[-1] - began


def _steps_resumed(run_dir: Path) -> list[float]:
    """Return when the first step of each start was committed, by this host's monotonic clock."""
    found = []
    booted_at = 0.0
    for entry in _journal(run_dir):
        # Each start of the job has a clock of its own.
        booted_at = entry.get("booted_at", booted_at)
        if entry["event"] == "resumed":
            found.append(entry["at"] - booted_at)
    return found


def _journal(run_dir: Path) -> list[dict[str, Any]]:
    file = run_dir / "journal.jsonl"
    # The last line may be incomplete.
    text = file.read_text().rpartition("\n")[0] if file.exists() else ""
    return [json.loads(line) for line in text.splitlines()]
