"""Chooses a job's run directory."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path

from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.run_dir import STEPS, reserved
from everstep.trainer.config.checkpoint_flags import ENDS_EARLY, TRAINS_NOTHING
from everstep.trainer.config.megatron import reason_in
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.reading.first_save import run_dir_for
from everstep.trainer.script.plain_load import known_save


def default_run_dir(config: RunConfig) -> Path | None:
    """Return the directory `run` next to a script's checkpoints, or None without a known --save.

    Megatron ignores it, as it looks only at its tracker files and at the directories iter_N and
    release.
    """
    return run_dir_for(save) if (save := known_save(config)) else None


def run_dir_or_new(run_dir: Path | None, name: str) -> AbstractContextManager[Path]:
    """Return a context manager for the run directory: --run-dir, or else a new runs/NAME-TIME."""
    if run_dir is not None:
        return nullcontext(run_dir)
    return reserved(Path("runs", f"{name}-{time.strftime('%Y%m%d-%H%M%S')}"))


def own_run_dir(config: RunConfig, run_dir: Path) -> Path:
    """Return the directory for a job's files. One that will not train leaves a run's alone."""
    if config.megatron.why_not.snapshots == TRAINS_NOTHING and _may_have_trained(run_dir):
        return run_dir / "evaluation"
    if (config.megatron.why_no_hooks or "").startswith(ENDS_EARLY) and _may_have_trained(run_dir):
        return run_dir / "without_training"
    return run_dir


def _may_have_trained(run_dir: Path) -> bool:
    why = reason_in(read_config(run_dir), "hooks")
    # A command without hooks trains unseen.
    return has_steps(run_dir) or bool(why and not why.startswith(ENDS_EARLY))


def has_steps(run_dir: Path) -> bool:
    """Return whether a directory has a run that has trained."""
    with suppress(OSError):
        return bool((run_dir / STEPS).stat().st_size and read_config(run_dir))
    return False
