"""The figures of `everstep status` for several runs: what each has lost, and on which hosts.

The structs are what `--json` prints. `trainer.views.run_table_text` has the text.
"""

from __future__ import annotations

import os
import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from everstep.elastic.run_files.attention import Attention, attention_for
from everstep.elastic.run_files.incident import CORRECTED, Incident
from everstep.elastic.run_files.job_stats import Condition
from everstep.elastic.run_files.lost_time import IncidentCost, lost_time
from everstep.elastic.run_files.not_started import why_not_started
from everstep.elastic.run_files.redaction import without_secrets
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS
from everstep.elastic.run_files.transitions import Cause
from everstep.health.events import FaultKind
from everstep.trainer.views.run_name import distinct_names, folder_name
from everstep.trainer.views.status import StatusReader, exit_code
from everstep.trainer.views.status_rows import newest_step

DIGITS: Final = 4
UNREADABLE_EXIT_CODE: Final = 2
"""That of a refusal, which ranks between `soon` and `now`."""
_OF_HOSTS: Final = frozenset(FaultKind) - {FaultKind.LOSS_ANOMALY}
Reading = Callable[[Path, int], AbstractContextManager[None]]
"""A context in which a run is read, given its directory and the bytes that its cache covers."""


class RunRow(msgspec.Struct, frozen=True, kw_only=True):
    """A run, with its losses within the window. One that cannot be read has an `error`."""

    name: str
    run_dir: str
    job: str | None = None
    condition: str | None = None
    attention: Attention | None = None
    exit_code: int
    iteration: int | None = None
    iterations: int | None = None
    incidents: int | None = None
    lost_gpu_hours: dict[Cause, float] | None = None
    error: str | None = None


class Charge(msgspec.Struct, frozen=True, kw_only=True):
    """An incident, or one host's equal part of an incident in which several have failed."""

    run: str
    at: float
    kind: str
    cause: str
    host: str | None
    device: str | None
    """The GPU or the whole node, as the run numbers them: node3/0 or node3."""
    uuid: str | None
    fault: int | None
    """The number of the injected fault, or None if the incident is real."""
    gpu_hours: float


class HostRow(msgspec.Struct, frozen=True):
    """A host with its real incidents, oldest first."""

    host: str
    gpu_hours: float
    gpus: list[str]
    """The UUIDs of the GPUs that have failed."""
    incidents: list[Charge]


class RunTable(msgspec.Struct, frozen=True):
    """The runs, the most urgent first, and their hosts, the costliest first."""

    since: float | None
    until: float
    exit_code: int
    runs: list[RunRow]
    hosts: list[HostRow]
    without_host: list[Charge]
    """The real incidents that point to no host, such as a kill or an error of the script."""
    injected: list[Charge]
    skipped: list[str]
    """The paths that are not runs."""


class _Run(NamedTuple):
    row: RunRow
    charges: Sequence[Charge] = ()


def run_table(paths: Iterable[Path], since: float | None, now: float, reading: Reading) -> RunTable:
    """Read the runs, and add up what they have lost since a Unix time, or ever."""
    distinct: dict[str, Path] = {}
    for path in paths:
        distinct.setdefault(os.path.realpath(path), path)
    read = {path: _try_reading(path, since or 0.0, now, reading) for path in distinct.values()}
    runs = {path: run for path, run in read.items() if run is not None}
    names = distinct_names({path: run.row.name for path, run in runs.items()})
    rows = [replace(run.row, name=names[path]) for path, run in runs.items()]
    charges = [replace(it, run=names[path]) for path, run in runs.items() for it in run.charges]
    charges.sort(key=lambda charge: charge.at)
    real = [charge for charge in charges if charge.fault is None]
    return RunTable(
        since=since,
        until=now,
        exit_code=max((row.exit_code for row in rows), default=UNREADABLE_EXIT_CODE),
        runs=sorted(rows, key=lambda row: -row.exit_code),
        hosts=_hosts(real),
        without_host=[charge for charge in real if charge.host is None],
        injected=[charge for charge in charges if charge.fault is not None],
        skipped=[str(path) for path in read if path not in runs],
    )


def _try_reading(path: Path, since: float, now: float, reading: Reading) -> _Run | None:
    """Return a run, or None if the path is something else."""
    try:
        if not _is_run(path):
            return None
        return _read(path, since, now, reading)
    except Exception as error:
        problem = str(error) if isinstance(error, ValueError) else repr(error)
        if isinstance(error, OSError):
            problem = f"{error.filename or path}: {error.strerror}"
        code = UNREADABLE_EXIT_CODE
        return _Run(
            RunRow(name=folder_name(path), run_dir=str(path), exit_code=code, error=problem)
        )


def _is_run(path: Path) -> bool:
    """Return whether a path is a run directory. Raises OSError if it is missing or unreadable."""
    if not stat.S_ISDIR(path.stat().st_mode):
        return False
    has_lines = False
    for name in JOURNAL, STEPS:
        # The readers would take a file that they may not open for an empty one.
        with suppress(FileNotFoundError), (path / name).open("rb") as file:
            has_lines |= bool(file.read(1))
    return has_lines or bool(why_not_started(path))


def _read(run_dir: Path, since: float, now: float, reading: Reading) -> _Run:
    reader = StatusReader(run_dir)
    with reading(run_dir, reader.stats.cached_bytes):
        status = reader.read()
    stats = reader.stats.results
    is_silent = status.condition is Condition.SILENT
    lost = lost_time(stats, since, max(now, stats.last_at), is_silent=is_silent)
    step, progress = newest_step(status)
    row = RunRow(
        name=status.name,
        run_dir=str(run_dir),
        job=status.job,
        condition="not_started" if status.not_started else status.condition,
        attention=attention_for(status, now),
        exit_code=exit_code(status, now),
        iteration=step + 1 if status.sees_steps else None,
        iterations=progress.steps if progress else None,
        incidents=len(lost.incidents),
        lost_gpu_hours={cause: round(hours, DIGITS) for cause, hours in lost.gpu_hours.items()},
    )
    charges = [charge for cost in lost.incidents for charge in _charges(cost)]
    causes = without_secrets([charge.cause for charge in charges], reader.secrets)
    return _Run(row, [replace(it, cause=cause) for it, cause in zip(charges, causes, strict=True)])


def _charges(cost: IncidentCost) -> Iterator[Charge]:
    incident = cost.incident
    culprits = _culprits(cost) if _points_to_host(incident) else {None: (None, None)}
    for host, (device, uuid) in culprits.items():
        is_first = host in (None, incident.host)
        yield Charge(
            run="",
            at=incident.at,
            kind=incident.kind,
            cause=incident.cause if is_first else f"{device} failed along with {incident.where}",
            host=host,
            device=device,
            uuid=uuid,
            fault=incident.fault,
            gpu_hours=round(cost.gpu_hours / len(culprits), DIGITS),
        )


def _points_to_host(incident: Incident) -> bool:
    """Return whether a GPU or a node has failed, unlike a rank that only saw an error first."""
    if incident.kind == CORRECTED:
        return incident.host is not None
    has_culprit = incident.failed_at is not None or incident.uuid is not None
    return incident.host is not None and incident.kind in _OF_HOSTS and has_culprit


def _culprits(cost: IncidentCost) -> dict[str | None, tuple[str | None, str | None]]:
    """Return a device and its UUID for each host that has failed in an incident."""
    incident = cost.incident
    found = {incident.host: (incident.device, incident.uuid)}
    for device, host in incident.others.items():
        # The ranks that have only lost their peers were back for the next plan.
        if host and ("/" not in device or device in cost.lost):
            found.setdefault(host, (device, cost.lost.get(device)))
    return found


def _hosts(charges: Iterable[Charge]) -> list[HostRow]:
    by_host = defaultdict[str, list[Charge]](list)
    for charge in charges:
        if charge.host is not None:
            by_host[charge.host].append(charge)
    rows = (
        HostRow(host, total(own), sorted({it.uuid for it in own if it.uuid}), own)
        for host, own in by_host.items()
    )
    return sorted(rows, key=lambda row: (-row.gpu_hours, -len(row.incidents), row.host))


def total(charges: Iterable[Charge]) -> float:
    """Return the GPU-hours of some incidents."""
    return round(sum(charge.gpu_hours for charge in charges), DIGITS)
