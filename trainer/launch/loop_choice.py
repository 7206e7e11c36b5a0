"""Which training loop a script runs on, and the job that it amounts to there.

A run that has begun stays on its loop, and so do the checkpoints in --save. A new one gets
everstep's loop if that accepts the job, and else Megatron's, which needs GPUs.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import yaml

from everstep.ntp.layout.description import ModelRefused
from everstep.trainer.config.file import ConfigError, load, overridden
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch import megatron_job
from everstep.trainer.launch.job_code import final_code
from everstep.trainer.launch.megatron_job import Flags, check_against_flags, read_flags
from everstep.trainer.launch.megatron_start import loop_of_run, loop_of_save
from everstep.trainer.launch.preflight import count_accelerators
from everstep.trainer.launch.script_job import (
    Read,
    job_of,
    open_script,
    read_script,
    try_ahead,
    use_checkout,
)
from everstep.trainer.model.apart import apart
from everstep.trainer.model.job_shape import job_shape

ON_GPUS: Final = "on GPUs, Megatron's own loop takes any flags: everstep megatron --loop megatron"
IO_ERROR: Final = re.compile(r"\[Errno \d+\]|\b(OS|Timeout)Error: |\.bin files cannot be found")
"""Finds an I/O error in a refusal, which comes from another process as text. The last alternative
is the assertion with which Megatron reports missing data."""


@dataclass(frozen=True, slots=True)
class Launch:
    """A command line. `per_node` is 0 if it does not say, and `run_dir` None for the default."""

    path: Path
    arguments: Sequence[str]
    per_node: int = 0
    nodes: int = 1
    overrides: Sequence[str] = ()
    loop: str = "auto"
    run_dir: Path | None = None
    is_dry_run: bool = False


class ScriptJob(NamedTuple):
    """A job with the notes on its flags. `why` is the reason for its loop, if that was chosen."""

    config: RunConfig
    notes: list[str]
    why: str = ""

    @property
    def default_run_dir(self) -> Path | None:
        """The folder beside the checkpoints, if there are any. Megatron looks only at the folders
        iter_N and release, and at its tracker files."""
        location = Path(self.config.checkpoint.location)
        return location / "run" if location.is_absolute() else None


class Readings(msgspec.Struct, frozen=True):
    """What each loop makes of a script; a text is its refusal. Megatron's loop is asked only if
    everstep's refuses."""

    everstep: Read | str
    megatron: Flags | str | None = None


def chosen_job(launch: Launch) -> ScriptJob:
    """The job of a command line. Raises ValueError."""
    open_script(str(launch.path.absolute()))
    if launch.loop != "auto":
        return _on(launch.loop, launch)
    if launch.run_dir is not None and (begun := loop_of_run(launch.run_dir)):
        return _on(begun, launch)._replace(why=f"the run in {launch.run_dir} began on it")
    job = _first_that_accepts(launch)
    # Only the flags say where the default run directory is.
    run_dir = launch.run_dir or job.default_run_dir
    if run_dir is not None and (begun := loop_of_run(run_dir)):
        job = job if begun == job.config.script.loop else _on(begun, launch)
        return job._replace(why=f"the run in {run_dir} began on it")
    save = job.config.checkpoint.location
    saved_on = loop_of_save(save)
    # Without GPUs, Megatron's checkpoint can only give everstep's loop its first weights.
    if saved_on == "everstep" or (saved_on == "megatron" and _may_use_gpus(launch)):
        job = job if saved_on == job.config.script.loop else _on(saved_on, launch)
        return job._replace(why=f"--save {save} has its checkpoints")
    return job


def _may_use_gpus(launch: Launch) -> bool:
    """A dry run may be for another machine."""
    return count_accelerators() != 0 or launch.is_dry_run


def _on(loop: str, launch: Launch) -> ScriptJob:
    if loop == "megatron":
        return _on_megatron(launch, read_flags(_megatron_script(launch)))
    return _on_everstep(launch, read_script(_everstep_script(launch)))


def _first_that_accepts(launch: Launch) -> ScriptJob:
    if not _may_use_gpus(launch):
        try:
            return _on("everstep", launch)
        except ModelRefused as error:
            raise ModelRefused(f"{error}\n{ON_GPUS}") from None
    readings, unfit = _read_for_either(launch), None
    if isinstance(readings.everstep, str):
        refusal = readings.everstep
    else:
        try:
            unfit = _on_everstep(launch, readings.everstep)
            _try_start(unfit.config, launch.is_dry_run)
            return unfit._replace(why="it accepts the job")
        except (ModelRefused, ConfigError) as error:
            refusal = str(error)
    if IO_ERROR.search(refusal):
        # The run would stay on Megatron's loop, even if the files can be read a moment later.
        raise ModelRefused(
            f"{refusal}\nan I/O error does not decide the loop: start again when the files can be "
            "read, or give --loop megatron"
        )
    try:
        if isinstance(readings.megatron, str):
            raise ModelRefused(readings.megatron)
        job = _on_megatron(launch, readings.megatron or read_flags(_megatron_script(launch)))
    except (ModelRefused, ConfigError) as error:
        if unfit is not None and launch.is_dry_run:
            return unfit._replace(why=f"Megatron's loop refuses the job: {error}")
        if str(error).splitlines()[-1] != refusal.splitlines()[-1]:
            refusal = f"{refusal}\nMegatron's own loop cannot run it either: {error}"
        raise ModelRefused(refusal) from None
    return job._replace(why=f"everstep's loop refuses the job: {refusal}")


def _read_for_either(launch: Launch) -> Readings:
    scripts = _everstep_script(launch), _megatron_script(launch)
    try:
        use_checkout(scripts[0].path)
    except ModelRefused as error:
        return Readings(str(error))
    function, question = f"{megatron_job.READING}:read_for_either", msgspec.json.encode(scripts)
    return apart(function, question, Readings, f"reading {scripts[0].path}")


def _try_start(config: RunConfig, is_dry_run: bool) -> None:
    """Raises ModelRefused for what everstep's loop would refuse as the job starts. A dry run opens
    no data."""
    # Only a call of pretrain sets this, and a call of everstep.train has no other loop.
    if config.train.schedule_by_samples:
        if not is_dry_run:
            try_ahead(config, config.model.check)
        job_shape(config)


def _everstep_script(launch: Launch) -> Script:
    workers = launch.nodes * (launch.per_node or count_accelerators() or 0)
    if launch.nodes > 1 and not workers:
        raise ValueError(f"--nnodes {launch.nodes}: give --nproc-per-node too")
    return Script(str(launch.path.absolute()), tuple(launch.arguments), workers)


def _on_everstep(launch: Launch, read: Read) -> ScriptJob:
    found = job_of(_everstep_script(launch), launch.nodes, read)
    return ScriptJob(_loaded(found.settings, launch), found.notes)


def _cluster(launch: Launch) -> dict[str, int]:
    """The numbers of nodes, devices and spares, as options and overrides give them."""
    per_node = launch.per_node or count_accelerators() or 0
    cluster = {"nodes": launch.nodes, "devices_per_node": per_node, "spare_devices": 0}
    given = overridden(launch.overrides).get("cluster", {})
    # What is no whole number is refused with all other settings.
    return cluster | {name: given[name] for name in cluster if isinstance(given.get(name), int)}


def _megatron_script(launch: Launch) -> Script:
    """The script with Megatron's world size, in which spares do not count."""
    script, cluster = _everstep_script(launch), _cluster(launch)
    devices, spares = cluster["nodes"] * cluster["devices_per_node"], cluster["spare_devices"]
    if 0 < devices <= spares:
        raise ValueError(f"cluster.spare_devices: {spares} of {devices} GPUs leave none to train")
    return replace(script, world_size=max(0, devices - spares))


def _on_megatron(launch: Launch, flags: Flags) -> ScriptJob:
    script = _megatron_script(launch)
    health = overridden(launch.overrides).get("health", {})
    settings = megatron_job.job_settings(script, flags, health)
    settings["cluster"] = {name: count for name, count in _cluster(launch).items() if count}
    config = _loaded(settings, launch)
    check_against_flags(config, script, flags)
    if not launch.is_dry_run:
        # With the complete snapshot, preparing the run does not read the script again.
        final_code(flags.files, flags.search_path)
    return ScriptJob(config, flags.notes)


def _loaded(settings: dict[str, Any], launch: Launch) -> RunConfig:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "job.yaml")
        path.write_text(yaml.safe_dump(settings))
        try:
            config = load(path, launch.overrides)
        except ConfigError as error:
            raise ConfigError(str(error).replace(str(path), f"the job of {launch.path}")) from None
    if config.script.loop != settings["script"].get("loop", "everstep"):
        raise ValueError(f"--set script.loop: give --loop {config.script.loop} instead")
    return config
