"""Prepares a run: checks the machine, finds what to resume from, and builds the `RunSpec`.

Every process of a job calls `prepare`, each with its own `Role`. All problems are found before any
worker starts, and are reported together.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml
from msgspec import structs

from everstep.elastic.config.device_rules import retired_rules
from everstep.elastic.faults.faults_file import dump_faults
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.planning.explain import few
from everstep.elastic.run_files.earlier_run import STAGES
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.ownership import ForeignFile, is_ours
from everstep.elastic.run_files.run_dir import (
    CODE_FILE,
    JOURNAL,
    check_usable,
    read_inputs,
    set_aside,
)
from everstep.trainer.config.megatron_checks import changed_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.scopes import used_by_megatron
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.loop import Prepared
from everstep.trainer.launch.loops import loop_of
from everstep.trainer.launch.preflight import Start, missing
from everstep.trainer.launch.process_role import Existing, Role
from everstep.trainer.launch.resume import (
    NotResumable,
    Resumable,
    Unreadable,
    loop_of_run,
    own_run_dir,
)
from everstep.trainer.process.accelerators import absent_gpus


class RunRefused(ValueError):
    """An error for a run that cannot start. The message gives the reason and the remedy."""


def prepare(config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, role: Role) -> Prepared:
    """Check the machine, find what to resume from, and build the `RunSpec`. Raises RunRefused."""
    run_dir = own_run_dir(config, run_dir)
    if (begun := loop_of_run(run_dir)) and role.existing is not Existing.REPLACE:
        _check_loop(config, begun, run_dir)
    loop = loop_of(config)
    if config.megatron.facts_from != "read":
        # A job that has lost its hooks no longer sees the steps in which these would fire.
        faults = tuple(fault for fault in faults if not any(loop.fault_problems(fault)))
    found = None
    refusal = None
    try:
        # This comes first, because it waits for storage that the preflight checks need too.
        if role.existing is not Existing.REPLACE:
            found = loop.find_start(run_dir, role)
    except NotResumable as error:
        refusal = error
    problems = _preflight(config, faults, run_dir, role)
    # An unreadable location is usually unwritable too, which the preflight checks report.
    if refusal is not None and not (problems and isinstance(refusal, Unreadable)):
        problems.append(str(refusal))
    try:
        (config, run, start), unfit = loop.build(faults, run_dir, role, found)
        problems += unfit
        resumes = start.newest is not None and not role.is_launched
        if config.checkpoint.initial and not (problems or resumes):
            loop.check_initial_weights(config, run)
        if role.has_controller and not (problems or role.is_launched):
            for warning in retired_rules(config.health.policy):
                say(f"WARNING: {warning}", err=True)
    except (ValueError, OSError) as error:
        problems.append(str(error))
    if problems:
        raise RunRefused("\n".join(problems))
    run = replace(run, shape=start.shaped(run.shape))
    if role.nodes:
        run = replace(run, absent_gpus=absent_gpus(config.cluster, count_accelerators()))
    run = _as_launched(run, role) if role.is_launched else _resumed(run, config, start)
    if role.has_controller and not role.is_launched:
        _check_run_dir(run, role)
    return Prepared(config, run, start)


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


def _check_loop(config: RunConfig, begun: str, run_dir: Path) -> None:
    """Raise RunRefused if the earlier run used the other training loop.

    The job could not read that run's checkpoints.
    """
    if begun != config.script.loop:
        raise RunRefused(
            f"The run in {run_dir} began with --loop {begun}, and must stay on that loop. Give "
            f"--loop {begun}, or start a new run with another --save and --run-dir."
        )


def _preflight(
    config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, role: Role
) -> list[str]:
    is_whole = role.existing is not None
    start = Start(config, faults, run_dir, role.nodes, role.host, is_whole)
    problems = missing(start)
    if role.has_controller and role.nodes and not is_whole:
        problems += missing(replace(start, nodes=range(0)))
    return list(dict.fromkeys(problems))


def _resumed(run: RunSpec, config: RunConfig, found: Resumable) -> RunSpec:
    """Add the input files and, on a resume, a restart event for the journal to a job's `RunSpec`.

    The input files, such as config.yaml, are later written to the run directory.
    """
    if found.ignored:
        ignore = config.checkpoint.model_copy(update={"ignore": found.ignored})
        config = config.model_copy(update={"checkpoint": ignore})
        run = replace(run, checkpoint=ignore.under(run.run_dir))
    if (changed := found.changed_code(run.code)) and not found.is_done(config):
        say(
            f"WARNING: The code changed since this run last started: {', '.join(few(changed))}. "
            "The run resumes with the new code.",
            err=True,
        )
    settings = all_settings(config)
    if config.on_megatron_loop:
        # The other loop's defaults, such as its learning rate, would pass for the job's values.
        settings = used_by_megatron(settings, keep=changed_settings(config))
    inputs = {**_inputs(settings, run.faults), **run.inputs}
    restart = found.restart(settings, run.code)
    if restart is not None and STAGES in run.settings:
        entry = structs.replace(restart.entry, stages=run.settings[STAGES])
        restart = replace(restart, entry=entry)
    return replace(run, inputs=inputs, restart=restart)


def _as_launched(run: RunSpec, role: Role) -> RunSpec:
    """Return the `RunSpec` for a controller or an agent that a launcher started as its child.

    The launcher logs to TensorBoard and W&B itself. A controller keeps copies of the launcher's
    files, to write them again if they are lost.
    """
    run = replace(run, scalar_logs=(), is_launched=True)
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
    """Return the contents of config.yaml and, if faults are to be injected, of faults.yaml.

    These files go into the run directory. The run's processes read them there, so later changes to
    the user's own files have no effect.
    """
    inputs = {"config.yaml": yaml.safe_dump(dict(settings), sort_keys=False).encode()}
    if faults:
        inputs["faults.yaml"] = dump_faults(faults).encode()
    return inputs
