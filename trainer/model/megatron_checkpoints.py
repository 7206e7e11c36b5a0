"""Lists and verifies the checkpoints in Megatron's --save directory, without torch or Megatron.

Megatron writes no checksums unless it saves with --verify-integrity. However, every tensor and
object in its files is a ZIP archive from `torch.save`, which has a CRC-32 for each entry.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

import yaml

from everstep.elastic.checkpoint.megatron_tracker import (
    BACKENDS,
    METADATA,
    OWN_TRAIN_STATE,
    RUN_CONFIG,
    TRACKER,
    TRAIN_STATE,
    is_checkpoint_file,
    latest_iteration,
)
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.run_files.earlier_run import read_config
from everstep.elastic.run_files.run_dir import INPUTS
from everstep.elastic.snapshots import files
from everstep.elastic.snapshots.checksums import BLOCK_BYTES, Damaged
from everstep.trainer.config.earlier_releases import is_of_frozen_loop
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.model.torch_records import read_records

# The checkpoint formats. fsdp_dtensor has the files of torch_dcp, and agents write snapshots.
TORCH_DIST = "torch_dist"
TORCH_DCP = "torch_dcp"
TORCH = "torch"
SNAPSHOT = "snapshot"

MANIFEST = "integrity.json"

# Where a checkpoint keeps its arguments and iteration counters: a file in older Megatron versions,
# and an entry of the distributed checkpoint in newer ones.
COMMON_FILE = "common.pt"
COMMON_ENTRY = "common_state/shard_0_1"

ZIP_START: Final = b"PK\x03\x04"

_CHECKPOINT: Final = re.compile(r"iter_(\d+)|release")
_SNAPSHOT: Final = re.compile(r"snapshot-(\d+)-g\d+")


@dataclass(frozen=True, slots=True)
class Stored:
    """A Megatron checkpoint, or an everstep snapshot written to disk, taken after `iteration`."""

    folder: Path
    iteration: int
    format: str
    """The checkpoint's format, or an empty string if too few files exist to tell."""
    is_complete: bool
    """Whether the save has finished."""
    is_newest: bool = False
    """Whether Megatron's tracker file names this checkpoint."""

    @property
    def name(self) -> str:
        """The checkpoint's path relative to the --save directory."""
        if self.format == SNAPSHOT:
            return f"{self.folder.parent.name}/{self.folder.name}"
        return self.folder.name

    def size_and_time(self) -> tuple[int, float]:
        """Return the checkpoint's size in bytes and its latest mtime, or zeros if it has no
        files."""
        size = 0
        written = 0.0
        # Megatron may remove the checkpoint at any time.
        with suppress(FileNotFoundError):
            for found in (path.stat() for path in self.folder.rglob("*") if path.is_file()):
                size += found.st_size
                written = max(written, found.st_mtime)
        return size, written


class CheckpointVerdict(NamedTuple):
    """The result of verifying a checkpoint: its problems by file, and a phrase for what was
    checked.
    """

    damages: list[str]
    checked: str


def save_directory(where: str | Path) -> Path | None:
    """Return the --save directory for `where`, which is a run directory or already that directory.

    Returns None if `where` is neither a --save directory nor a Megatron job's run.
    """
    path = path_of(where)
    if (path / INPUTS[0]).exists():
        if is_of_frozen_loop(settings := read_config(path)):
            return None
        match settings:
            case {"megatron": {"plain_save": str(location)}}:
                return path_of(path, location)
            case {"script": dict(), "checkpoint": {"location": str(location)}}:
                return path_of(path, location)
        return None
    has_tracker = (path / TRACKER).exists() or (path / TRAIN_STATE).exists()
    return path if has_tracker or any(path.glob("iter_[0-9]*")) or _snapshots(path) else None


def is_checkpoint(folder: Path) -> bool:
    """Return whether `folder` is the directory of one Megatron iteration."""
    return bool(_CHECKPOINT.fullmatch(folder.name)) and folder.is_dir()


def stored_in(save: Path) -> list[Stored]:
    """List all checkpoints and snapshots in a --save directory, newest first. Raises OSError.

    The checkpoint that the tracker file names is listed even if it is missing.
    """
    latest = latest_iteration(save)
    folders = set(filter(is_checkpoint, map(path_of, save.glob("*"))))
    newest = None if latest is None else save / f"iter_{latest:07}"
    if newest is not None:
        newest = save / "release" if latest == 0 and newest not in folders else newest
        folders.add(newest)
    found = [*(stored_at(folder, folder == newest) for folder in folders), *_snapshots(save)]
    return sorted(found, key=lambda stored: (stored.iteration, stored.name), reverse=True)


def stored_at(folder: Path, is_newest: bool = False) -> Stored:
    """Describe the checkpoint in the directory of one iteration."""
    number = folder.name.removeprefix("iter_")
    iteration = int(number) if number.isdecimal() else 0
    # Each format writes one file last, except `torch`, where only the tracker shows completion.
    if (folder / BACKENDS).exists():
        return Stored(folder, iteration, TORCH_DIST, True, is_newest)
    if (folder / METADATA).exists():
        return Stored(folder, iteration, TORCH_DCP, True, is_newest)
    if any(folder.glob("mp_rank_*")):
        is_complete = iteration <= (latest_iteration(folder.parent) or 0)
        return Stored(folder, iteration, TORCH, is_complete, is_newest)
    return Stored(folder, iteration, "", False, is_newest)


def verify(stored: Stored, in_full: Callable[[Path], bool] = lambda _: True) -> CheckpointVerdict:
    """Read a complete checkpoint or snapshot, and report any corruption. Raises OSError.

    A checkpoint's large files are only checked for truncation unless `in_full` selects them.
    """
    folder = stored.folder
    if stored.format == SNAPSHOT:
        damages = [
            problem
            for path in files.shard_files(str(folder))
            for problem in _of_snapshot_shard(path)
        ]
        return CheckpointVerdict(damages, "every byte, by its checksums")
    if not folder.is_dir():
        return CheckpointVerdict([f"{folder}: missing, although {TRACKER} names it"], "")
    damages, intact = _of_manifest(folder, in_full)
    damages += _of_settings(folder)
    for path in sorted({*folder.glob("*.pt"), *folder.glob("mp_rank_*/*.pt")} - intact):
        if _has_scripts_own_format(path, folder):
            continue
        problems = _of_file(path, path.parent == folder or in_full(path))
        damages += [f"{path}: {problem}" for problem in problems]
    if stored.format == TORCH:
        ranks = sorted(folder.glob("mp_rank_*"))
        # Unlike `glob`, `iterdir` raises if a directory cannot be read.
        empty = (rank for rank in ranks if all(path.suffix != ".pt" for path in rank.iterdir()))
        damages += [f"{rank / 'model_optim_rng.pt'}: missing" for rank in empty]
        return CheckpointVerdict(
            damages, "the existing files, by CRC-32; this format has no list of files"
        )
    damages += _of_shards(folder, intact, in_full)
    if intact:
        checked = f"every byte of the files in {MANIFEST}, by SHA-256"
    else:
        checked = f"tensors and objects by CRC-32; {METADATA} has no checksum"
    return CheckpointVerdict(list(dict.fromkeys(damages)), checked)


def looks_whole(folder: Path) -> bool:
    """Return whether no file shows that a checkpoint's save was cut short. Raises OSError."""
    if (folder / OWN_TRAIN_STATE).exists() and not (folder / RUN_CONFIG).exists():
        return False
    return not verify(stored_at(folder), lambda _: False).damages


def _has_scripts_own_format(path: Path, folder: Path) -> bool:
    """Return whether a file is neither Megatron's nor the start of one from `torch.save`."""
    # The folder may be `release`, or have been set aside under another name.
    if is_checkpoint_file("iter_0" / path.relative_to(folder)):
        return False
    with path.open("rb") as file:
        return not ZIP_START.startswith(file.read(len(ZIP_START)).rstrip(b"\0"))


def _snapshots(save: Path) -> list[Stored]:
    return [
        Stored(folder, int(found[1]) + 1, SNAPSHOT, bool(files.shard_files(str(folder))))
        for folder in save.glob("everstep/snapshot-*")
        if (found := _SNAPSHOT.fullmatch(folder.name)) and path_of(folder).exists()
    ]


def _of_manifest(folder: Path, in_full: Callable[[Path], bool]) -> tuple[list[str], set[Path]]:
    """Check Megatron's integrity manifest, and return the problems and the files that match it."""
    try:
        manifest = json.loads((folder / MANIFEST).read_bytes())
        digests = dict(manifest["files"]) if manifest["algorithm"] == "sha256" else {}
    except FileNotFoundError:
        return [], set()
    except (ValueError, LookupError, TypeError) as error:
        return [f"{folder / MANIFEST}: cannot be read: {error}"], set()
    damages = []
    intact = set()
    for name, expected in digests.items():
        if not (path := folder / Path(name).name).is_file():
            damages.append(f"{path}: missing")
            continue
        if not in_full(path):
            continue
        with path.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() == expected:
                intact.add(path)
            else:
                damages.append(f"{path}: its SHA-256 does not match {MANIFEST}")
    return damages, intact


def _of_settings(folder: Path) -> Iterator[str]:
    """Yield a problem for each of a checkpoint's text files that holds no mapping."""
    for path in folder / BACKENDS, folder / RUN_CONFIG:
        try:
            # This also parses JSON, and constructs no objects.
            parsed = yaml.compose(path.read_bytes(), yaml.SafeLoader)
        except FileNotFoundError:
            continue
        except yaml.YAMLError:
            parsed = None
        if not isinstance(parsed, yaml.MappingNode):
            yield f"{path}: truncated or damaged"


def _of_shards(folder: Path, intact: set[Path], in_full: Callable[[Path], bool]) -> Iterator[str]:
    """Yield the problems in the files of torch.distributed.checkpoint, except the `intact`
    files."""
    by_file: defaultdict[Path, list[tuple[str, Any]]] = defaultdict(list)
    try:
        for index, place in read_records(folder / METADATA).storage_data.items():
            by_file[folder / Path(place.relative_path).name].append((index.fqn, place))
    except FileNotFoundError:
        yield f"{folder / METADATA}: missing"
        return
    except (InputRefused, AttributeError, TypeError):
        yield f"{folder / METADATA}: truncated or damaged"
        return
    keys = {key for items in by_file.values() for key, _ in items}
    # Only torch_dist has such keys.
    if any("/shard_" in key for key in keys):
        needed = [BACKENDS] if COMMON_ENTRY in keys else [BACKENDS, COMMON_FILE]
        yield from (f"{folder / name}: missing" for name in needed if not (folder / name).exists())
    # In a bucket, this saves a request for each file.
    listed = {path: path for path in folder.glob("*.distcp")}
    for path in sorted(by_file.keys() - intact):
        problems = _of_shard(listed.get(path, path), by_file[path], in_full(path))
        yield from (f"{path}: {problem}" for problem in problems)


def _of_shard(path: Path, items: list[tuple[str, Any]], in_full: bool) -> Iterator[str]:
    if not path.is_file():
        yield "missing"
        return
    size = path.stat().st_size
    needed = max(place.offset + place.length for _, place in items)
    if size < needed:
        yield f"truncated: it has {size:,} of {needed:,} bytes"
        return
    if not in_full:
        return
    with path.open("rb") as file:
        for key, place in sorted(items, key=lambda item: item[1].offset):
            # A compressed or encrypted entry is not a ZIP archive.
            if not getattr(place, "transform_descriptors", None):
                file.seek(place.offset)
                for problem in _of_archive(io.BytesIO(file.read(place.length))):
                    yield f"{key}, from byte {place.offset:,}: {problem}"


class _WatchedFile(io.BufferedReader):
    """A file that remembers a failed read, which zipfile may report as a bad archive."""

    failure: OSError | None = None

    def read(self, size: int | None = -1, /) -> bytes:
        try:
            return super().read(size)
        except OSError as error:
            self.failure = error
            raise


def _of_file(path: Path, in_full: bool) -> list[str]:
    with _WatchedFile(path.open("rb", buffering=0)) as file:
        problems = list(_of_archive(file, in_full))
    if file.failure is not None:
        raise file.failure
    return problems


def _of_archive(file: IO[bytes], in_full: bool = True) -> Iterator[str]:
    try:
        with zipfile.ZipFile(file) as archive:
            # torch can be told to compute no checksums.
            for entry in (info for info in archive.infolist() if info.CRC and in_full):
                with archive.open(entry) as part:
                    while part.read(BLOCK_BYTES):
                        pass
    except Exception as error:  # A damaged archive raises anything.
        yield "does not match its CRC-32" if "CRC" in str(error) else "truncated or damaged"


def _of_snapshot_shard(path: Path) -> Iterator[str]:
    try:
        with path.open("rb") as file:
            checksums = files.read_header(file)
            checksums.verify_index(file.read(checksums.index_size))
            for number, block in enumerate(iter(lambda: file.read(BLOCK_BYTES), b"")):
                checksums.verify_block(number, memoryview(block))
    except Damaged as error:
        yield f"{path}: {error}"
