"""What both loops need to resume a job: the earlier run, and the point to start from."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import UNSET

from everstep.elastic.checkpoint.folder import folders
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.checkpoint.retries import retried
from everstep.elastic.config.differences import differing
from everstep.elastic.launch.code import Code, changed_files
from everstep.elastic.launch.restart import Restart
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.run_files.earlier_run import EarlierRun, read_config, read_earlier
from everstep.elastic.run_files.run_dir import STEPS, RunDirTaken, check_free
from everstep.trainer.config.checkpoint_flags import ENDS_EARLY, TRAINS_NOTHING
from everstep.trainer.config.run import RunConfig

BRIEF_SECONDS: Final = 2.0
"""The time for which a process retries a read that it can do without."""


class NotResumable(ValueError):
    """An error for a job that cannot resume from the existing run. The message gives the remedy."""


class Unreadable(NotResumable):
    """An error for a checkpoint location that cannot be read, so that its contents are unknown."""


@dataclass(frozen=True, slots=True)
class Resumable(ABC):
    """The earlier run and the saved state that a job can resume from. Both may be missing."""

    earlier: EarlierRun | None = None
    ignored: tuple[str, ...] = field(default=(), kw_only=True)
    """The names of the checkpoints that the job must not load."""

    @property
    @abstractmethod
    def newest(self) -> CheckpointId | None:
        """The saved state that the job resumes from."""

    @abstractmethod
    def shaped(self, shape: JobShape) -> JobShape:
        """Return `shape` with the values that a resumed job inherits from its run."""

    @abstractmethod
    def describe(self, run_dir: Path) -> str | None:
        """Return a message that says where the job starts, or None if it starts from scratch."""

    def is_done(self, config: RunConfig) -> bool:
        """Return whether the run has completed all requested steps."""
        earlier = self.earlier
        return bool(earlier and earlier.completed and earlier.committed_steps >= config.train.steps)

    def restart(self, now: Mapping[str, Any], code: Code | None = None) -> Restart | None:
        """Return the journal's record of this restart, or None for a new run.

        `now` has the job's current settings.
        """
        if self.earlier is None:
            return None
        entry = RestartEntry(
            committed_steps=self.earlier.committed_steps,
            checkpoint=self.newest.folder if self.newest else None,
            changed=dict(differing(self.earlier.config, now)),
            code=UNSET if code is None else code.digests,
            changed_code=UNSET if code is None else self.changed_code(code),
        )
        return Restart(self.earlier, entry)

    def changed_code(self, code: Code | None) -> list[str]:
        """Return the user's files that differ from those that the run last trained with."""
        before = self.earlier.code if self.earlier is not None else {}
        now = code.digests if code else {}
        # A controller may know only some of the files, and a new import changes its importer too.
        common = before.keys() & now.keys()
        is_same = common and all(before[name] == now[name] for name in common)
        return changed_files(before, now) if before and now and not is_same else []


def earlier_run(run_dir: Path, new: bool | None, seconds: float) -> EarlierRun | None:
    """Return the run in a launcher's directory, if there is one. Raises NotResumable.

    If `new` is true, the directory must not have a run. If it is None, the job may be running.
    I/O errors are retried for `seconds`.
    """
    earlier: EarlierRun | None = None
    try:
        earlier = retried(partial(read_earlier, run_dir), f"Reading {run_dir}", seconds)
        if new or (earlier is None and new is not None):
            check_free(run_dir)
    except RunDirTaken as error:
        if earlier is None:
            raise NotResumable(str(error)) from None
        raise NotResumable(f"--new: {error} To resume that run, remove --new.") from None
    except OSError as error:
        raise NotResumable(
            f"--run-dir {run_dir} cannot be read ({error.strerror}). Start the job again when "
            "the storage works, or choose another directory."
        ) from None
    return earlier


def loop_of_run(run_dir: Path) -> str | None:
    """Return the training loop (Megatron's or everstep's) of a run, or None if it has no steps."""
    with suppress(OSError):
        if (run_dir / STEPS).stat().st_size and (settings := read_config(run_dir)):
            return str(settings.get("script", {}).get("loop", "everstep"))
    return None


def own_run_dir(config: RunConfig, run_dir: Path) -> Path:
    """Return the directory for a job's files. One that will not train leaves a run's alone."""
    if config.megatron.why_no_snapshots == TRAINS_NOTHING and loop_of_run(run_dir):
        return run_dir / "evaluation"
    if (config.megatron.why_no_hooks or "").startswith(ENDS_EARLY) and loop_of_run(run_dir):
        return run_dir / "without_training"
    return run_dir


def has_everstep_checkpoints(save: str) -> bool:
    """Return whether a --save directory has checkpoints of everstep's loop."""
    with suppress(OSError):
        return Path(save).is_absolute() and bool(folders(save))
    return False
