"""Gives the repeat of an interrupted save new files, and lets a later load verify it.

A dropped node's open files are unlinked, so its late writes reach nothing, and `exclusive_files`
stops its late opens. That leaves late deletions, writers that everstep does not reach, and mounts
that upload a file by name when it is closed. So a repeat gets a *seal* in SAVE/everstep/repeated,
which is empty at first, and then has a fingerprint of each file. The files' own CRCs would not show
that a whole file was replaced.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_64

from everstep.elastic.checkpoint.megatron_tracker import (
    folder_of,
    is_checkpoint_file,
    iterations,
    latest_iteration,
    replace_tracker,
)
from everstep.trainer.megatron_loop.state.save_writer import refresh_names
from everstep.trainer.model.megatron_checkpoints import TORCH, looks_whole, stored_at, verify

SEALS: Final = "everstep/repeated"
SAMPLE_BYTES: Final = 65536
"""A fingerprint covers this much of a file's start, middle and end, where its archive has CRCs."""


class _Fingerprint(NamedTuple):
    digest: str
    modified_ns: int


def checkpoint_files(folder: Path) -> list[Path]:
    """Return the files in a checkpoint's directory that Megatron writes. Raises OSError."""
    return sorted(filter(is_checkpoint_file, [*folder.glob("*"), *folder.glob("mp_rank_*/*")]))


def unlink_files(folder: Path, check: Callable[[], None] = lambda: None) -> None:
    """Remove Megatron's files of an unfinished save, unless `check` raises. Raises OSError.

    The directory stays. The script may have written to it, and NFS keeps open files there as .nfs*.
    """
    for path in checkpoint_files(folder):
        check()
        path.unlink(missing_ok=True)
    for of_rank in folder.glob("mp_rank_*"):
        with suppress(OSError):
            of_rank.rmdir()


def clear_interrupted(save: str, *, is_first_rank: bool) -> None:
    """Unlink the partial saves beyond the tracker, before a command without hooks starts again.

    The other ranks call this after the first. Raises OSError.
    """
    found = iterations(save)
    tracked = latest_iteration(save) or 0
    for folder in (folder_of(save, each) for each in found if each > tracked):
        refresh_names(folder)
        if is_first_rank and not folder.is_symlink() and is_partial(folder):
            unlink_files(folder)


def is_partial(folder: Path) -> bool:
    """Return whether its own files show that a save has begun, and not ended. Raises OSError."""
    if not checkpoint_files(folder):
        return False
    stored = stored_at(folder)
    return not looks_whole(folder) if stored.format == TORCH else not stored.is_complete


class Seals:
    """The seals of the checkpoints in `save`, or of those in its folder of `non_persistent` ones.

    All methods raise OSError.
    """

    def __init__(self, save: str, non_persistent: str | Path | None = None) -> None:
        self._checkpoints = non_persistent or save
        self._folder = Path(save, SEALS)
        self._suffix = ".non_persistent.json" if non_persistent else ".json"

    def iterations(self) -> set[int]:
        """Return the iterations whose latest save has repeated an interrupted one."""
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            names = [path.name.removesuffix(self._suffix) for path in self._folder.iterdir()]
            return {int(name) for name in names if name.isdecimal()}
        return set()

    def save_begins(self, iteration: int, *, is_repeat: bool) -> None:
        """Give a repeat an empty seal, and remove those of replaced and deleted checkpoints."""
        for each in self.iterations():
            if each == iteration or not folder_of(self._checkpoints, each).exists():
                self._path(each).unlink(missing_ok=True)
        if is_repeat:
            self._write(iteration, {})

    def seal(self, iteration: int) -> None:
        """Record the files of a repeat that is complete."""
        folder = folder_of(self._checkpoints, iteration)
        # A script's wrapper may still edit the settings.
        paths = [it for it in checkpoint_files(folder) if it.suffix in ("", ".distcp", ".pt")]
        self._write(iteration, {str(it.relative_to(folder)): _fingerprint(it) for it in paths})

    def damages(self, iteration: int, is_share: Callable[[Path], bool]) -> list[str]:
        """Read the caller's share of a repeat's files in full, and return their problems."""
        folder = folder_of(self._checkpoints, iteration)
        refresh_names(folder)
        shared = {path: _fingerprint(path) for path in checkpoint_files(folder) if is_share(path)}
        damages = verify(stored_at(folder), is_share).damages
        sealed = {folder / name: each for name, each in self._read(iteration).items()}
        # If all files are new, the user has saved this iteration again, perhaps under torchrun.
        if any(_is_untouched(path, each) for path, each in sealed.items()):
            for path in filter(is_share, sealed):
                if path not in shared:
                    damages.append(f"{path}: missing")
                elif shared[path].digest != sealed[path].digest:
                    damages.append(f"{path}: changed after the checkpoint was complete")
        return damages

    def _read(self, iteration: int) -> dict[str, _Fingerprint]:
        with suppress(FileNotFoundError, PermissionError, ValueError, msgspec.DecodeError):
            content = self._path(iteration).read_bytes()
            return msgspec.json.decode(content, type=dict[str, _Fingerprint])
        return {}

    def _write(self, iteration: int, files: dict[str, _Fingerprint]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        replace_tracker(self._path(iteration), msgspec.json.encode(files))

    def _path(self, iteration: int) -> Path:
        return self._folder / f"{iteration}{self._suffix}"


def _fingerprint(path: Path) -> _Fingerprint:
    with path.open("rb") as file:
        found = os.fstat(file.fileno())
        digest = xxh3_64(seed=found.st_size)
        for start in 0, found.st_size // 2, max(0, found.st_size - SAMPLE_BYTES):
            file.seek(start)
            digest.update(file.read(SAMPLE_BYTES))
    return _Fingerprint(digest.hexdigest(), found.st_mtime_ns)


def _is_untouched(path: Path, sealed: _Fingerprint) -> bool:
    return path.exists() and path.stat().st_mtime_ns == sealed.modified_ns
