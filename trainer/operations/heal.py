"""`everstep inject RUN heal`: end the injected faults that still hold devices."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import typer

from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.injection import FOLDER
from everstep.elastic.faults.schema import Fault
from everstep.elastic.protocol.journal.failures import FaultHealedEntry, FaultInjectedEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.protocol.messages import FIRST_INJECTED, HealRequested
from everstep.elastic.run_files.lines import read_journal
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.operations.running_job import PROGRESS_SECONDS, RunningJob

CHECKS_SECONDS = 90.0
"""For the long burn-in, which a GPU has to pass after a failure."""


@dataclass
class _Struck:
    """The `members` that a fault has struck, and the `places` that they had; or a whole node."""

    fault: Fault
    members: set[str] = field(default_factory=set)
    places: set[str] = field(default_factory=set)

    @property
    def names(self) -> set[str]:
        """Its devices, as node1/0; or its node, as node1."""
        devices = {member.partition("#")[0] for member in self.members}
        return devices or {f"node{getattr(self.fault.target, 'node', '')}"}

    def is_at(self, target: Mapping[str, int]) -> bool:
        if "node" in target:
            return any(name.partition("/")[0] == f"node{target['node']}" for name in self.names)
        return not target or str(Coordinate(**target)) in self.places


def heal(run_dir: Path, target: Mapping[str, int]) -> ExitCode:
    """Heal the faults that struck a node, a slot, or anywhere, and wait for their devices.

    Raises ValueError if there are none, and OSError.
    """
    job = RunningJob(run_dir)
    held = _held(job)
    chosen = {number: each for number, each in held.items() if each.is_at(target)}
    if not chosen:
        others = ", ".join(sorted(name for each in held.values() for name in each.names))
        raise ValueError(
            f"no injected fault holds a device there; leave --slot and --node out to heal {others}"
            if held
            else f"no injected fault holds a device; everstep status {run_dir} shows what failed"
        )
    for number, each in chosen.items():
        what = f"fault {number} ({each.fault.kind}) of {', '.join(sorted(each.names))}"
        typer.echo(f"healing {what}", err=True)
        job.request(HealRequested(number))
    names, began = {name for each in chosen.values() for name in each.names}, time.monotonic()
    doomed = {one for each in chosen.values() if each.fault.fails_worker for one in each.members}

    def missing() -> list[str]:
        ready = {member for members in job.figures.ready.values() for member in members} - doomed
        return sorted(names - {each.partition(end)[0] for each in ready for end in "#/"})

    while not job.wait(lambda: not missing(), PROGRESS_SECONDS):
        waited, devices = time.monotonic() - began, ", ".join(missing())
        if job.is_over or waited > job.config.health.spawn_timeout_seconds + CHECKS_SECONDS:
            typer.echo(f"no worker is ready on {devices}; see everstep status {run_dir}", err=True)
            return ExitCode.UNANSWERED
        typer.echo(f"waiting for {waited:.0f} s; workers start on {devices}", err=True)
    for device in sorted(names & job.figures.quarantined.keys()):
        typer.echo(f"the job waits with {device}: {job.figures.quarantined[device].reason}")
    typer.echo(f"back: {', '.join(sorted(names))}; everstep status {run_dir} shows what follows")
    return ExitCode.COMPLETED


def _held(job: RunningJob) -> dict[int, _Struck]:
    """By number, the faults that have struck since the job was started last, and are not over."""
    struck: dict[int, _Struck] = {}
    places: dict[str, str] = {}
    for entry in read_journal(job.run_dir):
        match entry:
            case PlanEntry(slots=slots):
                places |= {member: place for place, member in slots.items() if member}
            case FaultHealedEntry(fault=number):
                struck.pop(number, None)
            case FaultInjectedEntry(fault=number) if entry.at >= job.figures.started_at:
                if number not in struck:
                    struck[number] = _Struck(_fault(job.run_dir, number))
                if member := entry.member:
                    struck[number].members.add(member)
                    struck[number].places.add(places.get(member, ""))
    return {
        number: each
        for number, each in struck.items()
        if each.fault.may_hold_device and (each.fault.heal_at_step or job.step) >= job.step
    }


def _fault(run_dir: Path, number: int) -> Fault:
    if number >= FIRST_INJECTED:
        return load_faults(run_dir / FOLDER / f"{number}.yaml")[0]
    return load_faults(run_dir / "faults.yaml")[number - 1]
