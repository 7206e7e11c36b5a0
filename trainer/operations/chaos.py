"""The campaign of ``everstep chaos``, which injects random faults and records their outcomes."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import psutil

from everstep.elastic.faults.campaign import (
    KINDS,
    LACKS,
    LEFT_OUT,
    RECKLESS_WAIVES,
    InjectedFault,
    shuffled,
    tally,
)
from everstep.elastic.linux.system_calls import adopt_orphans, as_child
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.run_files.job_stats import Condition
from everstep.elastic.run_files.output import open_log
from everstep.elastic.run_files.run_dir import STEPS, check_free
from everstep.health.stragglers import LEARNED
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.operations.running_job import LOOK_SECONDS, RunningJob

FORGIVING = (
    "health.quarantine_seconds=0.1",
    "health.quarantine_max_seconds=0.1",
)
"""The setting overrides for a job whose GPUs fail repeatedly on purpose."""


@contextmanager
def started(
    config: Path, overrides: Sequence[str], run_dir: Path, left_over: list[str]
) -> Iterator[RunningJob]:
    """Run a job on this machine during the `with` block, then have it save a checkpoint and stop.

    Processes that the job leaves running are killed, and added to `left_over`. Raises ValueError if
    the job does not start.
    """
    check_free(run_dir)
    # Failures on purpose must not wake anybody.
    settings = (*FORGIVING, *overrides, "notify.command=null")
    command = ["-m", "everstep", "run", str(config), f"--run-dir={run_dir}"]
    adopt_orphans()
    before = psutil.Process().children()
    with os.fdopen(open_log(log := run_dir / "output.log"), "w") as output:
        launcher = subprocess.Popen(
            as_child(sys.executable, *command, *(f"--set={setting}" for setting in settings)),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        while not ((run_dir / STEPS).exists() and (run_dir / STEPS).stat().st_size):
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(LOOK_SECONDS)
                raise ValueError(
                    f"The job did not start. Its output ends with:\n{log.read_text()[-2000:]}"
                )
        yield RunningJob(run_dir)
    finally:
        launcher.terminate()
        launcher.wait()
        orphans = [child for child in psutil.Process().children() if child not in before]
        for process in psutil.wait_procs(orphans, timeout=5)[1]:
            with suppress(psutil.NoSuchProcess):
                left_over.append(" ".join(process.cmdline()))
                process.kill()


@dataclass(slots=True)
class Campaign:
    """A series of random faults, with their outcomes."""

    names: Sequence[str]
    """The kinds of faults to inject."""
    seed: int
    mtbf: float
    """The mean number of seconds from a recovery to the next fault."""
    is_reckless: bool
    """Whether to also inject faults that destroy the last copy of some training state."""
    say: Callable[[str], None]
    history: list[InjectedFault] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)
    left_over: list[str] = field(default_factory=list)
    ended: str = ""
    """A phrase that says why the fault injection ended early, or an empty string."""
    has_failed: bool = False
    _until: float = field(default=0.0, init=False)
    _active: int = field(default=0, init=False)
    """The number of workers that were training before the last fault."""

    def run(self, job: RunningJob, faults: float, seconds: float) -> None:
        """Inject up to `faults` faults within `seconds`. Raises ValueError if none applies."""
        job.require_steps("chaos")
        rng = Random(self.seed)
        until = time.monotonic() + seconds
        self._until = until
        if not self._await_recovery(job):
            return
        for name in shuffled(self._possible(job), rng):
            if len(self.history) >= faults:
                return
            job.wait(lambda: False, min(rng.expovariate(1.0) * self.mtbf, until - time.monotonic()))
            if time.monotonic() > until or not self._await_recovery(job):
                return
            if not self._inject(job, name, rng):
                return

    def _possible(self, job: RunningJob) -> list[str]:
        has = job.has() | (RECKLESS_WAIVES if self.is_reckless else frozenset())
        for name in self.names:
            lacks = (
                [LACKS[need] for need in KINDS[name].needs if need not in has]
                if name in KINDS
                else [LEFT_OUT[name]]
            )
            if lacks:
                self.left_out[name] = lacks[0]
        if possible := [name for name in self.names if name not in self.left_out]:
            return possible
        reasons = "; ".join(dict.fromkeys(self.left_out.values()))
        raise ValueError(
            f"None of these kinds can be injected into this job ({reasons}). Choose other --kinds, "
            "or give --reckless."
        )

    def _inject(self, job: RunningJob, name: str, rng: Random) -> bool:
        """Inject one fault, and return whether the job has fully recovered from it."""
        entry, devices = _drawn(job, name, rng)
        self._active = job.stats.active
        heals_at = entry.get("heal_at_step", 0)
        if max(heals_at, entry.get("at_step", job.step)) + 2 * LEARNED >= job.config.train.steps:
            self.ended = "the job is too close to its end (make it train longer)"
            self.has_failed = not self.history
            return False
        injected = InjectedFault(name, entry, devices)
        job.listener = injected.add
        try:
            job.inject(entry)
        except (ValueError, OSError) as error:
            self.ended = f"the {name} fault was not injected: {error}"
            self.has_failed = True
            return False
        # Some faults fire only during the next save.
        if not job.wait(lambda: injected.fired_at, 10 * _patience(job)):
            self.ended = f"the {name} fault has not fired yet, and still may"
            self.has_failed = not self.history or not job.is_over
            return False
        job.wait(lambda: injected.found_at, _patience(job))
        self.history.append(injected)
        outcome = "detected" if injected.found_at else "MISSED"
        self.say(f"Fault {len(self.history)}, {name} of {entry['target']}: {outcome}")
        return self._await_recovery(job, max(heals_at, job.step) + 1)

    def _await_recovery(self, job: RunningJob, step: int = 0) -> bool:
        """Wait until the job has recovered, has passed `step`, and has measured its step time.

        It only needs as many ranks as before the fault, so that faults are also injected while
        replicas run at reduced TP.
        """
        stats = job.stats

        def has_recovered() -> bool:
            is_full = stats.condition is Condition.STEPPING and all(stats.members.values())
            if stats.condition is Condition.DEGRADED:
                is_full = stats.active >= self._active
            since = stats.plan.resume_step if stats.plan else 0
            # Stragglers are found in committed steps, which the next fault must not undo.
            committed: int = stats.line["step"] if stats.line else -1
            return is_full and committed >= max(step, since + LEARNED + 1)

        until = time.monotonic() + _patience(job)
        while not job.wait(has_recovered, 10.0):
            excluded = stats.quarantined | stats.slow
            if excluded and time.monotonic() > max(until, self._until):
                self.ended = f"its time is up, and the job still excludes {', '.join(excluded)}"
                return False
            if job.is_over or (time.monotonic() > until and not excluded):
                self.ended = f"the job is {stats.condition}: {stats.reason}"
                self.has_failed = stats.condition not in (Condition.COMPLETED, Condition.SAVED)
                return False
            self.say(f"Waiting in {job.step_name}. The job is {stats.condition}.")
        return True

    def report(self) -> dict[str, Any]:
        """Return the campaign's results as a JSON object."""
        kinds = {
            name: [fault for fault in self.history if fault.name == name] for name in self.names
        }
        whole = tally(self.history)
        return {
            "passed": not (
                whole["missed"] or whole["lost_steps"] or self.left_over or self.has_failed
            ),
            "seed": self.seed,
            "all": whole,
            "kinds": {name: tally(injected) for name, injected in kinds.items() if injected},
            "left_out": self.left_out,
            "left_over": self.left_over,
            "ended": self.ended,
            "faults": [fault.entry for fault in self.history if fault.fired_at],
        }


def _step_seconds(job: RunningJob) -> float:
    """Return the job's usual step time with all GPUs, or else its latest step time."""
    stats = job.stats
    return stats.time_breakdown.usual_seconds or (
        float(stats.line["seconds"]) if stats.line else 0.0
    )


def _patience(job: RunningJob) -> float:
    return job.config.health.progress_initial_seconds + 200 * _step_seconds(job)


def _drawn(job: RunningJob, name: str, rng: Random) -> tuple[dict[str, Any], frozenset[str]]:
    """Draw a random fault. Return it as an entry of a faults file, with the devices it targets."""
    kind = KINDS[name]
    parallel = job.config.parallel
    sizes = parallel.most_replicas, parallel.pipeline, parallel.tensor
    position = Coordinate(*map(rng.randrange, sizes))
    while not job.stats.members.get(str(position)):
        position = Coordinate(*map(rng.randrange, sizes))
    nodes = job.dispensable_nodes() or [0]
    node = nodes[int(rng.random() * len(nodes))]
    target: dict[str, Any] = {} if kind.target in ("slot", "node") else {"component": kind.target}
    devices: list[str] = []
    if kind.target == "slot":
        target = position._asdict()
        devices = [str(job.stats.members.get(str(position))).split("#")[0]]
    elif kind.target in ("node", "agent"):
        target["node"] = node
        devices = [f"node{node}/{index}" for index in range(job.config.cluster.devices_per_node)]
    entry: dict[str, Any] = {"at_seconds": 0, "kind": kind.kind, "target": target}
    if kind.target == "slot" and kind.event is FailureEntry:
        entry["phase"] = rng.choice(("forward", "backward", "grad_sync", "vote", "optimizer"))
    if kind.target == "checkpoints":
        entry["phase"] = "checkpoint"
    if name == "partition":
        # A job rightly outlasts one that is shorter than the node's lease.
        entry["args"] = {"seconds": job.config.health.lease_seconds + 10}
    if kind.heals is not None:
        seconds, steps = kind.heals
        steps += math.ceil(seconds / _step_seconds(job))
        entry["heal_at_step"] = steps and job.step + steps
    return entry | ({"args": dict(kind.args)} if kind.args else {}), frozenset(devices)
