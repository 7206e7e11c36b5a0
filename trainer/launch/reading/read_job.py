"""Reads a job file with its overrides, and the faults to inject."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.faults.checks import check_allowed
from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.schema import Fault
from everstep.trainer.config.file import load_settings, read_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.short_job import is_short, short_job
from everstep.trainer.launch.reading.faults import check_injectable
from everstep.trainer.launch.reading.script_command import read_short_job


def load_job_file(
    path: Path,
    overrides: Sequence[str] = (),
    run_dir: Path | None = None,
    allocation: Allocation | None = None,
) -> RunConfig:
    """Return the settings of a job file, whose script is read if it is short. Raises ValueError."""
    settings = read_settings(path)
    if is_short(settings):
        return read_short_job(short_job(settings, str(path), overrides), run_dir, allocation)
    return load_settings(settings, str(path), overrides, allocation)


def read_job(
    path: Path,
    overrides: Sequence[str],
    faults: Path | None,
    run_dir: Path | None = None,
    allocation: Allocation | None = None,
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """Return a job's settings and the validated faults to inject. Raises ValueError."""
    return with_faults(load_job_file(path, overrides, run_dir, allocation), faults, allocation)


def with_faults(
    loaded: RunConfig, faults: Path | None, allocation: Allocation | None = None
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """Return a job's settings with the faults that the file `faults` injects into it.

    Raises ValueError if the job does not accept the faults.
    """
    injected = load_faults(faults) if faults is not None else ()
    if injected and allocation and not loaded.faults.allowed:
        raise ValueError(
            "--faults: A multi-node job accepts faults only with faults.allowed. Add --set "
            "faults.allowed=true."
        )
    check_allowed(injected, loaded.faults, loaded.store)
    check_injectable(injected, loaded)
    return loaded, injected
