"""Reads a job file with its overrides, and the faults to inject."""

from __future__ import annotations

from pathlib import Path

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.faults.checks import check_allowed
from everstep.elastic.faults.faults_file import load_faults
from everstep.elastic.faults.schema import Fault
from everstep.trainer.config.file import load_settings, read_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.short_job import is_short, short_job
from everstep.trainer.launch.loops import loop_of
from everstep.trainer.launch.script_command import read_short_job
from everstep.trainer.launch.written_job import Use, load_for


def read_job(
    config: Path,
    overrides: list[str],
    faults: Path | None,
    allocation: Allocation | None = None,
    use: Use | None = None,
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """Return a job's settings and the validated faults to inject. Raises ValueError.

    If `use` is given, a job file that --dry-run wrote may fall back from Megatron's loop to
    everstep's.
    """
    if use is not None:
        loaded = load_for(use, config, overrides, faults, allocation)
    elif is_short(settings := read_settings(config)):
        loaded = read_short_job(short_job(settings, str(config), overrides), None, allocation)
    else:
        loaded = load_settings(settings, str(config), overrides, allocation)
    return with_faults(loaded, faults, allocation)


def with_faults(
    loaded: RunConfig, faults: Path | None, allocation: Allocation | None = None
) -> tuple[RunConfig, tuple[Fault, ...]]:
    """Return a job's settings with the faults that the file `faults` injects into it.

    This also selects the Megatron checkout of the job's script. Raises ValueError if the job does
    not accept the faults.
    """
    loop = loop_of(loaded)
    loop.choose_megatron()
    injected = load_faults(faults) if faults is not None else ()
    if injected and allocation and not loaded.faults.allowed:
        raise ValueError(
            "--faults: A multi-node job accepts faults only with faults.allowed. Add --set "
            "faults.allowed=true."
        )
    check_allowed(injected, loaded.faults, loaded.store)
    loop.check_faults(injected)
    return loaded, injected
