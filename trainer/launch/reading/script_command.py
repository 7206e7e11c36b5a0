"""Turns a command line of ``everstep megatron`` into a job, by reading its script."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.run_files.output import say
from everstep.trainer.config.checks import ignored_tolerance
from everstep.trainer.config.file import load_settings, merged, overridden
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Form, Script
from everstep.trainer.config.short_job import ShortJob
from everstep.trainer.config.versions import outdated_torch
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.reading.ahead import load_ahead
from everstep.trainer.launch.reading.command_form import as_python_file, script_of
from everstep.trainer.launch.reading.early_settings import (
    given_settings,
    read_with_code,
    retry_seconds,
)
from everstep.trainer.launch.reading.first_save import (
    first_save,
    given_save,
    has_new_arguments,
    run_dir_for,
    save_of_first_node,
    shared_run_dir,
)
from everstep.trainer.launch.reading.flags import (
    Flags,
    check_against_flags,
    job_settings,
    keeping_save,
    read_flags,
    why_unread,
    without_hooks,
)
from everstep.trainer.launch.reading.hidden_runs import named_save
from everstep.trainer.launch.reading.hints import hint_for_command
from everstep.trainer.launch.reading.job_code import final_code, open_script
from everstep.trainer.launch.reading.last_read import read_unless_known
from everstep.trainer.launch.reading.run_dirs import default_run_dir, has_steps
from everstep.trainer.model.reader import discard_early


class ScriptJob(NamedTuple):
    """A script's job, with the result of reading its flags and notes about them."""

    config: RunConfig
    notes: list[str]
    flags: Flags

    @property
    def run_dir(self) -> Path | None:
        """The default run directory. A job without hooks must not bypass a run in its --save."""
        if self.flags.own_save and has_steps(run_dir_for(self.flags.own_save)):
            return run_dir_for(self.flags.own_save)
        return default_run_dir(self.config)


@dataclass(frozen=True)
class Launch:
    """A command line of ``everstep megatron``. `per_node` is 0 without --nproc-per-node."""

    path: Path | str
    """The script, or the module or program if `form` says so."""
    arguments: Sequence[str]
    per_node: int = 0
    nodes: int = 1
    form: Form = field(default_factory=Form)
    overrides: Sequence[str] = ()
    faults: Path | None = None
    run_dir: Path | None = None
    """None stands for the default."""
    is_dry_run: bool = False
    """A dry run does not train, and may be meant for another machine."""
    is_allocated: bool = False
    """Whether each node runs this command line, as under srun."""

    @cached_property
    def script(self) -> Script:
        """The command of a rank, as yet without a world size. Raises ValueError."""
        script = script_of(self.form, str(self.path), self.arguments)
        given = self._given("megatron")
        expects_no_hooks = given.get("protection") == "restarts" or given.get("resume_arguments")
        return script if expects_no_hooks else as_python_file(script)

    def run_dir_of_nodes(self, *, prefers_save: bool) -> Path:
        """Return the directory in which the nodes of an allocation meet. Raises ValueError."""
        return self.run_dir or shared_run_dir(self.script, prefers_save=prefers_save)

    def job(self) -> ScriptJob:
        """Read the script, and return the command's job. Raises ValueError."""
        # Reading the script would fail with a less helpful error.
        if problem := outdated_torch():
            raise ValueError(problem)
        if not self.script.is_program:
            open_script(self.script)
        job = self._read()
        discard_early()
        if not (self.is_dry_run or job.config.megatron.why_no_hooks):
            # With the complete snapshot, preparing the run does not read the script again.
            flags = job.flags
            final_code(flags.files, flags.search_path, flags.imports, flags.start, flags.record)
        return job

    def job_despite_outage(self) -> ScriptJob:
        """Do what `job` does, and wait for storage that fails. Raises OSError too."""
        seconds = retry_seconds(given_settings(self.overrides))
        script = StartWatch([Path()], seconds).read(lambda: self.script)
        folders = [self.run_dir or Path(given_save(script)), Path(script.path).parent]
        return read_with_code(StartWatch(folders, seconds), self.job)

    def _read(self) -> ScriptJob:
        if self.nodes > 1 and not (self.per_node or count_accelerators()):
            raise ValueError(
                f"--nnodes {self.nodes}: No GPUs were found to count the workers of a node. Give "
                "--nproc-per-node too."
            )
        cluster = self._cluster()
        devices = cluster["nodes"] * cluster["devices_per_node"]
        spares = cluster["spare_devices"]
        if 0 < devices <= spares:
            raise ValueError(
                f"cluster.spare_devices: With {spares} spares, none of the {devices} GPUs is left "
                "to train. Set a smaller number."
            )
        # Spares do not count in Megatron's world size.
        script = replace(self.script, world_size=max(0, devices - spares))
        flags = self._flags(script)
        settings = job_settings(script, flags)
        settings["cluster"] = {name: count for name, count in cluster.items() if count}
        config = self._loaded(settings)
        check_against_flags(config, script, flags)
        missing = flags.missing and f"On this machine, {flags.missing}."
        notes = filter(None, (*flags.notes, missing, ignored_tolerance(config)))
        return ScriptJob(config, list(notes), flags)

    def _flags(self, script: Script) -> Flags:
        if why := why_unread(script, self._given("megatron").get("protection", "auto")):
            return without_hooks(script, why)
        if not self.is_dry_run:
            # This costs nothing while the fork server imports torch.
            load_ahead(has_etcd=self.is_allocated)
        save = named_save(script)
        likely_run_dir = self.run_dir or (run_dir_for(save) if save else None)
        flags = hint_for_command(
            partial(read_unless_known, read_flags, likely_run_dir),
            script,
            self.run_dir,
            # Hooks would refuse this setting.
            may_guess=not self._given("megatron").get("resume_arguments"),
            is_dry_run=self.is_dry_run,
        )
        if self.run_dir is None:
            return flags
        megatron = flags.settings["megatron"]
        if self.is_allocated and "plain_save" in megatron:
            # The nodes need the same settings, even if the script puts the time into that name.
            megatron["plain_save"] = save_of_first_node(
                script, megatron["plain_save"], self.run_dir
            )
        first = first_save(script, flags.settings, self.run_dir, has_other_nodes=self.is_allocated)
        return keeping_save(
            script, flags, first, is_new_command=has_new_arguments(script, self.run_dir)
        )

    def _cluster(self) -> dict[str, int]:
        """Return the numbers of nodes, devices and spares that the options and overrides give."""
        per_node = self.per_node or count_accelerators() or 0
        cluster = {"nodes": self.nodes, "devices_per_node": per_node, "spare_devices": 0}
        given = self._given("cluster")
        # A value that is not an integer is rejected later, with all other invalid settings.
        return cluster | {name: given[name] for name in cluster if isinstance(given.get(name), int)}

    def _given(self, section: str) -> dict[str, Any]:
        return dict(overridden(self.overrides).get(section, {}))

    def _loaded(self, settings: dict[str, Any]) -> RunConfig:
        return load_settings(settings, f"the job of {self.path}", self.overrides)


@dataclass(frozen=True, kw_only=True)
class _ShortLaunch(Launch):
    """The command line that a short job file stands for."""

    short: ShortJob

    @cached_property
    def script(self) -> Script:
        return self.short.script

    def _given(self, section: str) -> dict[str, Any]:
        given = self.short.settings.get(section)
        return given if isinstance(given, dict) else {}

    def _loaded(self, settings: dict[str, Any]) -> RunConfig:
        return load_settings(merged(settings, self.short.settings), self.short.source)


def read_short_job(
    short: ShortJob,
    run_dir: Path | None = None,
    allocation: Allocation | None = None,
    *,
    has_other_nodes: bool = False,
) -> RunConfig:
    """Complete a short job file by reading its script. Raises ValueError."""
    job = _ShortLaunch(
        short.script.path,
        short.script.arguments,
        run_dir=run_dir,
        is_allocated=has_other_nodes or allocation is not None,
        short=short,
    ).job()
    for note in dict.fromkeys(job.notes):
        say(note, err=True)
    # A dump hides the store's password.
    settings = merged(job.config.model_dump(mode="json", exclude_unset=True), short.settings)
    return load_settings(settings, short.source, allocation=allocation)
