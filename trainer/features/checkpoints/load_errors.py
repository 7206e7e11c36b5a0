"""Finds out why Megatron failed to load a checkpoint: damage, the storage, or something else.

The exception alone proves nothing. A truncated file may raise an OSError, and an I/O error may end
in `sys.exit()`. So the rank looks at the files itself.
"""

from __future__ import annotations

import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystem

from everstep.elastic.checkpoint.megatron_tracker import (
    OWN_TRAIN_STATE,
    RUN_CONFIG,
    folder_of,
    iterations,
)
from everstep.elastic.checkpoint.retries import StorageUnreadable, is_transient
from everstep.elastic.checkpoint.storage_client import PACKAGE, package
from everstep.health.error_causes import OF_BUCKET
from everstep.trainer.base.errors import causes_of, is_lost_peer
from everstep.trainer.features.steps.loop import CheckpointUnusable
from everstep.trainer.model.megatron_checkpoints import TORCH, Stored, stored_at, verify
from everstep.trainer.script.tracebacks import is_device_error


@contextmanager
def diagnosed(folder: Path | None) -> Iterator[None]:
    """Raise CheckpointUnusable or StorageUnreadable if that is why the load in the block fails.

    `folder` has the checkpoint, or is None if the script's flags choose it. Any other failure is an
    error of the script, such as flags that do not fit the checkpoint.
    """
    try:
        with _stat_raises(), _errors_name_files(FileSystem), _strict_client():
            yield
    # torch's CheckpointException does not derive from Exception, and Megatron exits on some errors.
    except (Exception, CheckpointException, SystemExit) as error:
        if is_lost_peer(error) or is_device_error(error):
            raise
        causes = causes_of(error)
        if folder is not None and (damage := _damage(folder, causes)):
            raise CheckpointUnusable(damage) from error
        if cause := next(filter(_is_of_storage, causes), None):
            raise StorageUnreadable(str(cause)) from error
        if isinstance(error, SystemExit) and not error.code:
            raise RuntimeError(
                f"Megatron exited while loading {folder or 'a checkpoint'}. Its output says why."
            ) from error
        raise


def _is_of_storage(error: BaseException) -> bool:
    if isinstance(error, OSError) and (error.errno or not OF_BUCKET.search(str(error))):
        return is_transient(error)
    return isinstance(error, StorageUnreadable) or bool(OF_BUCKET.search(str(error)))


def _damage(folder: Path, causes: list[BaseException]) -> str:
    """Return the proof that a checkpoint is damaged, or "". Raises StorageUnreadable."""
    said = "".join(line for cause in causes for line in traceback.format_exception_only(cause))

    def look() -> list[str]:
        if not iterations(folder.parent):
            raise StorageUnreadable(f"{folder.parent} has no checkpoints, and may not be mounted")
        if not folder.is_dir():
            return [f"{folder}: missing"]
        # Every rank may get here, and a checkpoint may have terabytes.
        damages = verify(stored := stored_at(folder), lambda path: path.name in said).damages
        if damages or any(map(_is_of_storage, causes)):
            return damages[:1]
        return [f"{path}: missing" for path in _lost_files(stored)[:1]]

    try:
        with _stat_raises():
            if (found := look()) and look() != found:
                raise StorageUnreadable(f"two reads of {folder} gave different results")
    except OSError as error:
        raise StorageUnreadable(str(error)) from error
    return "".join(found)


def _lost_files(stored: Stored) -> list[Path]:
    """Return the files that the two checkpoints before `stored` have, and that it lacks.

    No index lists these files. If the older checkpoints lack one too, then it was never written,
    and the flags that ask for it are at fault.
    """
    save = stored.folder.parent
    older = [folder_of(save, n) for n in iterations(save) if 0 < n < stored.iteration][-2:]
    patterns = [RUN_CONFIG, OWN_TRAIN_STATE]
    if stored.format == TORCH:
        patterns.append("mp_rank_*/*.pt")
    expected = {
        stored.folder / path.relative_to(folder)
        for folder in older
        for pattern in patterns
        for path in folder.glob(pattern)
    }
    return sorted(path for path in expected if not path.exists())


@contextmanager
def _stat_raises() -> Iterator[None]:
    """Keep `os.path.isfile` and its like from answering an I/O error with False in this thread.

    Megatron would start from random weights, or skip a collective on that rank.
    """
    stat = os.stat
    thread = threading.get_ident()

    def strict_stat(*args: Any, **kwargs: Any) -> os.stat_result:
        try:
            return stat(*args, **kwargs)
        except OSError as error:
            if is_transient(error) and threading.get_ident() == thread:
                raise StorageUnreadable(str(error)) from error
            raise

    with patch.object(os, "stat", strict_stat):
        yield


@contextmanager
def _errors_name_files(kind: type[FileSystem]) -> Iterator[None]:
    """Add the file that torch.distributed.checkpoint was reading to any exception."""
    create_stream = kind.create_stream

    @contextmanager
    def named_stream(files: FileSystem, path: str, mode: str) -> Iterator[Any]:
        try:
            with create_stream(files, path, mode) as stream:
                yield stream
        except Exception as error:
            error.add_note(f"The file was {path}.")
            raise

    with patch.object(kind, "create_stream", named_stream):
        yield


@contextmanager
def _strict_client() -> Iterator[None]:
    """Do both for the Multi-Storage Client, whose `is_file` and `is_dir` also hide an outage."""
    if PACKAGE not in sys.modules:
        yield
        return
    msc = package()

    def strict(plain: Callable[..., bool]) -> Callable[..., bool]:
        def asked(path: Any, *args: Any, **kwargs: Any) -> bool:
            return plain(path, *args, **kwargs) or (path.exists() and plain(path, *args, **kwargs))

        return asked

    with (
        patch.multiple(msc.Path, is_file=strict(msc.Path.is_file), is_dir=strict(msc.Path.is_dir)),
        _errors_name_files(msc.torch.filesystem.MultiStorageFileSystem),
    ):
        yield
