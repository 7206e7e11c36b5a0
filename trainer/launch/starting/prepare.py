"""Prepares a job that has been read: compares it with the stored run, and checks the machine.

Every process of a job calls `prepare`, each with its own `Role`. All problems are found before any
worker starts, and are reported together.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from everstep.elastic.faults.faults_file import dump_faults
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.planning.explain import few
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.ownership import ForeignFile, is_ours
from everstep.elastic.run_files.run_dir import (
    CODE_FILE,
    JOURNAL,
    check_usable,
    read_inputs,
    set_aside,
)
from everstep.elastic.run_files.secret_files import PLACEHOLDER, concealed, files_of, secrets_in
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.preflight import Start, missing
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading.faults import unsupported
from everstep.trainer.launch.reading.hints import code_for
from everstep.trainer.launch.reading.run_dirs import own_run_dir
from everstep.trainer.launch.resuming.start import NotResumable, StartingPoint, Unreadable
from everstep.trainer.launch.resuming.stored_run import find_start
from everstep.trainer.launch.starting.run_spec import run_spec


class RunRefused(ValueError):
    """An error for a run that cannot start. The message gives the reason and the remedy."""


class Prepared(NamedTuple):
    """A job with everything that it needs to start. `run` is given to all of its processes."""

    config: RunConfig
    run: RunSpec
    found: StartingPoint


def prepare(config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, role: Role) -> Prepared:
    """Find what to resume from, check the machine, and build the `RunSpec`. Raises RunRefused."""
    run_dir = own_run_dir(config, run_dir)
    if config.megatron.facts_from != "read":
        # A job that has lost its hooks no longer sees the steps in which these would fire.
        faults = tuple(fault for fault in faults if not any(unsupported(fault, config)))
    found = StartingPoint()
    code = None
    refusals: list[Exception] = []
    try:
        code = code_for(config, run_dir, role)
        # With this, a head start learns what the job is, so it comes before the slow checks.
        run = run_spec(config, faults, run_dir, role, code)
    except (ValueError, OSError) as error:
        refusals.append(error)
    try:
        # This comes before the preflight checks, because it waits for storage that they need too.
        found = find_start(config, run_dir, role, code.digests if code else {})
    except NotResumable as error:
        refusals.append(error)
    failed = _preflight(config, faults, run_dir, role)
    # An unreadable location is usually unwritable too, which the preflight checks report.
    problems = failed + [str(it) for it in refusals if not (failed and isinstance(it, Unreadable))]
    if problems:
        raise RunRefused("\n".join(problems))
    run = replace(run, shape=found.shaped(run.shape))
    run = _as_launched(run, role) if role.is_launched else _resumed(run, config, found)
    if role.has_controller and not role.is_launched:
        _check_run_dir(run, role)
    return Prepared(config, run, found)


def _check_run_dir(run: RunSpec, role: Role) -> None:
    """Raise RunRefused if a file of the user is where the run needs one of its own."""
    # A job may start while the storage fails, since each replacement is checked again.
    with suppress(OSError):
        inputs = [*run.inputs, CODE_FILE] if run.code else [*run.inputs]
        for name, kept in set_aside(run.run_dir, inputs).items():
            warning = f"The run needs its own {run.run_dir / name}, so yours is now {kept}."
            say(f"WARNING: {warning}", err=True)
        try:
            check_usable(run.run_dir, inputs)
        except ForeignFile as error:
            if role.nodes or not is_ours(run.run_dir, JOURNAL):
                raise RunRefused(str(error)) from None
            # A running job may be waiting for this controller.
            say(f"WARNING: {error}", err=True)


def _preflight(
    config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, role: Role
) -> list[str]:
    is_whole = role.existing is not None
    start = Start(config, faults, run_dir, role.nodes, role.host, is_whole)
    problems = missing(start)
    words = *config.script.wrapper, *config.script.arguments, config.notify.command or ""
    for word in filter(PLACEHOLDER.search, words):
        problems.append(
            f"The command has {word}, as a run's config.yaml does in place of a secret. Write the "
            "secret there."
        )
    if role.has_controller and role.nodes and not is_whole:
        problems += missing(replace(start, nodes=range(0)))
    return list(dict.fromkeys(problems))


def _resumed(run: RunSpec, config: RunConfig, found: StartingPoint) -> RunSpec:
    """Add the input files and, on a resume, a restart event for the journal to a job's `RunSpec`.

    The input files, such as config.yaml, are later written to the run directory.
    """
    if found.changed_code and not found.is_new_experiment:
        say(
            f"WARNING: The code changed since this run last started: "
            f"{', '.join(few(found.changed_code))}. The run resumes with the new code.",
            err=True,
        )
    settings = all_settings(config)
    inputs = _inputs(settings, run.faults)
    return replace(run, inputs=inputs, restart=found.restart(settings, run.code))


def _as_launched(run: RunSpec, role: Role) -> RunSpec:
    """Return the `RunSpec` for a controller or an agent that a launcher started as its child.

    A controller keeps copies of the launcher's files, to write them again if they are lost.
    """
    run = replace(run, is_launched=True)
    if not role.has_controller:
        return run
    code = {CODE_FILE: run.code.stored()} if run.code else {}
    return replace(run, inputs=read_inputs(run.run_dir) | code)


def all_settings(config: RunConfig) -> dict[str, Any]:
    """Return all settings by section, except the store's password."""
    dumped = config.model_dump(mode="json")
    dumped["store"].pop("password")
    return dumped


def _inputs(settings: Mapping[str, Any], faults: tuple[Fault, ...]) -> dict[str, bytes]:
    """Return the contents of config.yaml, of its secrets' files and, if needed, of faults.yaml.

    These files go into the run directory. The run's processes read them there, so later changes to
    the user's own files have no effect.
    """
    secrets = secrets_in(settings)
    shared = yaml.safe_dump(concealed(dict(settings), secrets), sort_keys=False)
    inputs = files_of(secrets) | {"config.yaml": shared.encode()}
    if faults:
        inputs["faults.yaml"] = dump_faults(faults).encode()
    return inputs
