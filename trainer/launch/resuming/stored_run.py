"""Compares a job with what its run has stored: where it starts, and why it must not."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from everstep.elastic.run_files.earlier_run import read_config
from everstep.trainer.config.earlier_releases import is_of_frozen_loop, needs_migration
from everstep.trainer.config.megatron import reason_in
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading.run_dirs import has_steps
from everstep.trainer.launch.resuming.evidence import why_other_run
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.launch.resuming.kept_settings import with_operating
from everstep.trainer.launch.resuming.kept_updates import with_updates
from everstep.trainer.launch.resuming.resume import earlier_run, look_at_save
from everstep.trainer.launch.resuming.start import NotResumable, StartingPoint
from everstep.trainer.model.frozen_checkpoints import holds_frozen_checkpoints
from everstep.trainer.script.plain_load import why_no_restart

BRIEF_SECONDS: Final = 2.0
"""The time for which a process retries a read that it can do without."""


def find_start(
    config: RunConfig, run_dir: Path, role: Role, code: Mapping[str, str]
) -> StartingPoint:
    """Find what the job resumes from, if `role` needs to know. Raises NotResumable."""
    if not (role.has_controller or role.reads_run):
        return StartingPoint()
    _refuse_frozen_runs(config, run_dir)
    if config.megatron.why_no_hooks:
        return _start_without_hooks(config, run_dir, role)
    return look_at_save(
        config,
        run_dir,
        new=role.is_new,
        seconds=config.checkpoint.timeout_seconds,
        code=code,
        is_checked=role.is_launched,
        is_requeue=os.environ.get("SLURM_RESTART_COUNT", "0") != "0",
        is_relaunch=role.is_relaunch,
    )


def _refuse_frozen_runs(config: RunConfig, run_dir: Path) -> None:
    """Megatron would find no checkpoint in their folders, and start from random weights."""
    if has_steps(run_dir) and is_of_frozen_loop(read_config(run_dir)):
        raise NotResumable(needs_migration(f"{run_dir} has a run of the frozen loop", run_dir))
    load = config.megatron.load
    for folder in filter(None, (config.checkpoint.location, load.folder, load.pretrained)):
        with suppress(OSError):
            if Path(folder).is_absolute() and holds_frozen_checkpoints(folder):
                subject = f"{folder} has checkpoints of the frozen loop"
                raise NotResumable(needs_migration(subject, folder))


def _start_without_hooks(config: RunConfig, run_dir: Path, role: Role) -> StartingPoint:
    """Refuse a run whose newest state only the hooks could find."""
    earlier = earlier_run(run_dir, role.is_new, config.checkpoint.timeout_seconds)
    if (why := why_other_run(earlier, config, run_dir)) and not role.is_launched:
        raise NotResumable(why)
    megatron = config.megatron
    # A job gives up its hooks only where the plain command resumes the run.
    is_meant = megatron.protection == "restarts" or megatron.facts_from != "read"
    had_none = earlier is not None and reason_in(earlier.config, "hooks")
    if earlier is not None and earlier.committed_steps and not (is_meant or had_none):
        raise NotResumable(
            f"The run in {run_dir} has followed its steps so far, but can now only be "
            f"restarted, because {megatron.why_no_hooks}. To accept that, give --set "
            "megatron.protection=restarts, and have the script load the run's checkpoint."
        )
    history = History(run_dir if earlier else None)
    found = StartingPoint(earlier, has_hooks=False)
    found = with_operating(found, config, history, run_dir, role.is_relaunch)
    return with_updates(found, config, history, loads_schedule=False)


def may_have_saved_after(step: int, config: RunConfig, run_dir: Path, code: int) -> bool:
    """Return whether a job that ended with this exit code would now resume beyond `step`."""
    if config.megatron.why_no_hooks:
        # Assume that a command has saved if it ran until it was stopped, as by a time limit.
        return code in (ExitCode.SAVED, ExitCode.INTERRUPTED) and not why_no_restart(config)
    with suppress(OSError):
        # A save after a rollback is progress, even if it is of an earlier step.
        if code == ExitCode.SAVED and History(run_dir).has_rolled_back:
            return True
    with suppress(NotResumable):
        found = look_at_save(config, run_dir, new=None, seconds=BRIEF_SECONDS, is_requeue=True)
        newest = found.newest
        return newest is not None and newest.step > step
    return False
