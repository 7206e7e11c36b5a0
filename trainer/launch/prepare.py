"""Prepares a run: checks the machine, finds what to resume from, and builds the `RunSpec`.

Every process of a job calls `prepare`, each with its own `Role`. All problems are found before any
worker starts, and are reported together.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import yaml
from msgspec import structs

from everstep.elastic.checkpoint.folder import list_checkpoints
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.config.cluster import nodes_for
from everstep.elastic.faults.faults_file import dump_faults
from everstep.elastic.faults.schema import Fault
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.memory import (
    adoption_problem,
    full_ep_group_problem,
    sharding_problem,
)
from everstep.elastic.run_files.earlier_run import STAGES
from everstep.elastic.run_files.run_dir import (
    CODE_FILE,
    read_inputs,
)
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.megatron_start import (
    MegatronStart,
    look_at_save,
    loop_of_run,
    start_problems,
)
from everstep.trainer.launch.new_stage import staged
from everstep.trainer.launch.preflight import LOOPBACK, Start, missing
from everstep.trainer.launch.resume import (
    BRIEF_SECONDS,
    NotResumable,
    Resumable,
    Unreadable,
    as_begun,
    look,
    look_at_newest,
    look_for_multi_node,
    resume_errors,
)
from everstep.trainer.launch.run_spec import run_spec
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.model.metadata import model_metadata
from everstep.trainer.model.revisions import may_differ
from everstep.trainer.model.stage_record import may_have_other_stages
from everstep.trainer.weights.hf_files import download_initial


class Existing(Enum):
    """The way to handle a run that is already in the run directory."""

    RESUME = auto()
    REFUSE = auto()
    REPLACE = auto()


class RunRefused(ValueError):
    """An error for a run that cannot start. The message gives the reason and the remedy."""


@dataclass(frozen=True, slots=True)
class Role:
    """What one process of a job is to run on this machine: which nodes, and any controller."""

    nodes: range = range(0)
    """The nodes whose workers run on this machine."""
    host: str | None = None
    """The address at which other nodes reach these workers, if it is given."""
    has_controller: bool = False
    """Whether a controller runs on this machine."""
    existing: Existing | None = None
    """What the launcher of a whole job does if the run directory already holds a run. It is None
    for a process of a multi-node job, because that job may already be running."""
    is_launched: bool = False
    """Whether a launcher started this process, and so has already checked the job and written its
    run directory."""
    reads_run: bool = False
    """Whether this process reads the earlier run's files although it runs no controller. Most
    agents do not, because a job may have thousands of them."""

    @classmethod
    def launcher(cls, config: RunConfig, existing: Existing) -> Role:
        """Return the role of `everstep run`, which runs all nodes and controllers locally."""
        nodes = range(nodes_for(config.cluster, config.parallel))
        return cls(nodes, LOOPBACK, has_controller=True, existing=existing)


class Prepared(NamedTuple):
    """A run that has passed all checks and may start.

    `config` includes the run's training stages and padded vocabulary. `run` is given to all of the
    run's processes, and `found` has the earlier run and the checkpoints to resume from.
    """

    config: RunConfig
    run: RunSpec
    found: Resumable


def prepare(config: RunConfig, faults: tuple[Fault, ...], run_dir: Path, role: Role) -> Prepared:
    """Check the machine, find what to resume from, and build the `RunSpec`. Raises RunRefused."""
    if (begun := loop_of_run(run_dir)) and role.existing is not Existing.REPLACE:
        _check_loop(config, begun, run_dir)
    found, refusal = Resumable(), None
    try:
        # This comes first, because it waits for storage that the preflight checks need too.
        found = _look(config, run_dir, role)
    except NotResumable as error:
        refusal = error
    problems = _preflight(config, faults, run_dir, role)
    # An unreadable location is usually unwritable too, which the preflight checks report.
    if refusal is not None and not (problems and isinstance(refusal, Unreadable)):
        problems.append(str(refusal))
    # For a launched process, the launcher has compared the job with what was found.
    compared = Resumable() if role.is_launched else found
    config = as_begun(config, compared if role.existing else replace(compared, earlier=None))
    try:
        if config.on_megatron_loop:
            run = run_spec(config, faults, run_dir)
            if isinstance(compared, MegatronStart):
                problems += start_problems(compared, config, run_dir)
        else:
            stages = staged(config, compared, run_dir, is_whole=role.existing is not None)
            config, found = stages.config, replace(found, stage_notes=stages.notes)
            run = run_spec(config, faults, run_dir)
            if not role.is_launched:  # A launched process reads a generated job file.
                run = stages.recorded(run)
            refused = list(resume_errors(compared, config, run.settings, run_dir))
            problems += [*refused, *stages.aside] if refused else stages.problems
            problems += _memory_problems(run)
        if config.checkpoint.initial and not problems:
            _check_initial(config, run, compared)
    except (ValueError, OSError) as error:
        problems.append(str(error))
    if problems:
        raise RunRefused("\n".join(problems))
    run = replace(run, shape=found.shaped(run.shape))
    run = _as_launched(run, role) if role.is_launched else _resumed(run, config, found)
    return Prepared(config, run, found)


def newest_saved(config: RunConfig, run_dir: Path) -> CheckpointId | None:
    """Return the checkpoint from which the job would resume if it were started again now."""
    if not config.on_megatron_loop:
        return look_at_newest(config, run_dir).newest
    with suppress(NotResumable):
        return look_at_save(config, run_dir, new=None, seconds=BRIEF_SECONDS).newest
    return None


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


def _look(config: RunConfig, run_dir: Path, role: Role) -> Resumable:
    """Find the earlier run and its checkpoints, if this process needs them. Raises NotResumable."""
    if role.existing is Existing.REPLACE:
        return Resumable()
    if config.on_megatron_loop:
        if not (role.has_controller or role.reads_run):
            return Resumable()
        new = None if role.existing is None else role.existing is Existing.REFUSE
        return look_at_save(config, run_dir, new=new, seconds=config.checkpoint.timeout_seconds)
    if role.existing is not None:
        return look(config, run_dir, new=role.existing is Existing.REFUSE)
    if role.is_launched:
        return look_at_newest(config, run_dir) if role.has_controller else Resumable()
    if (
        role.has_controller
        or role.reads_run
        or may_differ(config)
        or may_have_other_stages(config, run_dir)
    ):
        return look_for_multi_node(config, run_dir)
    return Resumable()


def _memory_problems(run: RunSpec) -> Iterator[str]:
    if problem := full_ep_group_problem(run.shape):
        yield (
            f"parallel.expert: The model does not fit, because {problem}. Raise parallel.expert or "
            "parallel.pipeline."
        )
    elif problem := adoption_problem(run.shape) or sharding_problem(run.shape):
        print(f"WARNING: {problem}", file=sys.stderr)


def _check_initial(config: RunConfig, run: RunSpec, found: Resumable) -> None:
    """Raise ModelRefused if the weights that checkpoint.initial names cannot be loaded.

    The check is skipped if the run has a checkpoint of its own to resume from.
    """
    if found.newest or list_checkpoints(run.checkpoint.location):
        return
    question = msgspec.json.encode((config.model_dump_json(), model_metadata(config).tensors))
    function = "everstep.trainer.weights.initial:inspect_weights"
    download_initial(config)
    for note in run_in_subprocess(
        function, question, list[str], f"checking {config.checkpoint.initial}"
    ):
        print(f"checkpoint.initial: {note}", file=sys.stderr)


def _resumed(run: RunSpec, config: RunConfig, found: Resumable) -> RunSpec:
    """Add the input files and, on a resume, a restart event for the journal to a job's `RunSpec`.

    The input files, such as config.yaml, are later written to the run directory.
    """
    if found.ignored:
        ignore = config.checkpoint.model_copy(update={"ignore": found.ignored})
        config = config.model_copy(update={"checkpoint": ignore})
        run = replace(run, checkpoint=ignore.under(run.run_dir))
    if (changed := found.changed_code(run.code)) and not found.is_done(config):
        print(
            f"WARNING: The code changed since this run last started: {', '.join(few(changed))}. "
            "The run resumes with the new code.",
            file=sys.stderr,
        )
    settings = all_settings(config)
    inputs = _inputs(settings, run.faults)
    if not config.on_megatron_loop:
        inputs["model.json"] = msgspec.json.encode(model_metadata(config))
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
    code = {CODE_FILE: Path(run.code.archive).read_bytes()} if run.code else {}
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
