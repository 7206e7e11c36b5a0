"""Keeps a command without hooks from starting over on top of its checkpoints."""

from __future__ import annotations

import os
import re
from contextlib import suppress

import msgspec

from everstep.elastic.checkpoint.megatron_tracker import (
    DamagedTracker,
    iterations,
    latest_iteration,
)
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.checkpoint_flags import ENDS_EARLY
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.model.in_subprocess import run_in_subprocess
from everstep.trainer.script.plain_load import PlainLoad, on_command_line


def why_not_to_start(config: RunConfig, *, is_restart: bool) -> str:
    """Return how the unchanged command would overwrite its run, or "". Raises OSError."""
    megatron = config.megatron
    script = config.script.called
    assert script is not None
    if (megatron.why_no_hooks or "").startswith(ENDS_EARLY):
        return ""
    load = on_command_line(script.arguments)
    if megatron.plain_save and megatron.protection != "restarts":
        if megatron.resumes_by_itself or not _newest_in(megatron.plain_save):
            return ""
        if load is None or load.resumes or load.save != megatron.plain_save:
            load = PlainLoad(megatron.plain_save, None)
        # Many scripts load their --save as soon as that has a checkpoint.
        load = _read_again(script) or load
    if load is None or load.resumes:
        return ""
    newest = _newest_in(load.save)
    if not newest or _first_iteration(load) == newest:
        return ""
    if is_same_folder(load.folder, load.save) and not is_restart:
        # At a run's first start, the flags say what the user wants of the checkpoints there.
        return ""
    return (
        f"--save {load.save} has a checkpoint of iteration {newest}, but the command would not "
        f"resume from it, and may overwrite the run. To resume, give --load {load.save} without "
        "--finetune, --ckpt-step or --override-ckpt-iteration, or set "
        "megatron.protection=restarts and megatron.resume_arguments (docs/launchers.md). To start "
        "over, choose another --save"
    )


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


class _Read(msgspec.Struct):
    """The part of a read's result that says what the script loads."""

    plain_load: PlainLoad | None = None


def _read_again(script: Script) -> PlainLoad | None:
    function = "everstep.trainer.inspection.megatron_script:read"
    question = msgspec.json.encode((script, os.environ.get("CUDA_VISIBLE_DEVICES"), ()))
    doing = f"checking that {script.path} resumes"
    with suppress(ModelRefused, OSError):
        return run_in_subprocess(function, question, _Read, doing, script.wrapper).plain_load
    return None
