"""Finds a hint of the derived settings, even if the read fails. The ranks confirm or correct it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from everstep.elastic.launch.code import Code
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.health.error_causes import ErrorCause, cause_in
from everstep.health.formatting import gist
from everstep.trainer.config.checkpoint_flags import TRAINS_NOTHING
from everstep.trainer.config.derived_settings import derived_for_size, derived_in
from everstep.trainer.config.earlier_releases import is_of_frozen_loop
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.megatron import reason_in
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script, job_name
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading import flags as megatron_flags
from everstep.trainer.launch.reading.first_save import (
    given_save,
    has_new_arguments,
    run_dir_for,
)
from everstep.trainer.launch.reading.flags import Flags, check_against_flags, without_hooks
from everstep.trainer.launch.reading.hidden_runs import has_similar_run, named_save, pointed_save
from everstep.trainer.launch.reading.job_code import final_code, open_script, unread_code
from everstep.trainer.launch.reading.last_read import read_unless_known
from everstep.trainer.launch.reading.source_search import (
    runs_megatron_lm_itself,
)
from everstep.trainer.model.in_subprocess import Inconclusive
from everstep.trainer.script import code_archive

Read = Callable[[Script], Flags]
_UNREADABLE: Final = "the script cannot be read"
_ONLY_PARSES: Final = Path(__file__).parents[2] / "inspection/command_line_alone.py"


def hint_for_command(
    read: Read, script: Script, run_dir: Path | None, *, may_guess: bool, is_dry_run: bool
) -> Flags:
    """Return the settings of the read, the run or else the command line. Raises InputRefused."""
    flags, error = _try_read(read, script)
    may_miss_run = may_guess and not (run_dir or is_dry_run) and _may_hide_run(script, flags, error)
    if may_miss_run:
        flags, error = _try_read(read, script)
    failure = error or _failure_in(flags)
    if not failure:
        earlier = read_config(run_dir) if run_dir and not may_guess else {}
        why = reason_in(earlier, "hooks")
        # The read of the run's first start may have failed by chance.
        return without_hooks(script, why, flags.plain_load) if why else flags
    known_save = flags.own_save or ("" if run_dir else pointed_save(script))
    save = known_save or named_save(script)
    run_dir = run_dir or (run_dir_for(save) if save else None)
    guess = _guess(read, script, run_dir) if may_guess else None
    if guess is not None:
        return _as_guess(guess, failure)
    if error and is_dry_run:
        # Its job file would keep the level `restarts` after the error is fixed.
        raise Inconclusive(f"{error}\nA start would run this command at the level `restarts`.")
    if may_miss_run and not known_save:
        raise Inconclusive(
            f"{failure}\nThe read has failed twice, and only the script knows its --save, so the "
            "job might start over on top of a run. Repeat the command when that error is gone, or "
            "give --run-dir, which for an existing run is the folder `run` in its --save."
        )
    if error:
        flags.notes.append(f"WARNING: {error}")
    run_dir = run_dir or _latest_in_runs(script)
    if run_dir and flags.plain_load is None:
        flags.settings["megatron"] |= _earlier_plain_settings(script, run_dir)
    return structs.replace(flags, own_save=save or None)


def _may_hide_run(script: Script, flags: Flags, error: str) -> bool:
    """Return whether a command without --run-dir may have a run that only a read would find."""
    failure = error or _failure_in(flags)
    if not failure or flags.own_save:
        return False
    if count_accelerators() == 0:
        # Megatron needs GPUs, so this command is not one of its runs.
        return False
    if save := named_save(script):
        return not read_config(run_dir_for(save)) and has_similar_run(script)
    # A command whose read always fails has had its runs here.
    latest = _latest_in_runs(script)
    earlier = read_config(latest) if latest else {}
    why = reason_in(earlier, "hooks")
    if why.startswith((_UNREADABLE, failure)):
        return False
    # After an outage of a server or of storage, an earlier read may well have succeeded.
    return cause_in(failure) is ErrorCause.STORAGE or has_similar_run(script)


def _latest_in_runs(script: Script) -> Path | None:
    latest = max(Path("runs").glob(f"{job_name(script)}-[0-9]*"), default=None)
    is_same = latest and read_config(latest).get("script", {}).get("path") == script.path
    return latest if is_same else None


def _earlier_plain_settings(script: Script, run_dir: Path) -> dict[str, Any]:
    """Return what the last start of this command without hooks knew about its --save."""
    megatron = (
        {} if has_new_arguments(script, run_dir) else read_config(run_dir).get("megatron", {})
    )
    return {
        name: megatron[name] for name in ("plain_save", "resumes_by_itself") if megatron.get(name)
    }


def hint_for_file(read: Read, config: RunConfig) -> Flags:
    """Return the settings of the read, or else the job file's own. Raises InputRefused."""
    script = config.script.called
    flags, error = _try_read(read, script)
    failure = error or _failure_in(flags)
    if not failure:
        return flags
    # A job file lacks the variables that Megatron needs.
    start = (_of_command_line(read, script) or flags).start
    derived = derived_in(config.model_dump(mode="json"))
    guess = _as_guess(Flags(derived, [], (), (), start=start), failure)
    say("\n".join(guess.notes), err=True)
    return guess


def code_for(config: RunConfig, run_dir: Path, role: Role) -> Code | None:
    """Return the code that a process runs or knows of. Raises ValueError or OSError."""
    if config.megatron.why_no_hooks:
        # The command reads its files itself.
        code_archive.release()
        return None
    kept = code_archive.current()
    if role.nodes and kept and kept.lacks_values:
        # Only the script knows where its secrets are. Without them, nothing is preloaded.
        with suppress(InputRefused):
            final_code((), (), megatron_flags.read_flags(config.script.called).imports)
    # Importing the script may need a GPU's driver, which a controller's own host may lack.
    may_read = role.nodes or role.is_launched
    return job_code(config, run_dir) if may_read else unread_code(config)


def job_code(config: RunConfig, run_dir: Path | None = None) -> Code | None:
    """Return the frozen copy of the user's source files that the job runs. Raises InputRefused.

    Finding the imported files requires running the script. That run is skipped if this process or
    another process of the job has already collected all files.
    """
    script = config.script.called
    open_script(script)
    if (kept := code_archive.current()) is not None and kept.is_complete:
        return final_code((), ())
    flags = hint_for_file(partial(read_unless_known, megatron_flags.read_flags, run_dir), config)
    if config.megatron.facts_from == "read":
        check_against_flags(config, script, flags)
    return final_code(flags.files, flags.search_path, flags.imports, flags.start, flags.record)


def _try_read(read: Read, script: Script) -> tuple[Flags, str]:
    """Return the result of a read. After an error, return a job without hooks, and the error."""
    try:
        return read(script), ""
    except Inconclusive as error:
        last_line = gist(str(error).strip().splitlines()[-1])
        why = (
            f"{_UNREADABLE} ({last_line}); let it reach pretrain while "
            "TORCHELASTIC_RUN_ID is `read`"
        )
        return without_hooks(script, why), str(error).strip()


def _failure_in(flags: Flags) -> str:
    why = reason_in(flags.settings, "hooks")
    return why.rpartition("; ")[0] if flags.has_failed else ""


def _guess(read: Read, script: Script, run_dir: Path | None) -> Flags | None:
    earlier = read_config(run_dir) if run_dir else {}
    if run_dir is None or not earlier or is_of_frozen_loop(earlier):
        return _of_command_line(read, script)
    if earlier.get("megatron", {}).get("error_with_hooks"):
        return _of_command_line(read, script)
    has_hooks = not reason_in(earlier, "hooks")
    if not has_hooks:
        # A wrong flag may have spoiled the last guess.
        return _of_command_line(read, script) if has_new_arguments(script, run_dir) else None
    derived = derived_for_size(earlier, script.world_size)
    before = replace(script, arguments=tuple(earlier["script"]["arguments"]))
    if derived is None or given_save(before) != given_save(script):
        return _of_command_line(read, script)
    if before != script:
        parsed = _of_command_line(read, script)
        # The command line is newer, but the run would be refused if the script adds to its --save.
        if parsed and (
            parsed.settings["checkpoint"].get("location") == derived["checkpoint"].get("location")
            or reason_in(parsed.settings, "snapshots") == TRAINS_NOTHING
        ):
            return parsed
    start = code_archive.Start()
    with suppress(OSError):
        start = code_archive.read_archive(run_dir / CODE_FILE).start
    return Flags(derived, [], (), (), start=start)


def _of_command_line(read: Read, script: Script) -> Flags | None:
    code = code_archive.current()
    if code is None or not runs_megatron_lm_itself(code):
        return None
    arguments = code.home, *script.arguments
    with suppress(InputRefused):
        flags = read(replace(script, path=str(_ONLY_PARSES), module=None, arguments=arguments))
        if not reason_in(flags.settings, "hooks"):
            return flags
    return None


def _as_guess(flags: Flags, failure: str) -> Flags:
    """Drop what only a read of the script could tell, such as the imports to preload."""
    warning = (
        "WARNING: The script could not be read in advance, so the job assumes its flags until the "
        f"ranks confirm them. The read ended like this: {failure}"
    )
    start = structs.replace(flags.start, is_guessed=True, read_error=failure)
    return Flags(flags.settings, [warning, *flags.notes], (), tuple(sys.path), start=start)
