"""``everstep inject RUN_DIR heal``, which ends the injected faults that affect GPUs or storage."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import typer

from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.injection import FOLDER
from everstep.elastic.faults.schema import Fault
from everstep.elastic.faults.storage import StorageFaults
from everstep.elastic.protocol.journal.failures import FaultHealedEntry, FaultInjectedEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.messages import FIRST_INJECTED, HealRequested
from everstep.elastic.run_files.lines import read_journal
from everstep.elastic.store.job_clock import HostClocks
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.operations.running_job import PROGRESS_SECONDS, RunningJob

CHECKS_SECONDS = 90.0
"""The time allowed for the long burn-in test, which a GPU must pass after a failure."""


@dataclass
class _FiredFault:
    """An injected fault that has fired, with the workers that it hit.

    `members` has the workers' IDs, and `places` their replica, pipeline stage and TP rank. Both
    sets are empty for a fault of a whole node.
    """

    fault: Fault
    members: set[str] = field(default_factory=set)
    places: set[str] = field(default_factory=set)

    @property
    def names(self) -> set[str]:
        """The names of the affected devices, such as node1/0, or of the node, such as node1."""
        devices = {member.partition("#")[0] for member in self.members}
        return devices or {f"node{getattr(self.fault.target, 'node', '')}"}

    def is_at(self, target: Mapping[str, int]) -> bool:
        if "node" in target:
            return any(name.partition("/")[0] == f"node{target['node']}" for name in self.names)
        return not target or str(Coordinate(**target)) in self.places


def heal(run_dir: Path, target: Mapping[str, int]) -> ExitCode:
    """End the injected faults of a node, a TP rank or the whole job, and wait for the GPUs' return.

    Raises ValueError if there are no such faults, and OSError.
    """
    # Storage faults outlive the job, so they can be healed while it is down.
    storage = {} if target else StorageFaults(run_dir, None, HostClocks("").wall).heal()
    for number, what in storage.items():
        typer.echo(f"Healed fault {number} ({what}).")
    try:
        job = RunningJob(run_dir)
        for number in storage:
            job.request(HealRequested(number))
    except ValueError:
        if storage:
            return ExitCode.COMPLETED
        raise
    held = _held(job)
    if storage and not held:
        return ExitCode.COMPLETED
    chosen = {number: fired for number, fired in held.items() if fired.is_at(target)}
    if not chosen:
        others = ", ".join(sorted(name for fired in held.values() for name in fired.names))
        raise ValueError(
            f"No injected fault affects that target. Remove --slot and --node to heal {others}."
            if held
            else f"No injected fault affects a device. Run `everstep status {run_dir}` to see what "
            "failed."
        )
    for number, fired in chosen.items():
        what = f"fault {number} ({fired.fault.kind}) of {', '.join(sorted(fired.names))}"
        typer.echo(f"Healing {what}.", err=True)
        job.request(HealRequested(number))
    names = {name for fired in chosen.values() for name in fired.names}
    began = time.monotonic()
    killed = {one for fired in chosen.values() if fired.fault.fails_worker for one in fired.members}

    def missing() -> list[str]:
        ready = {member for members in job.stats.ready.values() for member in members} - killed
        return sorted(names - {member.partition(end)[0] for member in ready for end in "#/"})

    while not job.wait(lambda: not missing(), PROGRESS_SECONDS):
        waited = time.monotonic() - began
        devices = ", ".join(missing())
        if job.is_over or waited > job.config.health.spawn_timeout_seconds + CHECKS_SECONDS:
            typer.echo(
                f"No worker is ready on {devices}. See `everstep status {run_dir}`.", err=True
            )
            return ExitCode.UNANSWERED
        typer.echo(f"Waited {waited:.0f} s so far. Workers are starting on {devices}.", err=True)
    for device in sorted(names & job.stats.quarantined.keys()):
        typer.echo(f"The job keeps {device} in quarantine: {job.stats.quarantined[device].reason}")
    typer.echo(
        f"Healed {', '.join(sorted(names))}. Follow the job with `everstep status {run_dir}`."
    )
    return ExitCode.COMPLETED


def _held(job: RunningJob) -> dict[int, _FiredFault]:
    """Return the injected faults that may still affect a GPU, keyed by fault number.

    Faults that fired before the job's latest start are ignored.
    """
    active: dict[int, _FiredFault] = {}
    places: dict[str, str] = {}
    for entry in read_journal(job.run_dir):
        match entry:
            case PlanEntry(slots=slots):
                places |= {member: place for place, member in slots.items() if member}
            case FaultHealedEntry(fault=number):
                active.pop(number, None)
            case FaultInjectedEntry(fault=number) if entry.at >= job.stats.started_at:
                if number not in active:
                    active[number] = _FiredFault(_fault(job.run_dir, number))
                if member := entry.member:
                    active[number].members.add(member)
                    active[number].places.add(places.get(member, ""))
    return {
        number: fired
        for number, fired in active.items()
        if fired.fault.may_hold_device and (fired.fault.heal_at_step or job.step) >= job.step
    }


def _fault(run_dir: Path, number: int) -> Fault:
    if number >= FIRST_INJECTED:
        return load_faults(run_dir / FOLDER / f"{number}.yaml")[0]
    return load_faults(run_dir / "faults.yaml")[number - 1]
