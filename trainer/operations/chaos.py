"""``everstep chaos``: one fault after the other, and the report of what became of them."""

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
    LOSES_STATE,
    NOT_ON_MEGATRON_LOOP,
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
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.operations.running_job import LOOK_SECONDS, RunningJob

FORGIVING = (
    "health.quarantine_seconds=0.1",
    "health.quarantine_max_seconds=0.1",
    "rerun.transients_before_report=1000000",
)
"""For a job whose devices fail again and again on purpose."""


@contextmanager
def started(
    config: Path, overrides: Sequence[str], run_dir: Path, left_over: list[str]
) -> Iterator[RunningJob]:
    """A job on this machine, which is saved and ends with the block. What it leaves running is
    killed, and added to `left_over`. Raises ValueError if it does not begin."""
    check_free(run_dir)
    settings = (*FORGIVING, *overrides)
    command = ["-m", "everstep", "run", str(config), f"--run-dir={run_dir}"]
    adopt_orphans()
    before = psutil.Process().children()
    with os.fdopen(open_log(log := run_dir / "output.log"), "w") as output:
        launcher = subprocess.Popen(
            as_child(sys.executable, *command, *(f"--set={each}" for each in settings)),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        while not ((run_dir / STEPS).exists() and (run_dir / STEPS).stat().st_size):
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(LOOK_SECONDS)
                raise ValueError(f"the job did not begin:\n{log.read_text()[-2000:]}")
        yield RunningJob(run_dir)
    finally:
        launcher.terminate()
        launcher.wait()
        orphans = [each for each in psutil.Process().children() if each not in before]
        for process in psutil.wait_procs(orphans, timeout=5)[1]:
            with suppress(psutil.NoSuchProcess):
                left_over.append(" ".join(process.cmdline()))
                process.kill()


@dataclass(slots=True)
class Campaign:
    """Faults of the kinds `names`, with a mean of `mtbf` seconds between a recovery and the next.
    `is_reckless`: also those that take the last copy of the state. `ended` is why it was cut short.
    """

    names: Sequence[str]
    seed: int
    mtbf: float
    is_reckless: bool
    say: Callable[[str], None]
    strikes: list[InjectedFault] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)
    left_over: list[str] = field(default_factory=list)
    ended: str = ""
    has_failed: bool = False
    _until: float = field(default=0.0, init=False)
    _active: int = field(default=0, init=False)
    """How many slots had a worker before the last fault."""

    def run(self, job: RunningJob, faults: float, seconds: float) -> None:
        """Strike so often, or for so long. Raises ValueError if no kind is for this job."""
        rng, until = Random(self.seed), time.monotonic() + seconds
        self._until = until
        if not self._await_whole(job):
            return
        for name in shuffled(self._possible(job), rng):
            if len(self.strikes) >= faults:
                return
            job.wait(lambda: False, min(rng.expovariate(1.0) * self.mtbf, until - time.monotonic()))
            if time.monotonic() > until or not self._await_whole(job):
                return
            if not self._strike(job, name, rng):
                return

    def _possible(self, job: RunningJob) -> list[str]:
        has = job.has() | {n for n, why in LACKS.items() if self.is_reckless and LOSES_STATE in why}
        for name in self.names:
            lacks = (
                (LACKS[each] for each in KINDS[name].needs if each not in has)
                if name in KINDS
                else ()
            )
            of_loop = NOT_ON_MEGATRON_LOOP.get(name) if job.config.on_megatron_loop else None
            if why := of_loop or next(iter(lacks), LEFT_OUT.get(name)):
                self.left_out[name] = why
        if possible := [name for name in self.names if name not in self.left_out]:
            return possible
        reasons = "; ".join(dict.fromkeys(self.left_out.values()))
        raise ValueError(
            f"none of these kinds is for this job ({reasons}); see --kinds, --reckless"
        )

    def _strike(self, job: RunningJob, name: str, rng: Random) -> bool:
        """Returns whether the job is whole again afterwards."""
        entry, devices = _drawn(job, name, rng)
        self._active = job.figures.active
        heals_at = entry.get("heal_at_step", 0)
        if max(heals_at, entry.get("at_step", job.step)) + 2 * LEARNED >= job.config.train.steps:
            self.ended = "the job has too few steps left; raise train.steps"
            self.has_failed = not self.strikes
            return False
        strike = InjectedFault(name, entry, devices)
        job.listener = strike.add
        try:
            job.inject(entry)
        except (ValueError, OSError) as error:
            self.ended, self.has_failed = f"{name} was not injected: {error}", True
            return False
        # It may wait for a save.
        if not job.wait(lambda: strike.fired_at, 10 * _patience(job)):
            self.ended = f"{name} has not struck, and still may"
            self.has_failed = not self.strikes or not job.is_over
            return False
        job.wait(lambda: strike.found_at, _patience(job))
        self.strikes.append(strike)
        outcome = "found" if strike.found_at else "MISSED"
        self.say(f"fault {len(self.strikes)}: {name} of {entry['target']}: {outcome}")
        return self._await_whole(job, max(heals_at, job.step) + 1)

    def _await_whole(self, job: RunningJob, step: int = 0) -> bool:
        """Wait until it trains behind `step` on all slots, and knows how long a step takes. On
        Megatron's loop as many slots as before will do, so that guests are struck too."""
        figures = job.figures

        def is_whole() -> bool:
            is_full = figures.condition is Condition.STEPPING and all(figures.members.values())
            if job.config.on_megatron_loop and figures.condition is Condition.DEGRADED:
                is_full = figures.active >= self._active
            since = figures.plan.resume_step if figures.plan else 0
            return is_full and job.step > max(step, since + LEARNED + 1)

        until = time.monotonic() + _patience(job)
        while not job.wait(is_whole, 10.0):
            rests = figures.quarantined | figures.slow
            if rests and time.monotonic() > max(until, self._until):
                self.ended = f"its time is over, and the job does without {', '.join(rests)}"
                return False
            if job.is_over or (time.monotonic() > until and not rests):
                self.ended = f"the job is {figures.condition}: {figures.reason}"
                self.has_failed = figures.condition not in (Condition.COMPLETED, Condition.SAVED)
                return False
            self.say(f"waiting in step {job.step}: the job is {figures.condition}")
        return True

    def report(self) -> dict[str, Any]:
        """All that became of it, for JSON."""
        kinds = {name: [each for each in self.strikes if each.name == name] for name in self.names}
        whole = tally(self.strikes)
        return {
            "passed": not (
                whole["missed"] or whole["lost_steps"] or self.left_over or self.has_failed
            ),
            "seed": self.seed,
            "all": whole,
            "kinds": {name: tally(strikes) for name, strikes in kinds.items() if strikes},
            "left_out": self.left_out,
            "left_over": self.left_over,
            "ended": self.ended,
            "faults": [each.entry for each in self.strikes if each.fired_at],
        }


def _step_seconds(job: RunningJob) -> float:
    """A job that has never had all its GPUs knows no usual time, so its last step stands in."""
    figures = job.figures
    return figures.time_breakdown.usual_seconds or (
        float(figures.line["seconds"]) if figures.line else 0.0
    )


def _patience(job: RunningJob) -> float:
    return job.config.health.progress_initial_seconds + 200 * _step_seconds(job)


def _drawn(job: RunningJob, name: str, rng: Random) -> tuple[dict[str, Any], frozenset[str]]:
    """A fault as an entry of a file, and the devices that it is meant for."""
    kind, parallel = KINDS[name], job.config.parallel
    sizes = parallel.most_replicas, parallel.pipeline, parallel.tensor
    place = Coordinate(*map(rng.randrange, sizes))
    while not job.figures.members.get(str(place)):
        place = Coordinate(*map(rng.randrange, sizes))
    nodes = job.dispensable_nodes() or [0]
    node = nodes[int(rng.random() * len(nodes))]
    target: dict[str, Any] = {} if kind.target in ("slot", "node") else {"component": kind.target}
    devices: list[str] = []
    if kind.target == "slot":
        target, devices = place._asdict(), [str(job.figures.members.get(str(place))).split("#")[0]]
    elif kind.target in ("node", "agent"):
        target["node"] = node
        devices = [f"node{node}/{index}" for index in range(job.config.cluster.devices_per_node)]
    entry: dict[str, Any] = {"at_seconds": 0, "kind": kind.kind, "target": target}
    if kind.target == "slot" and kind.event is FailureEntry:
        phases, parallel = (
            ["forward", "backward", "grad_sync", "vote", "optimizer"],
            job.config.parallel,
        )
        # A stage may have no experts.
        phases += ["dispatch"] * (parallel.shares_experts and parallel.pipeline == 1)
        entry["phase"] = rng.choice(phases + ["keys"] * (parallel.context > 1))
    if name == "bitflip" and (every := job.config.sdc.every_steps):
        # Until the next comparison it would go into the gradients of all.
        soon = job.step + 3 + math.ceil(3.0 / _step_seconds(job))
        del entry["at_seconds"]
        entry["at_step"] = soon - soon % -every
    if kind.heals is not None:
        seconds, steps = kind.heals
        steps += math.ceil(seconds / _step_seconds(job))
        entry["heal_at_step"] = steps and job.step + steps
    return entry | ({"args": dict(kind.args)} if kind.args else {}), frozenset(devices)
