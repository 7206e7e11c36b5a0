"""Where a job saves, and what a command without hooks loads, as far as Megatron's flags tell."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.config.command_line import differences, field_name, last_values
from everstep.elastic.config.manual import MANUAL
from everstep.trainer.config.checkpoint_flags import ENDS_EARLY, trains_nothing
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.config.run import RunConfig


class PlainLoad(NamedTuple):
    """A command's --save, --load and --ckpt-step, and whether it counts its iterations anew."""

    save: str
    folder: str | None
    step: int | None = None
    renumbers: bool = False

    @property
    def resumes(self) -> bool:
        """Whether the command continues from whichever checkpoint is the newest in its --save."""
        return is_same_folder(self.folder, self.save) and not (self.step or self.renumbers)


def on_command_line(arguments: Sequence[str]) -> PlainLoad | None:
    """Return what the flags or Bridge's overrides say, or None if they leave that to the script."""
    given = {}
    for option in differences((), arguments):
        if option.name.startswith(("--", "checkpoint.", "train.", "validation.")):
            name = field_name(option.name)
            value = [*last_values(arguments, option.name), "true"][0]
            given[name] = "" if value.lower() in ("null", "none", "false") else value
    # Megatron requires an interval, whereas a recipe or another program may have a default --load.
    is_of_megatron = bool(last_values(arguments, "--save-interval"))
    if not given.get("save") or trains_nothing(given) or not (is_of_megatron or "load" in given):
        return None
    step = given.get("ckpt_step", "")
    return PlainLoad(
        str(path_of(given["save"]).absolute()),
        given.get("load") or None,
        int(step) if step.isdecimal() else None,
        bool(given.get("finetune") or given.get("override_ckpt_iteration")),
    )


def save_without_hooks(config: RunConfig) -> str:
    """Return the --save of a command that trains, or "" if that is not known."""
    if (config.megatron.why_no_hooks or "").startswith(ENDS_EARLY):
        return ""
    load = on_command_line(config.script.arguments)
    return config.megatron.plain_save or (load.save if load else "")


def known_save(config: RunConfig) -> str:
    """Return a job's --save as an absolute path or the URL of a bucket, or ""."""
    if config.megatron.why_no_hooks:
        return _usable(save_without_hooks(config))
    return _usable(config.megatron.plain_save or config.checkpoint.location)


def _usable(save: str) -> str:
    # Any other URL on the command line has been made absolute.
    return save if is_in_bucket(save) or (Path(save).is_absolute() and ":/" not in save) else ""


def why_no_restart(config: RunConfig) -> str:
    """Return why a command without hooks must end with its first failure, as under torchrun."""
    megatron = config.megatron
    is_asked = megatron.protection == "restarts" or megatron.resume_arguments
    if not megatron.why_no_hooks or is_asked or config.health.max_restarts:
        return ""
    load = on_command_line(config.script.arguments)
    # If its --save is known, rank 0 checks before each start whether the script would resume.
    if megatron.plain_save or (load is not None and load.resumes):
        return ""
    return (
        "everstep does not restart this command, which may start over and overwrite its "
        "checkpoints; give --max-restarts if it resumes by itself, or else set "
        f"megatron.resume_arguments ({MANUAL}/launchers.md)"
    )
