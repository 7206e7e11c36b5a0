"""The jobs of ``everstep verify``, in their order.

Two run under torchrun. Under everstep, a rank is killed in a job whose ranks all get new processes,
and in one that recovers in place. The last of these then loses a replica. Reduced TP takes another
job, since a job either drops its damaged replicas or keeps them.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import yaml
from msgspec.structs import replace

from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.protocol.bans import bans_for_mismatches
from everstep.elastic.protocol.journal.checkpoints import NoSnapshotsEntry
from everstep.elastic.protocol.journal.recovery import (
    GuestsRefusedEntry,
    RecoveryCheckedEntry,
    WaitingForDevicesEntry,
)
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.elastic.run_files.lines import read_journal
from everstep.trainer.config.file import load_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.obstacles import obstacles_of
from everstep.trainer.tools.verify import records
from everstep.trainer.tools.verify.command import Command
from everstep.trainer.tools.verify.comparison import Reference, skipped
from everstep.trainer.tools.verify.jobs import Node
from everstep.trainer.tools.verify.orders import Orders, Schedule
from everstep.trainer.tools.verify.report import Report, Result, Row, Trial
from everstep.trainer.tools.verify.run import Run
from everstep.trainer.tools.verify.writable import writable_folders

_FAILED = "an earlier run went wrong"


def verify(command: Command, schedule: Schedule, folder: Path) -> Report:
    """Run and compare the jobs. Raises ValueError if there is nothing to compare with."""
    jobs = _Jobs(command, schedule, folder)
    config = jobs.dry_run()
    first = jobs.torchrun("torchrun-1", "Training under torchrun")
    second = jobs.torchrun("torchrun-2", "Training under torchrun again")
    reference = Reference(schedule, first, second)
    last_replica = config.parallel.replicas - 1

    obstacles = obstacles_of(config)
    why_not = obstacles.hooks or obstacles.snapshots or obstacles.fewer_replicas
    dropped = None if why_not else last_replica
    why_restart = config.megatron.why_new_processes or obstacles.snapshots
    if command.world_size == 1:
        why_restart = "the job has no other rank that could survive"
    run = jobs.with_kill(dropped if why_restart else None, in_place=False)
    calm = reference.no_failure(run)
    kill = skipped(Trial.KILL, _FAILED) if calm.result is Result.FAILED else reference.kill(run)
    rows = [reference.torchrun(), calm, kill]
    obstacles = _after(run, obstacles)
    if why_restart := why_restart or _why_stop(rows) or obstacles.snapshots:
        rows.append(skipped(Trial.IN_PLACE, why_restart))
    else:
        run = jobs.with_kill(dropped, in_place=True)
        rows.append(reference.in_place(run))
        obstacles = _after(run, obstacles)

    if why_not := why_not or _why_stop(rows) or obstacles.snapshots:
        rows.append(skipped(Trial.FEWER_REPLICAS, why_not))
    else:
        rows.append(reference.lost_gpu(Trial.FEWER_REPLICAS, run))

    if why_not := why_not or obstacles.fewer_replicas or obstacles.reduced_tp:
        rows.append(skipped(Trial.REDUCED_TP, why_not))
    else:
        run = jobs.with_guest(last_replica)
        rows.append(reference.lost_gpu(Trial.REDUCED_TP, run))
        obstacles = _after(run, obstacles)

    is_safe = all(row.result.is_safe for row in rows)
    costs = _costs(second, rows[0], calm, kill)
    return Report(is_safe, obstacles.protection, rows, costs, str(folder))


def _why_stop(rows: list[Row]) -> str:
    return "" if all(row.result.is_safe for row in rows) else _FAILED


def _after(run: Run, obstacles: Obstacles) -> Obstacles:
    """Add the obstacles to a higher level of protection that a job has found while it ran."""
    for entry in run.journal:
        match entry:
            case NoSnapshotsEntry():
                obstacles = replace(obstacles, snapshots=entry.reason)
            case WaitingForDevicesEntry():
                obstacles = replace(obstacles, fewer_replicas=entry.reason)
            case GuestsRefusedEntry():
                obstacles = replace(obstacles, reduced_tp=entry.reason)
    latest = {RecoveryKind(it.kind): it for it in run.entries(RecoveryCheckedEntry)}
    failed = {kind: it.reason for kind, it in latest.items() if it.outcome == CheckOutcome.MISMATCH}
    return obstacles.after(bans_for_mismatches(failed))


def _costs(under_torchrun: Run, stock: Row, calm: Row, kill: Row) -> dict[str, float]:
    """Return the measured costs, by their names in ``everstep simulate``."""
    if not (stock.step_seconds and calm.step_seconds and kill.recovery_seconds):
        return {}
    step = stock.step_seconds
    phases = kill.recovery_seconds
    start = under_torchrun.processes[0].updates[0].at - under_torchrun.launched_at
    # The simulator adds the repeated steps itself.
    return {
        "step": step,
        "megatron_ratio": max(1.0, calm.step_seconds / step),
        "detect": phases["detect"],
        "rank_restart": max(0.0, phases["replace"] + phases["start"] + phases["load"] - step),
        "restart": max(0.0, start - step),
    }


class _Jobs:
    """Starts the user's command in its various forms, each in a directory inside `folder`."""

    def __init__(self, command: Command, schedule: Schedule, folder: Path) -> None:
        self._command = command
        self._schedule = schedule
        place = command.allocation
        self._first: int | None = None
        self._settings: list[str] = []
        if any(map(folder.resolve().is_relative_to, command.protected)):
            raise ValueError(
                f"{folder} is inside the script's checkpoints or logs. Give another --run-dir."
            )
        self._node = Node(folder, place.node, place.nodes) if place else Node(folder, 0, 1)

    def dry_run(self) -> RunConfig:
        """Return the settings that everstep derives from the command."""
        orders = self._orders("dry-run")
        line = self._command.under_everstep(orders.scratch, "--dry-run")
        printed = self._node.output_of("Reading the script", line, orders)
        config = load_settings(yaml.safe_load(printed), "the script's job")
        if config.cluster.spare_devices:
            raise ValueError(
                "cluster.spare_devices: torchrun has no spares. Remove this setting, and give only "
                "the GPUs that train."
            )
        if config.megatron.resume_arguments:
            raise ValueError(
                "megatron.resume_arguments: The runs would load your checkpoints instead of their "
                "own. Remove this setting."
            )
        saves = config.checkpoint
        if saves.is_on and not Path(saves.location).is_relative_to(orders.scratch):
            raise ValueError(
                f"The script saves to {saves.location} in a way that everstep cannot redirect. "
                "Let it take that directory from --save."
            )
        if config.megatron.max_snapshot_overhead == "auto":
            # Otherwise the measured costs, and the state that a kill restores, depend on --steps.
            self._settings = ["--set=megatron.max_snapshot_overhead=null"]
        return config

    def torchrun(self, name: str, title: str) -> Run:
        """Train under plain torchrun."""
        orders = self._orders(name)
        run = self._train(title, self._command.under_torchrun(orders.scratch), orders)
        if run.problem:
            raise ValueError(f"The job under plain torchrun did not finish. {run.problem}")
        if any(len(rank.updates) != self._schedule.steps for rank in run.processes):
            raise ValueError("The script skipped a step. Remove --iterations-to-skip.")
        self._first = run.processes[0].start.first
        return run

    def with_kill(self, dropped: int | None, *, in_place: bool) -> Run:
        """Train under everstep through a kill, and then without the replica `dropped`, if any."""
        orders = replace(self._orders("in-place" if in_place else "kill"), kills=True)
        recovery = "a recovery in place" if in_place else "new processes"
        title = f"Training under everstep, with a kill and {recovery}"
        # The bits can be compared only if the job waits for the killed rank's successor.
        waits = "--set=megatron.deterministic=true"
        options = [waits if in_place else "--set=megatron.recovery=restart"]
        if self._command.has_placeholder:
            # Without Megatron's flags, only this tells everstep that the script resumes by itself.
            options.append("--max-restarts=3")
        if dropped is not None:
            title += ", and then on fewer replicas"
            options += self._losing_gpu(dropped, "drop")
        return self._everstep(title, orders, *options)

    def with_guest(self, replica: int) -> Run:
        """Train under everstep while `replica` loses a GPU, and continues on its others."""
        title = "Training under everstep, at reduced TP"
        return self._everstep(
            title, self._orders("reduced-tp"), *self._losing_gpu(replica, "guest")
        )

    def _losing_gpu(self, replica: int, choice: str) -> list[str]:
        """Return the options with which a job loses a GPU for good."""
        fault = {
            "kind": "sigkill",
            "at_step": (self._first or 0) + self._schedule.loses_gpu,
            "phase": "backward",
            "target": {"replica": replica, "slot": 0},
        }
        path = self._node.folder / f"faults-{self._node.number}.yaml"
        path.write_text(json.dumps([fault]))
        settings = "faults.allowed=true", f"megatron.damaged_replicas={choice}"
        # A smaller batch would have no counterpart under torchrun.
        exact = "train.batch_tolerance=0"
        return [f"--faults={path}", *(f"--set={setting}" for setting in (*settings, exact))]

    def _everstep(self, title: str, orders: Orders, *options: str) -> Run:
        options = f"--run-dir={orders.run_dir}", *self._settings, *options
        line = self._command.under_everstep(orders.scratch, *options)
        run = self._train(title, line, orders)
        if run.problem:
            print(run.problem, file=sys.stderr)
        return run

    def _train(self, title: str, line: list[str], orders: Orders) -> Run:
        launched_at = records.now()
        problem = self._node.train(title, line, orders)
        processes = records.read(orders.folder, range(orders.world_size))
        return Run(processes, [*read_journal(orders.run_dir)], problem, launched_at)

    def _orders(self, name: str) -> Orders:
        command = self._command
        return Orders(
            str(self._node.folder / name),
            self._schedule,
            command.world_size,
            command.protected,
            command.has_placeholder,
            self._first,
            writable=writable_folders(command),
        )
