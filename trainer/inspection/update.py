"""Validates an `everstep update` in a fork of a worker process.

The new command is therefore read with the job's own Python, environment, working directory and
files.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from typing import Any, Final
from unittest.mock import patch

from msgspec.structs import replace

from everstep.elastic.config import command_line
from everstep.elastic.config.differences import differing
from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked, UpdateRequested
from everstep.elastic.run_files.flag_record import CODE_OF, changed_flags
from everstep.trainer.base.children import Child
from everstep.trainer.config.checkpoint_flags import Treatment, options
from everstep.trainer.config.file import load_settings, name_in
from everstep.trainer.config.from_flags import FROM_FLAGS
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.config.updated import (
    BY_FLAGS,
    BY_USER,
    changed_settings,
    updated,
    value_of,
    with_settings,
)
from everstep.trainer.hooks import preloading
from everstep.trainer.hooks.imports import MEGATRON_LOOP
from everstep.trainer.inspection.read_process import MAY_CREATE_FILES
from everstep.trainer.launch.reading.flags import Flags, config_of_flags, keeping_save, read_flags
from everstep.trainer.launch.reading.job_code import open_script
from everstep.trainer.model import reader
from everstep.trainer.model.updates import update_to
from everstep.trainer.script import code_archive, code_changes, user_files
from everstep.trainer.script.code_archive import CodeSnapshot

MAX_CODE_BYTES: Final = 400_000
"""The size limit of the code in an `everstep update`. A controller's plan may hold two updates, and
etcd accepts 1.5 MB."""
RESTART: Final = "Stop the job, which saves a checkpoint, and start it with the new command."
_OF_SCHEDULE: Final = re.compile(r"--(lr|min-lr|decoupled|adam|(\w+-)?weight-decay)")
_SCHEDULE_OF_CHECKPOINT: Final = re.compile(r"--use-checkpoint-opt.param-scheduler")
_OF_A_START: Final = (*options(Treatment.SELECTS), *options(Treatment.RESETS))
_SHAPES_NO_WEIGHT: Final = (
    *("experts_per_token", "sequence_parallel", "gradient_bytes", "untied_output"),
    *("recomputed_layers", "recomputed_modules", "tp_overlap", "ep_overlap", "flex_dispatcher"),
)
"""The fields of `ModelSizesConfig` that `everstep update` may change, as no weight's shape depends
on them."""


def check_update(started_with: RunConfig, order: CheckUpdate) -> UpdateChecked:
    """Validate an `everstep update` request, and return the change to apply or why it is invalid.

    This replaces the snapshot of the user's code in this process.
    """
    try:
        return _checked(started_with, order)
    except (ValueError, OSError) as error:
        return UpdateChecked(order.request.id, problem=str(error))


def _checked(started_with: RunConfig, order: CheckUpdate) -> UpdateChecked:
    request = order.request
    first_code = code_archive.current()
    assert first_code is not None, "Every script has a snapshot."
    config = updated(started_with, order.current)
    code = code_changes.with_changes(first_code, order.current.files if order.current else b"")
    asked = _as_asked(config, request)
    new_config, new_code = _read(
        asked, first_code, code, _misread(config, code), keeps_code=request.keeps_code
    )

    files = code_changes.encoded_changes(first_code, new_code)
    if len(files) > MAX_CODE_BYTES:
        raise ValueError(
            f"The files that changed since the job started take {len(files) // 1000} kB when "
            f"compressed, but an update is limited to {MAX_CODE_BYTES // 1000} kB. {RESTART}"
        )
    update = update_to(request.id, started_with, new_config, files)
    changes = (
        *changed_flags(config.script.arguments, asked.script.arguments, with_logs=True),
        *(
            f"{name}: {value_of(config, name)} -> {value}"
            for name, value in changed_settings(config, asked).items()
            if name in BY_USER
        ),
        *(CODE_OF + name for name in code_changes.changed_imports(code, new_code)),
    )
    return UpdateChecked(request.id, update, changes)


def _as_asked(config: RunConfig, request: UpdateRequested) -> RunConfig:
    """Apply the script arguments and settings of an `everstep update` request to the job's config.

    Settings that everstep derives from the script's arguments are not recomputed here. Raises
    ValueError.
    """
    for override in request.overrides:
        if (name := name_in(override)) not in BY_USER:
            source = FROM_FLAGS.get(name)
            remedy = f"This setting follows from {source}." if source else RESTART
            raise ValueError(
                f"--set {name}: A running job can only change {', '.join(BY_USER)}. {remedy}"
            )
    before = config.script.arguments
    arguments = request.arguments
    if not request.replaces_all:
        arguments = command_line.amended(before, request.arguments)
    keeps_schedule = any(map(_SCHEDULE_OF_CHECKPOINT.fullmatch, arguments))
    for change in command_line.differences(before, arguments):
        # Removing such a flag is harmless.
        if change.name in _OF_A_START and change.new is not None:
            raise ValueError(
                f"The change '{change}' would have no effect, because the job continues from its "
                f"current state. {RESTART}"
            )
        if keeps_schedule and _OF_SCHEDULE.match(change.name):
            raise ValueError(
                f"The change '{change}' would have no effect with "
                "--use-checkpoint-opt-param-scheduler. Use --replace, and give all arguments "
                "except that flag."
            )
    tree = with_settings(config, {"script.arguments": arguments}).model_dump(mode="json")
    asked = load_settings(tree, "the update", request.overrides)
    if request.keeps_code and asked.script.path != config.script.path:
        raise ValueError("--set script.path selects new code. Remove --keep-code.")
    if asked.script.module and asked.script.path != config.script.path:
        raise ValueError(f"--set script.path: The job runs -m {config.script.module}. {RESTART}")
    return asked


def _misread(running: RunConfig, code: CodeSnapshot) -> dict[str, Any]:
    """Return what a read makes of the running command, if the ranks have had to correct that."""
    if running.megatron.facts_from == "read":
        return {}
    script = running.script.called
    assert script is not None
    code_archive.hold(code)
    read = config_of_flags(script, _flags(script, running))
    return {name: value_of(read, name) for name in (*FROM_FLAGS, *BY_FLAGS)}


def _flags_of_same_code(script: Script, config: RunConfig, first: CodeSnapshot) -> Flags | None:
    """Read the job's first code in a fork, which has its imports. Any doubt gives None."""

    def ask_fork(function: str, question: bytes) -> bytes:
        asking = function, question, dict(os.environ)
        child = Child(lambda parent: reader.answer_in_fork(parent, *asking), ())
        return child.connection.recv_bytes()

    with suppress(ValueError, OSError, EOFError), patch.object(reader, "ask_fork", ask_fork):
        is_same = all(code_archive.source(it) == first.files[it] for it in first.imported.values())
        if not (is_same and MEGATRON_LOOP in sys.modules):
            return None
        flags = _flags(script, config)
        # The new flags may make the script choose another Megatron, or set its variables.
        if preloading.is_plain(flags.imports) and not preloading.has_foreign_imports(flags.imports):
            return flags
    return None


def _flags(script: Script, config: RunConfig) -> Flags:
    # A running job cannot be launched again, so only a read can derive its settings.
    with patch.dict(os.environ, {MAY_CREATE_FILES: "1"}):
        return keeping_save(script, read_flags(script), config.checkpoint.location)


def _read(
    asked: RunConfig,
    first_code: CodeSnapshot,
    code: CodeSnapshot,
    misread: dict[str, Any],
    *,
    keeps_code: bool,
) -> tuple[RunConfig, CodeSnapshot]:
    """Run the script up to its call of `pretrain`, and return the new configuration and code.

    With `keeps_code`, the job's `code` runs instead of the files on disk. Raises ValueError.
    """
    script = asked.script.called
    assert script is not None
    code_archive.release()
    # The cached finders see the directories as they were when the job started.
    sys.path_importer_cache.clear()
    if keeps_code:
        code_archive.hold(code)
    open_script(script)
    new_code = code_archive.current()
    assert new_code is not None
    _check_syntax(code, new_code)
    flags = _flags_of_same_code(script, asked, first_code)
    # A fork does not see the script import what it has already.
    files = first_code.imported.values() if flags else ()
    flags = flags or _flags(script, asked)
    meant = config_of_flags(script, flags)
    unchanged = [name for name, value in misread.items() if value_of(meant, name) == value]
    if unchanged and not meant.megatron.why_no_hooks:
        meant = with_settings(meant, {name: value_of(asked, name) for name in unchanged})
    _check_state_fits(asked, meant)
    config = with_settings(asked, {name: value_of(meant, name) for name in BY_FLAGS})
    if not keeps_code:
        new_code = user_files.completed(
            new_code, [*files, *flags.files], flags.search_path, flags.imports
        )
    return config, replace(new_code, start=flags.start)


def _check_state_fits(running: RunConfig, meant: RunConfig) -> None:
    """Raise ValueError if the job with the new flags cannot load the running job's snapshot."""
    if why := meant.megatron.why_no_hooks:
        raise ValueError(f"The new command could only be restarted, because {why}.")
    # --load and similar flags only determine how a job starts.
    free = {*BY_FLAGS, "megatron.load"}
    if not (running.checkpoint.is_on or meant.checkpoint.is_on):
        free.add("checkpoint.location")
    for name in (name for name in FROM_FLAGS if name not in free):
        if (before := value_of(running, name)) != (after := value_of(meant, name)):
            raise ValueError(
                f"{name} would change from {before} to {after} because of {FROM_FLAGS[name]}, but "
                f"it is fixed while the job runs. {RESTART}"
            )
    old, new = (value_of(config, "megatron.guests")["model"] or {} for config in (running, meant))
    sizes = [
        f"{name}: {before} -> {after}"
        for name, (before, after) in differing(old, new)
        if name not in _SHAPES_NO_WEIGHT
    ]
    if sizes:
        raise ValueError(
            f"The new flags change the model or its optimizer ({', '.join(sizes)}), so the job's "
            "state would not fit. Leave these flags unchanged."
        )


def _check_syntax(code: CodeSnapshot, new_code: CodeSnapshot) -> None:
    """Raise ValueError for a syntax error in any changed file, even one that is imported late."""
    for name in code_changes.changed_imports(code, new_code):
        if (path := new_code.imported.get(name)) is not None:
            try:
                compile(new_code.files[path], path, "exec", dont_inherit=True)
            except SyntaxError as error:
                raise ValueError(f"{path}, line {error.lineno}: SyntaxError: {error.msg}") from None
