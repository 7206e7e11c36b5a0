"""Finds the checkpoint that Megatron would load from a directory, without importing torch.

Megatron names its newest complete checkpoint in a text file, the tracker. From version 0.21 on, it
first writes the iteration into a torch file too, and prefers that file if it exists. Megatron
Bridge writes only the torch file.
"""

from __future__ import annotations

import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Final

TRACKER: Final = "latest_checkpointed_iteration.txt"
TRAIN_STATE: Final = "latest_train_state.pt"


def latest_iteration(folder: str | Path) -> int | None:
    """Return the iteration that Megatron would load, or None if there is no checkpoint.

    A ``release`` checkpoint counts as iteration 0. Raises OSError if the files are unreadable or
    damaged.
    """
    text = None
    with suppress(FileNotFoundError, NotADirectoryError):
        text = Path(folder, TRACKER).read_text(errors="replace").strip()
    if text == "release":
        return 0
    if (iteration := _step_in(Path(folder, TRAIN_STATE))) is not None:
        return iteration
    if text is not None and not text.isdecimal():
        raise OSError(
            f"{folder}/{TRACKER} contains {text[:40]!r}, which is not an iteration. Write the "
            "iteration of the newest complete checkpoint into that file."
        )
    return None if text is None else int(text)


def _step_in(train_state: Path) -> int | None:
    """Read the step from Megatron's train state, or return None if it is missing or truncated.

    The file is a ZIP archive with one entry for each tensor, and `step` is the first tensor.
    """
    with (
        suppress(FileNotFoundError, NotADirectoryError, zipfile.BadZipFile),
        zipfile.ZipFile(train_state) as archive,
    ):
        for entry in archive.infolist():
            if entry.filename.endswith("/data/0") and entry.file_size == 8:
                return int.from_bytes(archive.read(entry), "little")
    return None
