"""Runs the marathon's job under one launcher and one schedule, on a Slurm cluster of its own."""

from __future__ import annotations

import compileall
import os
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
import psutil

import everstep
from benchmarks.measured_goodput.batch_scripts import FT_LAUNCHER, LOCAL_DISKS, batch_script
from benchmarks.measured_goodput.records import Pass, Record
from benchmarks.measured_goodput.schedules import (
    FIRST_LIMIT_MINUTES,
    KILLED_RANK,
    LOST_NODE,
    Schedule,
)
from everstep.trainer.selftest.commands import RunError, progress, scratch_folder
from tests.add_ons import add_on
from tests.e2e.marathon.job import NODES, Job, node_variables
from tests.e2e.slurm.cluster import Slurm, local_slurm

SCRIPT = Path(__file__).with_name("pretrain_paced.py")
FLAGS = "--train-iters 100000 --eval-interval 100000"
"""The run is far from its end, and never evaluates."""
MAX_SILENT_SECONDS = 10
"""A job must be training at each event, or else its loss would count toward the next one."""


def measure(launcher: str, schedule: Schedule, folder: Path) -> Record:
    """Run the job in `folder`, which then has its logs."""
    job = Job(folder)
    job.write()
    job.passes.touch()
    script = Path(shutil.copy(SCRIPT, job.script.parent))
    nodes = NODES if schedule.repair_seconds else NODES + 1
    # The paths of Slurm's sockets must be short.
    with scratch_folder() as scratch, local_slurm(scratch, nodes, has_gpus=True) as slurm:
        slurm.environment |= node_variables()
        slurm.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        slurm.environment["ARGS"] = " ".join([*job.flags, FLAGS])
        if launcher == FT_LAUNCHER:
            slurm.environment["PYTHONPATH"] += f":{add_on('nvrx')}"
        # The first run must not be the only one that pays for empty caches.
        for package in Path(everstep.__file__).parent.glob("*/"):
            compileall.compile_dir(package, quiet=2)
        slurm("python", "-c", f"import {script.stem}", cwd=script.parent)
        try:
            return _Run(job, slurm, batch_script(launcher, script)).play(schedule)
        finally:
            shutil.copy(scratch / "slurmctld.log", folder)


class _Run:
    """A submitted job, and what its cluster does to it."""

    def __init__(self, job: Job, slurm: Slurm, script: str) -> None:
        self._job = job
        self._slurm = slurm
        self._allocated_at: dict[str, float] = {}
        self._began = time.monotonic()
        options = ("--parsable", f"--time={FIRST_LIMIT_MINUTES}")
        self._id = slurm("sbatch", *options, input=script, cwd=job.folder)

    def play(self, schedule: Schedule) -> Record:
        self._pass_time_limit(schedule.kill_at)
        self._train_until(schedule.kill_at)
        self._kill_rank()
        self._train_until(schedule.lose_at)
        node = self._lose_node()
        if schedule.repair_seconds:
            self._watch_until(schedule.lose_at + schedule.repair_seconds)
            self._slurm.boot(node)
            self._say(f"repaired n{node}")
        self._train_until(schedule.seconds)
        return Record(schedule, self._passes(), self._allocated_at)

    def _now(self) -> float:
        return time.monotonic() - self._began

    def _passes(self) -> list[Pass]:
        whole_lines = self._job.passes.read_bytes().rpartition(b"\n")[0]
        passes = msgspec.json.Decoder(Pass).decode_lines(whole_lines)
        return [msgspec.structs.replace(each, at=each.at - self._began) for each in passes]

    def _pass_time_limit(self, spares_from: float) -> None:
        """Wait until the job has requeued itself, and give its next allocations four hours."""
        self._wait_for(self._passes, "begun to train")
        # An array's queued tasks would take the places of the requeued ones.
        for spare in self._jobs("PENDING"):
            self._update(spare, f"StartTime=now+{spares_from - self._now():.0f}")
        self._wait_for(lambda: not self._jobs("RUNNING"), "requeued itself")
        self._update(self._id, "TimeLimit=4:00:00")
        self._say("reached the time limit")

    def _jobs(self, state: str) -> list[str]:
        return str(self._slurm("squeue", "-h", "--array", "-t", state, "-o", "%i")).split()

    def _update(self, job: str, change: str) -> None:
        self._slurm("scontrol", "update", f"JobId={job}", change)

    def _wait_for(self, condition: Callable[[], object], done: str) -> None:
        while not condition():
            if self._now() > 60 * FIRST_LIMIT_MINUTES:
                raise RunError(f"The job has not {done} in time. See {self._job.folder}.")
            self._watch_until(self._now() + 1)

    def _train_until(self, end: float) -> None:
        self._watch_until(end)
        if self._passes()[-1].at < end - MAX_SILENT_SECONDS:
            raise RunError(f"The job is not training after {end:.0f} s. See {self._job.folder}.")

    def _watch_until(self, end: float) -> None:
        while self._now() < end:
            nodes = self._slurm("sinfo", "-hN", "-t", "allocated", "-o", "%N").split()
            now = self._now()
            self._allocated_at = {node: self._allocated_at.get(node, now) for node in nodes}
            if not nodes and self._id in self._jobs("PENDING"):
                # Without accounting, Slurm 22.05 refuses the request of a job that has lost a node.
                self._slurm.shorten_hold(self._id)
            time.sleep(max(0.0, min(1.0, end - now)))

    def _process_of(self, rank: int) -> psutil.Process:
        pid = [each.pid for each in self._passes() if each.rank == rank][-1]
        return {task.pid: task for task in self._slurm.tasks(*range(NODES + 1))}[pid]

    def _kill_rank(self) -> None:
        self._process_of(KILLED_RANK).kill()
        self._say(f"killed rank {KILLED_RANK}")

    def _lose_node(self) -> int:
        """Lose the job's last node, and return its number in the cluster."""
        hosts = {}
        for rank in range(NODES):
            variables = self._process_of(rank).environ()
            position = variables.get("SLURM_ARRAY_TASK_ID") or variables["SLURM_NODEID"]
            hosts[int(position)] = variables["SLURMD_NODENAME"]
        host = hosts[LOST_NODE]
        node = int(host.removeprefix("n"))
        self._slurm.lose(node)
        shutil.rmtree(self._job.folder / LOCAL_DISKS / host, ignore_errors=True)
        self._say(f"lost {host}")
        return node

    def _say(self, event: str) -> None:
        progress(f"{self._job.folder.name}: {event} in iteration {self._passes()[-1].iteration}")
