"""Gives the repeat of an interrupted save new files, and lets a later load verify it.

A dropped node's open files are unlinked, so its late writes reach nothing, and `exclusive_files`
stops its late opens. That leaves late deletions, writers that everstep does not reach, and mounts
that upload a file by name when it is closed. So a repeat gets a *seal* in SAVE/everstep/repeated,
which is empty at first. A regular save then adds a fingerprint of each file, since the files' own
CRCs would not show that a whole file was replaced.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_64

from everstep.elastic.checkpoint.megatron_tracker import (
    METADATA,
    folder_of,
    is_checkpoint_file,
    iterations,
    latest_iteration,
    replace_tracker,
)
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.linux.file_systems import refresh_names
from everstep.elastic.run_files.output import say
from everstep.trainer.model.megatron_checkpoints import ZIP_START, stored_at, verify

SEALS: Final = "everstep/repeated"
ZIP_END: Final = b"PK\x05\x06"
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


def interrupted_saves(save: str, tracked: int) -> list[int]:
    """Return the iterations beyond `tracked` whose save may not have ended. Raises OSError."""
    return [it for it in iterations(save) if it > tracked and _is_unfinished(folder_of(save, it))]


def clear_interrupted(save: str, *, is_first_rank: bool, is_restart: bool) -> None:
    """Prepare the saves that a command without hooks is going to repeat.

    The other ranks call this after the first, which refreshes their cached names. Raises OSError.
    """
    refresh_names(Path(save))
    for iteration in interrupted_saves(save, latest_iteration(save) or 0):
        folder = folder_of(save, iteration)
        if not is_first_rank or folder.is_symlink():
            continue
        # At a first start, another job may still be writing these files.
        if is_restart and (files := partial_files(folder)):
            say(f"Removing {len(files)} partial file(s) from {folder}.")
            for path in files:
                path.unlink(missing_ok=True)
        Seals(save).save_begins(iteration, is_repeat=True)


def partial_files(folder: Path) -> list[Path]:
    """Return the files of an interrupted save that nothing can load. Raises OSError."""
    files = checkpoint_files(folder)
    return [it for it in files if it.suffix == ".distcp" or (it.suffix == ".pt" and _is_cut(it))]


def _is_unfinished(folder: Path) -> bool:
    """Return whether Megatron's files lack an index, as they always do in the legacy format."""
    has_index = any("metadata" in it.name and it.suffix != ".tmp" for it in folder.iterdir())
    return not has_index and bool(checkpoint_files(folder))


def _is_cut(archive: Path) -> bool:
    """Return whether a file begins as those of `torch.save` do, but lacks their last record."""
    with archive.open("rb") as file:
        start = file.read(len(ZIP_START))
        file.seek(max(0, file.seek(0, os.SEEK_END) - SAMPLE_BYTES))
        return ZIP_START.startswith(start) and ZIP_END not in file.read()


class Seals:
    """The seals of the checkpoints in `save`, or of those in its folder of `non_persistent` ones.

    All methods raise OSError.
    """

    def __init__(self, save: str, non_persistent: str | Path | None = None) -> None:
        self._checkpoints = non_persistent or save
        self._folder = path_of(save, SEALS)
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
        """Record the files of a repeat that is complete, unless an earlier plan has."""
        if self._read(iteration):
            return
        folder = folder_of(self._checkpoints, iteration)
        # A script's wrapper may still edit the settings.
        paths = [it for it in checkpoint_files(folder) if it.suffix in ("", ".distcp", ".pt")]
        self._write(iteration, {str(it.relative_to(folder)): _fingerprint(it) for it in paths})

    def damages(self, iteration: int, is_share: Callable[[Path], bool]) -> list[str]:
        """Read the caller's share of a repeat's files in full, and return their problems."""
        folder = folder_of(self._checkpoints, iteration)
        refresh_names(folder)
        sealed = {folder / name: each for name, each in self._read(iteration).items()}
        damages = list(_changes(sealed, is_share)) if _is_same_save(folder, sealed) else []
        # The interrupted save may have left a script's own file, which nothing loads.
        for damage in verify(stored_at(folder), is_share).damages:
            name = damage.removeprefix(f"{folder.parent}/").partition(": ")[0]
            if is_checkpoint_file(name):
                damages.append(damage)
        return [f"{each} (if that is intended, remove {self._path(iteration)})" for each in damages]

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
        found = path.stat()
        digest = xxh3_64(seed=found.st_size)
        for start in 0, found.st_size // 2, max(0, found.st_size - SAMPLE_BYTES):
            file.seek(start)
            digest.update(file.read(SAMPLE_BYTES))
    return _Fingerprint(digest.hexdigest(), found.st_mtime_ns)


def _is_same_save(folder: Path, sealed: dict[Path, _Fingerprint]) -> bool:
    """Return False if the iteration was saved again since its seal, perhaps under torchrun."""
    witnesses = sealed.keys() & {folder / METADATA} or sealed.keys()
    return any(_is_untouched(path, sealed[path]) for path in witnesses)


def _changes(sealed: dict[Path, _Fingerprint], is_share: Callable[[Path], bool]) -> Iterator[str]:
    for path in filter(is_share, sealed):
        if not path.exists():
            yield f"{path}: missing"
        elif _fingerprint(path).digest != sealed[path].digest:
            yield f"{path}: changed after the checkpoint was complete"


def _is_untouched(path: Path, sealed: _Fingerprint) -> bool:
    return path.exists() and path.stat().st_mtime_ns == sealed.modified_ns
