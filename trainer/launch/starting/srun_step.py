"""What a script's job gets from Slurm if srun has started it without --slurm.

Its batch script was written for torchrun, so nothing here ends the job or changes its exit code.

The checkpoint before the time limit is skipped if --exit-duration-in-mins leaves three quarters of
checkpoint.grace_seconds for the script's own save, or if it would lack files that the script saves
itself.
"""

from __future__ import annotations

import math
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from everstep.elastic.allocation import slurm
from everstep.elastic.allocation.slurm_stops import URGENT_FRACTION
from everstep.elastic.allocation.time_limit import UNKNOWN, TimeLimit
from everstep.elastic.config.manual import MANUAL
from everstep.elastic.launch.requests import hand_in
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.protocol.messages import TimeLimitNear
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.store.job_clock import HostClocks

LOOK_SECONDS = 5.0
WITH_THE_OPTION = (
    f"With --slurm and the batch script of {MANUAL}/slurm.md#the-batch-script, this job would also "
    "requeue itself, replace lost or broken nodes, and leave those that Slurm drains."
)


def spans_job(environment: Mapping[str, str], nodes: int) -> bool:
    """Return whether this process is in an srun step that has as many `nodes` as its job."""
    return "SLURM_JOB_ID" in environment and environment.get("SLURM_STEP_NUM_NODES") == str(nodes)


def exit_seconds(arguments: Sequence[str]) -> float:
    """Return the time after which Megatron's flags make the script save and exit by itself."""
    minutes = re.findall(r"--exit-duration-in-mins[ =](\d+)", " ".join(arguments))
    return 60.0 * int(minutes[-1]) if minutes and int(minutes[-1]) else math.inf


def advice(environment: Mapping[str, str]) -> Iterator[str]:
    """Yield the lines about the batch script. An interactive shell (srun --pty) has none."""
    if "SLURM_PTY_WIN_ROW" not in environment:
        yield from (f"WARNING: {warning}" for warning in slurm.missing_options(environment))
        yield WITH_THE_OPTION


@dataclass
class SaveBeforeLimit:
    """Asks the job in `run_dir` for one checkpoint before each time limit that it comes near."""

    limit: TimeLimit
    run_dir: Path
    grace_seconds: float
    exit_seconds: float
    poll_seconds: float | None
    """The time between two questions to Slurm while the limit is far, if this node asks any."""
    _polled_at: float = field(default=0.0, init=False)
    _saved_for: int = field(default=0, init=False)

    def look(self) -> bool:
        """Ask for the checkpoint if it is due, and return whether it was. Raises OSError."""
        limit = self.limit
        if self._is_due() or limit.used >= self._polled_at + (self.poll_seconds or math.inf):
            self._polled_at = limit.used
            limit.refresh()
        if not self._is_due():
            return False
        hand_in(self.run_dir, TimeLimitNear(limit.end_time))
        self._saved_for = limit.end_time
        return True

    def _is_due(self) -> bool:
        limit = self.limit
        save_seconds = (1 - URGENT_FRACTION) * self.grace_seconds
        exits_in_time = self.exit_seconds + save_seconds <= limit.used + limit.left
        # scancel moves the limit to the present.
        is_near = limit.left > 0 and limit.is_near(self.grace_seconds)
        return is_near and not exits_in_time and limit.end_time != self._saved_for


@contextmanager
def following_step(
    run: RunSpec,
    poll_seconds: float | None,
    say: Callable[[str], None],
    *,
    nodes: int,
    is_first: bool,
) -> Iterator[None]:
    """Warn, and save before the time limit, in a `with` block on a node that has a controller."""
    is_over = threading.Event()

    def follow() -> None:
        errors = ErrorLog(run.logs)
        with errors.contained("Checking the batch script"):
            for line in advice(os.environ) if is_first else ():
                say(line)
        if not run.checkpoint.is_on:
            return
        limit = TimeLimit(os.environ, HostClocks(""))
        limit.refresh()
        if is_first and not limit.is_known:
            say(f"WARNING: {UNKNOWN}")
        save = SaveBeforeLimit(
            limit,
            run.run_dir,
            run.checkpoint.grace_seconds,
            exit_seconds(run.notify.arguments if run.notify else ()),
            poll_seconds if is_first else None,
        )
        while not is_over.wait(LOOK_SECONDS):
            with errors.contained("Watching the time limit"):
                if save.look():
                    say("The time limit is near, so the job asks for a checkpoint and trains on.")

    if spans_job(os.environ, nodes):
        # This thread is never joined, because Slurm or the file system may hang.
        threading.Thread(target=follow, name="srun-step", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()
