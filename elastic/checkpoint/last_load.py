"""Records in Megatron's --save how a run last loaded its state, for the next start to compare with.

Rank 0 writes the record once the load has succeeded and all newer state is out of the way. Until
then, every start finds the same change of flags or tracker, and carries it out again.
"""

from __future__ import annotations

from typing import Final

import msgspec

from everstep.elastic.checkpoint.megatron_tracker import (
    complete_iterations,
    replace_tracker,
    tracked_iteration,
)
from everstep.elastic.checkpoint.paths import path_of

LAST_LOAD: Final = "everstep/last_load.json"

LoadFlags = dict[str, bool | int | str]
"""The flags that choose what a start loads, such as {"--ckpt-step": 4, "--no-load-rng": True}."""


class LastLoad(msgspec.Struct, frozen=True):
    """The load of `iteration` by the plan `generation`, in a job with these `flags`."""

    flags: LoadFlags
    generation: int
    iteration: int
    tracked: int | None
    """The iteration that the tracker named afterwards."""
    is_ordered: bool = False
    """Whether a changed command made this state, so that the tracked checkpoint lacks it."""
    non_persistent: str | None = None
    """The directory of the run's non-persistent checkpoints: absolute, or relative to --save."""
    in_load: int | None = None
    """The iteration that --load offered, by which a copy of it is recognized."""
    parallel_sizes: dict[str, int] = {}
    """The sizes with which any snapshot since that load was taken."""
    data: list[str] = []
    """The blend's weights and fingerprints, unless the command just resumes from --save."""
    run_dir: str = ""
    """The job's run directory, for commands that are given only its --save."""
    reads_all_weights: bool = False
    """Whether each replica reads all its weights from a checkpoint, and not just a share."""
    reads_all_optimizer_state: bool = False
    """The same for the optimizer's state, as without the distributed optimizer."""
    foreign: list[int] = []
    """The checkpoints that were in --save when the run began to fine-tune one of them. The tracker
    can return to one when a rollback moves the run's own away. Upcycling's save counts too."""
    written: list[dict[str, str]] = []
    """The digests of the command's options, as it was given and as updates have changed it."""
    contents: dict[str, str] = {}
    """Those of the options that name input files, by what the files hold."""
    files: dict[str, str] = {}
    """The digests of the user's code, by file. Up to 0.10.0, also those of YAML and TOML files."""
    weights: str = ""
    """The fingerprint of the checkpoint that the flags select, if that is outside --save."""
    world_size: int = 0
    slurm_job: str = ""
    own_classes: list[str] = []
    """The classes in the model that are not Megatron's, which an export knows nothing of."""


def read_last_load(save: str) -> LastLoad | None:
    """Return the record, or None if it is missing or damaged. Raises OSError."""
    try:
        return msgspec.json.decode(path_of(save, LAST_LOAD).read_bytes(), type=LastLoad)
    except (FileNotFoundError, NotADirectoryError, ValueError, msgspec.DecodeError):
        return None


def write_last_load(save: str, load: LastLoad) -> None:
    """Replace the record atomically. Raises OSError."""
    path = path_of(save, LAST_LOAD)
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_tracker(path, msgspec.json.encode(load) + b"\n")


def newest_non_persistent(save: str, folder: str | None) -> int:
    """Return the iteration to load from `folder`, as `LastLoad` names it, or 0. Raises OSError."""
    if folder is None:
        return 0
    tracked = tracked_iteration(path_of(save, folder)) or 0
    return tracked if tracked in complete_iterations(path_of(save, folder)) else 0
