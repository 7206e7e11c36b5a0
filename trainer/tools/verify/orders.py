"""What the probes of one job must do, and the files through which they end that job."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

VARIABLE: Final = "EVERSTEP_VERIFY_ORDERS"
"""The environment variable that names the file with the `Orders`."""
PLACEHOLDER: Final = "@SCRATCH@"
"""In a script's arguments, this stands for an empty directory that belongs to one job."""


class Schedule(msgspec.Struct, frozen=True):
    """The steps in which things happen, counted from 0 at the job's first step."""

    steps: int

    @property
    def saved(self) -> int:
        """The step that begins from the checkpoint. The steps before it are timed."""
        return self.steps - 6

    @property
    def killed(self) -> int:
        """The step in which a rank is killed, and its GPU stays.

        The two steps before it get no snapshot, so that the one taken at the save is the newest.
        """
        return self.steps - 4

    @property
    def recovered(self) -> int:
        """The step whose state shows whether the job has recovered from that kill."""
        return self.steps - 3

    @property
    def loses_gpu(self) -> int:
        """The step in which a GPU is taken away."""
        return self.steps - 2

    @property
    def last(self) -> int:
        """The step after whose update the ranks wait for their end."""
        return self.steps - 1


class Orders(msgspec.Struct, frozen=True):
    """The orders for the job whose files are in `folder`."""

    folder: str
    schedule: Schedule
    world_size: int
    protected: tuple[str, ...] = ()
    """The directories of the command line to which nothing may be written."""
    has_placeholder: bool = False
    first: int | None = None
    """The iterations that are done before the first step, once an earlier job has shown that."""
    kills: bool = False
    """Whether the job saves a checkpoint, and then has a rank killed."""
    writable: tuple[str, ...] = ()
    """The directories besides `folder` in which real files may change, unless `protected`."""

    @property
    def scratch(self) -> Path:
        """The directory for the script's outputs, which is removed after the job."""
        return Path(self.folder, "scratch")

    @property
    def run_dir(self) -> Path:
        """The run directory of a job under everstep."""
        return Path(self.folder, "run")

    def end(self, problem: str = "") -> None:
        """Have all nodes end the job. The first call decides whether it had a `problem`."""
        draft = Path(self.folder, f"end-{os.uname().nodename}-{os.getpid()}")
        draft.write_text(problem)
        try:
            os.link(draft, Path(self.folder, "end"))
        except FileExistsError:
            pass  # An earlier call has decided.
        finally:
            draft.unlink()

    def ending(self) -> str | None:
        """Return what was passed to `end`, or None while the job should run."""
        path = Path(self.folder, "end")
        return path.read_text() if path.exists() else None
