"""Which checkpoint Megatron would load from a folder, found without torch.

Megatron names its newest complete checkpoint in a text file. From 0.21 on it first writes the same
into a file of torch's, and trusts that one where it exists. Megatron Bridge writes only that one.
"""

from __future__ import annotations

import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Final

TRACKER: Final = "latest_checkpointed_iteration.txt"
TRAIN_STATE: Final = "latest_train_state.pt"


def latest_iteration(folder: str | Path) -> int | None:
    """The iteration of that checkpoint: 0 for a release, and None if there is none.

    Raises OSError, also if the files are damaged.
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
            f"{folder}/{TRACKER} has {text[:40]!r}; write the iteration of the newest complete "
            "checkpoint into it"
        )
    return None if text is None else int(text)


def _step_in(train_state: Path) -> int | None:
    """The file is a ZIP archive with an entry for each tensor, and `step` is the first of these.
    None if it is missing, or was cut short while it was copied."""
    with (
        suppress(FileNotFoundError, NotADirectoryError, zipfile.BadZipFile),
        zipfile.ZipFile(train_state) as archive,
    ):
        for entry in archive.infolist():
            if entry.filename.endswith("/data/0") and entry.file_size == 8:
                return int.from_bytes(archive.read(entry), "little")
    return None
