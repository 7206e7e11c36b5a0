"""Decides which W&B or MLflow run a process logs to, and stores that for the next one.

A job continues its run through recoveries and requeues. It takes a new one after going back, since
W&B replaces no step, and in a copy of the run directory, which is another experiment.

It also takes a new one to repeat iterations with other hyperparameters or skips, but never if the
user has chosen the ID with --wandb-run-id or WANDB_RUN_ID. A user's own fork or rewind happens
once, and later starts continue its run. In offline mode, each restart copies the run's whole
history into a new `offline-run-*` directory.
"""

from __future__ import annotations

import json
import secrets
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.linux.file_systems import Place
from everstep.elastic.run_files.lines import replace_file

_RUN = "wandb-run.json"
_FIRST_ID = "wandb-run-id"
"""Up to everstep 0.9.0, a run that never went back had only this file."""


class Request(NamedTuple):
    """What a call of `wandb.init` asks for."""

    id: str = ""
    is_chosen: bool = False
    """Whether the ID is the user's. From 0.21 on, Megatron makes one from the name."""
    branch: str = ""
    """The user's fork or rewind."""
    name: str = ""


class WandbRun(NamedTuple):
    """A W&B run of the job. The ID of its first run is the `group` of all."""

    id: str
    """This is empty for a fork, a rewind or an MLflow run that the service has yet to name."""
    group: str
    first_step: int = 0
    """The step before which the history belongs to earlier runs."""
    asked: str = ""
    """The ID and the branch of the request that has led to this run."""
    left: str = ""
    """The last logging process from which the job has gone back."""
    is_new: bool = False
    """Whether this is the run that the script asks for, and W&B has yet to open it."""

    def successor(self, new_id: str, iteration: int) -> WandbRun:
        """Return the run that takes over after `iteration`."""
        return WandbRun(new_id, self.group or self.id, iteration + 1, self.asked, self.left)


def new_id() -> str:
    """Return an ID that no run has."""
    return secrets.token_hex(4)


def choose(
    request: Request,
    last: WandbRun | None,
    iteration: int,
    left: str,
    *,
    is_copy: bool,
    unused: str,
) -> WandbRun:
    """Return the run for a plan that resumes after `iteration`. `unused` is a new ID."""
    asked = request.id + request.branch
    first = request.id or ("" if request.branch else unused)
    group = "" if request.is_chosen or request.branch else first
    wanted = WandbRun(first, group, asked=asked, is_new=True)
    if last is not None and last.asked != asked:
        return wanted._replace(first_step=iteration + 1, left=left)
    run = last or wanted
    # If a process dies before it trains, the next one finds that the job has left the same one.
    has_gone_back = left not in ("", run.left)
    is_settled = request.is_chosen or (request.branch and run.is_new)
    if (has_gone_back or is_copy) and not is_settled:
        run = run.successor(unused, iteration)
    return run._replace(left=left or run.left)


class StoredRun:
    """The job's run, in a `file` of `folder`. Methods raise OSError."""

    def __init__(self, folder: Path, name: str, file: str = _RUN) -> None:
        self._file = file
        self._folder = folder
        self._name = name

    def read(self) -> tuple[WandbRun | None, bool]:
        """Return the last run, and whether it has come here with a copy of an experiment."""
        with suppress(FileNotFoundError, ValueError, TypeError):
            fields = json.loads((self._folder / self._file).read_bytes())
            name = fields.pop("name", "")
            place = fields.pop("place", None)
            return WandbRun(**fields), place is not None and self._is_copy(Place(*place), name)
        with suppress(FileNotFoundError):
            if self._file == _RUN and (first := (self._folder / _FIRST_ID).read_text().strip()):
                return WandbRun(first, first), False
        return None, False

    def write(self, run: WandbRun) -> None:
        """Store the run with the experiment that it belongs to."""
        fields = run._asdict() | {"name": self._name, "place": Place.of(str(self._folder))}
        replace_file(self._folder / self._file, json.dumps(fields).encode())

    def _is_copy(self, original: Place, name: str) -> bool:
        # An experiment that has moved to other storage leaves no original, and keeps its name.
        is_elsewhere = Place.of(str(self._folder)).is_copy_of(original)
        return is_elsewhere and (name != self._name or Place.of(original.path) == original)
