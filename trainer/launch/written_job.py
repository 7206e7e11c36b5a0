"""Loads a job file that --dry-run wrote, and switches it to everstep's training loop if needed.

A dry run assumes that the job will have GPUs. If it picks Megatron's training loop only because
that is the default, it sets script.fallback in the file. The command that later loads the file then
repeats the choice of the loop, by the same rules.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic import ValidationError

from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.config.yaml_file import as_number
from everstep.elastic.run_files.output import say
from everstep.trainer import frozen_loop
from everstep.trainer.config.file import load_settings, overridden, read_settings
from everstep.trainer.config.megatron_checks import lost_hooks
from everstep.trainer.config.megatron_defaults import CHECKPOINT, HEALTH
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script, ScriptConfig
from everstep.trainer.config.short_job import is_short, short_job
from everstep.trainer.launch.job_code import final_code, open_script
from everstep.trainer.launch.loop_choice import Command, ScriptJob, chosen_job
from everstep.trainer.launch.megatron.flags import check_against_flags, read_flags, try_own_loop
from everstep.trainer.launch.megatron.hints import hint_for_file
from everstep.trainer.launch.script_command import read_short_job

_ONLY_FOR_MEGATRON: Final[dict[str, dict[str, Any]]] = {
    "script": {"loop": "megatron"},
    "health": HEALTH,
    "checkpoint": CHECKPOINT | {"every_seconds": None},
}
"""The settings that a dry run writes for Megatron's loop, and that do not suit everstep's loop."""


class Use(NamedTuple):
    """What a command will do with a job file, such as training it on this machine.

    This decides whether the job can use Megatron's training loop or needs everstep's.
    """

    trains: bool = False
    """Whether the command trains the job on this machine, in `run_dir` if that is given."""
    run_dir: Path | None = None
    option: str = ""
    """The name of a requested feature that only everstep's loop has, or an empty string."""


def load_for(
    use: Use,
    path: Path,
    overrides: Sequence[str],
    faults: Path | None = None,
    allocation: Allocation | None = None,
) -> RunConfig:
    """Load a job file, and switch it to everstep's loop if needed and script.fallback allows it.

    Raises ValueError.
    """
    settings = read_settings(path)
    if is_short(settings):
        return read_short_job(short_job(settings, str(path), overrides), use.run_dir, allocation)
    if (script := _script_with_fallback(settings, overrides)) is None:
        return load_settings(settings, str(path), overrides, allocation)
    # The run's own files record its loop permanently.
    del settings["script"]["fallback"]
    written = _WrittenJob(
        path,
        settings,
        script,
        allocation,
        overrides=overrides,
        faults=faults,
        run_dir=use.run_dir,
        is_dry_run=not use.trains,
    )
    if use.option:
        job = written.on("everstep")._replace(why=f"Megatron's loop has no {use.option}")
    else:
        job = chosen_job(written)
    if job.flags:
        final_code(job.flags.files, job.flags.search_path, job.flags.imports, job.flags.start)
    if job.choice:
        say(job.warning if use.trains else job.choice, err=True)
    return job.config


def _script_with_fallback(settings: dict[str, Any], overrides: Sequence[str]) -> Script | None:
    """Return the job's script if the job may fall back to everstep's loop, and otherwise None."""
    if isinstance(section := settings.get("script"), dict) and section.get("fallback"):
        # An invalid section is rejected later, with all other invalid settings.
        with suppress(ValidationError):
            script = ScriptConfig.model_validate(section | overridden(overrides).get("script", {}))
            return script.called if script.fallback and script.loop == "megatron" else None
    return None


@dataclass(frozen=True)
class _WrittenJob(Command):
    path: Path
    settings: dict[str, Any]
    script: Script
    allocation: Allocation | None

    def on(self, loop: str) -> ScriptJob:
        if loop == "megatron" and self.is_dry_run:
            return ScriptJob(self._loaded(self.settings), [])
        open_script(self.script)
        if loop == "megatron":
            config = self._loaded(self.settings)
            flags = hint_for_file(read_flags, config)
            if why := flags.settings["megatron"].get("why_no_hooks"):
                # Unlike a ModelRefused, this does not move the job to everstep's loop.
                raise ValueError(lost_hooks(why))
            check_against_flags(config, self.script, flags)
            return ScriptJob(config, [], flags)
        settings = frozen_loop.job_of_script(self.script, 1).settings
        # Settings that the user has set or edited in the file still apply.
        for name, section in self.settings.items():
            if not isinstance(section, dict):
                settings[name] = section
            elif name != "megatron":
                settings[name] = settings.get(name, {}) | dict(_for_everstep(name, section))
        return ScriptJob(self._loaded(settings), [])

    def try_own_loop(self) -> None:
        open_script(self.script)
        try_own_loop(self.script)

    def _loaded(self, settings: dict[str, Any]) -> RunConfig:
        return load_settings(settings, str(self.path), self.overrides, self.allocation)


def _for_everstep(name: str, section: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    unfit = _ONLY_FOR_MEGATRON.get(name, {}).items()
    for key, value in section.items():
        if (key, as_number(value) if isinstance(value, str) else value) not in unfit:
            yield key, value
