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
from benchmarks.lib.slow_storage import SlowStorage, slow_storage
from benchmarks.measured_goodput.batch_scripts import (
    EVERSTEP,
    FT_LAUNCHER,
    LOCAL_DISKS,
    PEERS_SAVE_INTERVAL,
    TORCHRUN,
    batch_script,
)
from benchmarks.measured_goodput.records import Pass, Record, attempts, has_recovered
from benchmarks.measured_goodput.schedules import (
    FIRST_LIMIT_MINUTES,
    KILLED_RANK,
    LOAD_SECONDS,
    LOST_NODE,
    START_COSTS,
    Schedule,
)
from everstep.trainer.tools.emulator import start_costs
from everstep.trainer.tools.selftest.commands import RunError, progress, scratch_folder
from tests.add_ons import add_on
from tests.e2e.marathon.job import NODES, Job, node_variables
from tests.e2e.slurm.cluster import Slurm, local_slurm

SCRIPT = Path(__file__).with_name("pretrain_paced.py")
HIDDEN = 128
FLAGS = f"--train-iters 100000 --eval-interval 100000 --hidden-size {HIDDEN}"
"""The run is far from its end, and never evaluates. Its tensors dwarf a checkpoint's metadata."""
CHECKPOINT_BYTES = 14 * (12 * HIDDEN + 256) * HIDDEN
"""Each parameter of the layer and of the embeddings takes 14 bytes."""
LONG_LIMIT = "4:00:00"
MAX_PAUSE_SECONDS = 900
HALF_STEP_SECONDS = 1.5
"""The wait for the next poll adds the rest."""


def measure(launcher: str, schedule: Schedule, folder: Path) -> Record:
    """Run the job in `folder`, which then has its logs."""
    job = Job(folder)
    job.write()
    job.passes.touch()
    script = Path(shutil.copy(SCRIPT, job.script.parent))
    nodes = NODES if schedule.repair_seconds else NODES + 1
    # The paths of Slurm's sockets must be short.
    with (
        slow_storage(job.checkpoints, CHECKPOINT_BYTES / LOAD_SECONDS) as storage,
        scratch_folder() as scratch,
        local_slurm(scratch, nodes, has_gpus=True) as slurm,
    ):
        slurm.environment |= node_variables() | {start_costs.VARIABLE: str(START_COSTS)}
        slurm.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        slurm.environment["ARGS"] = " ".join([*job.flags, FLAGS])
        if launcher == FT_LAUNCHER:
            slurm.environment["PYTHONPATH"] += f":{add_on('nvrx')}"
        # The first run must not be the only one that pays for empty caches.
        for package in Path(everstep.__file__).parent.glob("*/"):
            compileall.compile_dir(package, quiet=2)
        slurm("python", "-c", f"import {script.stem}", cwd=script.parent)
        try:
            return _Run(job, slurm, storage, launcher, schedule).play()
        finally:
            shutil.copy(scratch / "slurmctld.log", folder)


class _Run:
    """A submitted job, and what its cluster does to it."""

    def __init__(
        self, job: Job, slurm: Slurm, storage: SlowStorage, launcher: str, schedule: Schedule
    ) -> None:
        self._job = job
        self._slurm = slurm
        self._storage = storage
        self._launcher = launcher
        self._schedule = schedule
        self._allocated_at: dict[str, float] = {}
        # The peers' batch scripts end their first allocation with a flag instead.
        reads_limit = schedule.has_limit_and_kill and launcher == EVERSTEP
        options = "--parsable", f"--time={FIRST_LIMIT_MINUTES if reads_limit else LONG_LIMIT}"
        paced = job.script.with_name(SCRIPT.name)
        script = batch_script(launcher, schedule, paced, slurm, job.folder)
        self._began = time.monotonic()
        self._id = slurm("sbatch", *options, input=script, cwd=job.folder)

    def play(self) -> Record:
        schedule = self._schedule
        killed_at = None
        if schedule.has_limit_and_kill:
            self._pass_time_limit()
            self._train_to_middle()
            killed_at = self._now()
            self._kill_rank()
        self._await_recovery(killed_at or 0, NODES)
        self._train_to_middle()
        lost_at = self._now()
        node = self._lose_node()
        if schedule.repair_seconds:
            self._watch_until(lost_at + schedule.repair_seconds)
            self._slurm.boot(node)
            self._say(f"repaired n{node}")
        # Before its next time limit, torchrun cannot take a repaired node.
        stays_small = self._launcher == TORCHRUN and schedule.repair_seconds
        self._await_recovery(lost_at, NODES - 1 if stays_small else NODES)
        times = killed_at, lost_at, self._now()
        read = self._storage.bytes_read()
        return Record(schedule, self._passes(), self._allocated_at, *times, read)

    def _now(self) -> float:
        return time.monotonic() - self._began

    def _passes(self) -> list[Pass]:
        whole_lines = self._job.passes.read_bytes().rpartition(b"\n")[0]
        passes = msgspec.json.Decoder(Pass).decode_lines(whole_lines)
        return [msgspec.structs.replace(each, at=each.at - self._began) for each in passes]

    def _pass_time_limit(self) -> None:
        """Wait until the job has requeued itself and resumed, in an allocation of four hours."""
        self._wait_for(self._passes, "begun to train")
        # An array's queued tasks would take the places of the requeued ones.
        spares = self._jobs("PENDING")
        for spare in spares:
            self._update(spare, "StartTime=now+3600")
        self._wait_for(lambda: not self._jobs("RUNNING"), "requeued itself")
        self._update(self._id, f"TimeLimit={LONG_LIMIT}")
        self._say("reached the time limit")
        self._await_recovery(self._now(), NODES)
        for spare in spares:
            self._update(spare, "StartTime=now")

    def _jobs(self, state: str) -> list[str]:
        return str(self._slurm("squeue", "-h", "--array", "-t", state, "-o", "%i")).split()

    def _update(self, job: str, change: str) -> None:
        self._slurm("scontrol", "update", f"JobId={job}", change)

    def _wait_for(self, condition: Callable[[], object], done: str) -> None:
        deadline = self._now() + MAX_PAUSE_SECONDS
        while not condition():
            if self._now() > deadline:
                raise RunError(f"The job has not {done} in time. See {self._job.folder}.")
            if not self._slurm("squeue", "-h"):
                raise RunError(f"The job has ended before it had {done}. See {self._job.folder}.")
            self._watch_until(self._now() + 1)

    def _await_recovery(self, since: float, ranks: int) -> None:
        self._wait_for(
            lambda: has_recovered(self._passes(), since, ranks), f"trained on {ranks} nodes"
        )

    def _train_to_middle(self) -> None:
        """Wait for the middle between two of the peers' saves, so that none is lucky or unlucky."""

        def is_halfway() -> bool:
            present = attempts(self._passes())[-1]
            saves, done = divmod(present.iteration - 1, PEERS_SAVE_INTERVAL)
            is_midway = self._now() > present.at + HALF_STEP_SECONDS
            return saves > 0 and done == PEERS_SAVE_INTERVAL // 2 and is_midway

        self._wait_for(is_halfway, "trained on")

    def _watch_until(self, end: float) -> None:
        while self._now() < end:
            nodes = self._slurm("sinfo", "-hN", "-t", "allocated", "-o", "%N").split()
            now = self._now()
            if set(nodes) - self._allocated_at.keys():
                # A new allocation finds nothing in the page cache, and its imports take seconds.
                self._storage.evict()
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
