"""Finds and sets the checkpoint that Megatron would load from a directory, without importing torch.

Megatron names its newest complete checkpoint in a text file, the tracker. From version 0.21 on, it
first writes the iteration into a torch file too, and prefers that file if it exists. Megatron
Bridge writes only the torch file.
"""

from __future__ import annotations

import io
import os
import re
import zipfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final
from uuid import uuid4

from everstep.elastic.checkpoint.paths import (
    LAST_WRITTEN,
    existing,
    is_in_bucket,
    path_of,
    subfolders,
)

TRACKER: Final = "latest_checkpointed_iteration.txt"
TRAIN_STATE: Final = "latest_train_state.pt"

# The files that a save in one of the distributed formats writes last.
BACKENDS, METADATA = LAST_WRITTEN

# The files that Bridge, and Megatron from version 0.21 on, then add to the checkpoint.
RUN_CONFIG = "run_config.yaml"
OWN_TRAIN_STATE = "train_state.pt"

_CHECKPOINT_FILE: Final = re.compile(
    r"(^|/)iter_\d+/(\w*__\d+_\d+\.distcp|\.metadata(\.tmp)?|(metadata|integrity)\.json"
    r"|run_config\.yaml|(common|train_state)\.pt|mp_rank_[\d_]+/(model_optim_rng|distrib_optim"
    r"|(layer_wise_optimizer_|train_dataloader_dprank)\d+)\.pt)$"
)


class DamagedTracker(OSError):
    """Raised for a tracker that names no iteration, as after a write to a full disk."""


def latest_iteration(folder: str | Path) -> int | None:
    """Return the iteration that Megatron would load, or None if there is no checkpoint.

    A ``release`` checkpoint counts as iteration 0. Raises OSError if the files are unreadable or
    damaged.
    """
    text = None
    with suppress(FileNotFoundError, NotADirectoryError):
        text = path_of(folder, TRACKER).read_text(errors="replace").strip()
    if text == "release":
        return 0
    if (iteration := _step_in(path_of(folder, TRAIN_STATE))) is not None:
        return iteration
    if text is not None and not text.isdecimal():
        raise DamagedTracker(
            f"{folder}/{TRACKER} contains {text[:40]!r}, which is not an iteration. Write the "
            "iteration of the newest complete checkpoint into that file."
        )
    return None if text is None else int(text)


def tracked_iteration(save: str | Path) -> int | None:
    """Return `latest_iteration`, or None if the tracker is damaged. Raises OSError."""
    with suppress(DamagedTracker):
        return latest_iteration(save)
    return None


def folder_of(save: str | Path, iteration: int) -> Path:
    """Return the directory of an iteration's checkpoint."""
    return path_of(save, f"iter_{iteration:07}")


def is_checkpoint_file(path: str | Path) -> bool:
    """Return whether Megatron writes a file of this name anew whenever it saves that iteration."""
    return _CHECKPOINT_FILE.search(str(path)) is not None


def iterations(save: str | Path) -> list[int]:
    """Return the iterations that have a directory, complete or not, in order. Raises OSError."""
    with suppress(FileNotFoundError, NotADirectoryError):
        found = subfolders(path_of(save), r"iter_\d{7,}")
        return sorted(int(path.name.removeprefix("iter_")) for path in found)
    return []


def complete_iterations(save: str | Path) -> list[int]:
    """Return the iterations whose own files show that their save has finished. Raises OSError."""
    found = unfinished = iterations(save)
    for name in METADATA, BACKENDS:
        has_file = existing([folder_of(save, number) / name for number in unfinished])
        unfinished = [number for number, has in zip(unfinished, has_file, strict=True) if not has]
    return sorted({*found} - {*unfinished})


def has_release(save: str | Path) -> bool:
    """Return whether `save` has initial weights, which a tracker names as ``release``."""
    return path_of(save, "release").is_dir()


def point_tracker_at(
    save: str | Path, iteration: int | None, check: Callable[[], None] = lambda: None
) -> None:
    """Make both tracker files name `iteration`. Raises OSError.

    With None, they are as before the first save: they name the ``release`` weights, or are removed.
    """
    state = None
    if iteration is None:
        text = b"release" if has_release(save) else None
    else:
        text = b"%d" % iteration
        with suppress(FileNotFoundError):
            state = (folder_of(save, iteration) / OWN_TRAIN_STATE).read_bytes()
    replace_tracker(path_of(save, TRACKER), text, check)
    replace_tracker(path_of(save, TRAIN_STATE), state, check)


def mend_tracker(save: str | Path, iteration: int) -> None:
    """Point a missing or damaged tracker at `iteration`, if that has a directory. Raises OSError.

    Many ranks may do this at once, but not during a save.
    """
    text = path_of(save, TRACKER)
    state = path_of(save, TRAIN_STATE)
    is_empty = text.exists() and not text.read_bytes().strip()
    is_torn = state.exists() and _step_in(state) is None
    tracked = tracked_iteration(save)
    if (tracked is None or is_empty or is_torn) and folder_of(save, iteration).is_dir():
        point_tracker_at(save, tracked or iteration)


def replace_tracker(
    path: Path, content: bytes | None, check: Callable[[], None] = lambda: None
) -> None:
    """Replace a tracker file atomically and durably, or remove it if `content` is None.

    `check` runs just before the rename, and may raise to prevent it.
    """
    if content is None:
        path.unlink(missing_ok=True)
        return
    if is_in_bucket(path):
        check()
        path.write_bytes(content)
        return
    partial = path.with_name(f"{path.name}.{uuid4().hex}.partial")
    try:
        with partial.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        check()
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


def _step_in(train_state: Path) -> int | None:
    """Read the step from Megatron's train state, or return None if it is missing or truncated.

    The file is a ZIP archive with one entry for each tensor, and `step` is the first tensor.
    """
    with (
        suppress(FileNotFoundError, NotADirectoryError, zipfile.BadZipFile),
        # zipfile would report an I/O error as a bad archive.
        zipfile.ZipFile(io.BytesIO(train_state.read_bytes())) as archive,
    ):
        for entry in archive.infolist():
            if entry.filename.endswith("/data/0") and entry.file_size == 8:
                return int.from_bytes(archive.read(entry), "little")
    return None
