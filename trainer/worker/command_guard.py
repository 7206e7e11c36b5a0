"""Keeps a command without hooks from starting over on top of its checkpoints.

Rank 0 first reads the script again, since it may load its --save by now. If that read fails, so
does the attempt. For a script that is not read, the command line decides, and a flag such as
--auto-resume or a config file lets it start.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from everstep.elastic.checkpoint.megatron_tracker import (
    TRACKER,
    DamagedTracker,
    iterations,
    latest_iteration,
)
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.checkpoint.storage_client import NoClient
from everstep.elastic.config.log_names import train_alike
from everstep.elastic.config.manual import MANUAL
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.run_dir import INPUTS
from everstep.trainer.config.checkpoint_flags import ENDS_EARLY
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.megatron import is_same_folder, reason_in
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.features.checkpoints.save_files.repeated_saves import Seals, clear_interrupted
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.script.plain_load import PlainLoad, on_command_line, save_without_hooks

_MAY_RESUME: Final = re.compile(
    r"(?!--no[-_]|--adlr)(?=-|[\w.+]+=)[\w.+-]*(resum|restore|continue|auto.?load)"
    r"|--(config|cfg)([-_](file|path|name))?(=|$)|.*\.(ya?ml|toml)$"
)
"""An argument by which a script may resume, whatever Megatron's flags say."""
VERIFYING_SECONDS: Final = 60.0
"""After this time, further files are only checked for truncation. One process reads them all, and
must not be taken for hung."""


def why_not_to_start(config: RunConfig, run_dir: Path, generation: int) -> str:
    """Return how the unchanged command would overwrite its run, or "".

    Raises OSError or InputRefused if the checkpoints or the script cannot be read.
    """
    megatron = config.megatron
    script = config.script.called
    assert script is not None
    if (megatron.why_no_hooks or "").startswith(ENDS_EARLY):
        return ""
    load = on_command_line(script.arguments)
    is_read = bool(megatron.plain_save) and megatron.protection != "restarts"
    if megatron.plain_save and is_read:
        if megatron.resumes_by_itself or not _newest_in(megatron.plain_save):
            return ""
        if load is None or load.resumes or load.save != megatron.plain_save:
            load = PlainLoad(megatron.plain_save, None)
        # Many scripts load their --save as soon as that has a checkpoint.
        load = _read_again(script) or load
    elif any(map(_MAY_RESUME.match, script.arguments)):
        return ""
    if load is None or load.resumes:
        return ""
    newest = _newest_in(load.save)
    if not newest or _first_iteration(load) == newest:
        return ""
    is_ordered = is_same_folder(load.folder, load.save)
    if is_ordered and _is_first_start(config, run_dir, load.save, generation):
        # At a command's first start, the flags say what the user wants of the checkpoints there.
        return ""
    refusal = (
        f"--save {load.save} has a checkpoint of iteration {newest}, but the command would not "
        f"resume from it, and may overwrite the run. To resume, give --load {load.save} without "
        "--finetune, --ckpt-step or --override-ckpt-iteration, or set "
        f"megatron.protection=restarts and megatron.resume_arguments ({MANUAL}/launchers.md). To "
        "start over, choose another --save"
    )
    if is_read:
        return refusal
    return (
        f"{refusal}. everstep has not read the script, and judges by its flags alone. If it "
        "resumes by itself, let megatron.resume_arguments repeat a flag, as in "
        f"'--save {{newest:{load.save}:{TRACKER}}}'"
    )


def clear_partial_saves(config: RunConfig, *, is_first_rank: bool, is_restart: bool = True) -> None:
    """Guard the command's next saves against a dropped node that still has their files open."""
    if save := save_without_hooks(config):
        with suppress(OSError):
            clear_interrupted(save, is_first_rank=is_first_rank, is_restart=is_restart)


def damage_to_repeat(config: RunConfig) -> str:
    """Return what is wrong with the newest checkpoint, if it has repeated an interrupted save.

    Raises OSError.
    """
    save = save_without_hooks(config)
    repeated = set[int]()
    with suppress(NoClient):
        repeated = Seals(save).iterations() if save else set()
    if not repeated or (newest := _newest_in(save)) not in repeated:
        return ""
    deadline = time.monotonic() + VERIFYING_SECONDS
    damages = Seals(save).damages(newest, lambda _: time.monotonic() < deadline)
    return f"{damages[0]}. Set the tracker in {save} to an earlier checkpoint" if damages else ""


def _is_first_start(config: RunConfig, run_dir: Path, save: str, generation: int) -> bool:
    """Return whether the command, as it is now, has neither run nor saved before."""
    if generation == 1:
        return not _has_saved_before(config, run_dir, save)
    for entry in reversed(read_brief_journal(run_dir).entries):
        if isinstance(entry, PlanEntry) and entry.generation < generation:
            break
        if isinstance(entry, RestartEntry):
            before, now = (entry.changed or {}).get("script.arguments", ((), ()))
            if not train_alike(before, now):
                return True
    return False


def _has_saved_before(config: RunConfig, run_dir: Path, save: str) -> bool:
    """Return whether `save` was written since the same command began in another runs/NAME-TIME."""
    name = f"{config.job}-{'[0-9]' * 8}-*"
    is_in_save = is_same_folder(str(run_dir.absolute()), f"{save}/run")
    if not (is_in_save or run_dir.match(name)):
        return False
    for other in {*(Path("runs") if is_in_save else run_dir.parent).glob(name)} - {run_dir}:
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            if (other / INPUTS[0]).stat().st_mtime < path_of(save, TRACKER).stat().st_mtime:
                earlier = read_config(other)
                is_same = config.script.is_command_of(earlier)
                if is_same and earlier.get("megatron", {}).get("plain_save") in (None, save):
                    return True
    return False


def _first_iteration(load: PlainLoad) -> int:
    """Return the iteration that the command starts from, perhaps in a staged copy of --save."""
    if load.renumbers or not load.folder:
        return 0
    # Bridge also loads a single checkpoint's directory.
    named = re.search(r"iter_(\d+)/?$", load.folder)
    return int(named[1]) if named else load.step or _newest_in(load.folder)


def _newest_in(save: str) -> int:
    try:
        return latest_iteration(save) or 0
    except DamagedTracker:
        return max(iterations(save), default=0)
    except NoClient:
        # Only the command may have the client of its bucket, as in a container of its own.
        return 0


class _Read(msgspec.Struct):
    """The part of a read's result that says what the script loads."""

    plain_load: PlainLoad | None = None
    has_failed: bool = False
    settings: dict[str, Any] = {}


def _read_again(script: Script) -> PlainLoad | None:
    function = "everstep.trainer.inspection.megatron_script:read"
    question = msgspec.json.encode((script, os.environ.get("CUDA_VISIBLE_DEVICES"), ()))
    doing = f"checking that {script.path} resumes"
    read = run_in_subprocess(function, question, _Read, doing, script.wrapper)
    if read.has_failed and read.plain_load is None:
        raise InputRefused(reason_in(read.settings, "hooks"))
    return read.plain_load
