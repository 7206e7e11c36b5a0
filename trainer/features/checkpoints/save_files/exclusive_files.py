"""Keeps a dropped rank from opening the checkpoint files of the ranks that have replaced it.

Megatron's files are created with O_EXCL, which the file server decides however late the call
arrives. If one exists, the rank asks whether its plan is still the `SaveWriter`, since Megatron
also overwrites checkpoints, and lets several ranks write one file of the legacy format.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch.serialization
from torch.distributed.checkpoint.filesystem import FileSystem

from everstep.elastic.checkpoint.megatron_tracker import is_checkpoint_file
from everstep.elastic.checkpoint.storage_client import before_opens
from everstep.elastic.linux.file_systems import refresh_names
from everstep.trainer.features.checkpoints.save_files.save_writer import SaveWriter


@contextmanager
def exclusive_files(writer: SaveWriter) -> Iterator[None]:
    """Guard the checkpoint files that any thread or forked process writes in the `with` block."""
    open_by_path = Path.open
    remove = FileSystem.rm_file

    def open_path(path: Path, *args: Any, **kwargs: Any) -> Any:
        return _open(writer, open_by_path, path, *args, **kwargs)

    def remove_index(files: FileSystem, path: Any) -> None:
        # torch removes any .metadata before it renames its own.
        writer.check()
        remove(files, path)

    def open_object(url: str, mode: str) -> None:
        # A bucket takes an object by its name, so only a seal shows a shard that came late.
        if "w" in mode and is_checkpoint_file(url) and not url.endswith(".distcp"):
            writer.check()

    with (
        before_opens(open_object),
        patch("builtins.open", partial(_open, writer, open)),
        patch.object(Path, "open", open_path),
        patch.object(FileSystem, "rm_file", remove_index),
        exclusive_archives(writer),
    ):
        yield


@contextmanager
def exclusive_archives(writer: SaveWriter) -> Iterator[None]:
    """Guard only `torch.save`. It opens its file in C++, so that is created just before."""
    plain: Any = getattr(torch.serialization, "_open_zipfile_writer", None)

    def open_archive(file: Any, *args: Any, **kwargs: Any) -> Any:
        if _is_guarded(file):
            _open(writer, io.FileIO, file, "wb").close()
        return plain(file, *args, **kwargs)

    with ExitStack() as patches:
        if plain is not None:
            patches.enter_context(
                patch.object(torch.serialization, "_open_zipfile_writer", open_archive)
            )
        yield


def write_exclusively(
    writer: SaveWriter, write: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call the function of an asynchronous save, in the process that writes it."""
    if isinstance(write, partial):
        # nvidia-resiliency-ext passes `open` as an argument.
        bound = [partial(_open, writer, open) if each is open else each for each in write.args]
        write = partial(write.func, *bound, **write.keywords)
    with exclusive_files(writer):
        return write(*args, **kwargs)


def _is_guarded(file: object) -> bool:
    return isinstance(file, str | Path) and is_checkpoint_file(file)


def _open(
    writer: SaveWriter,
    plain: Callable[..., Any],
    file: Any,
    mode: str = "r",
    *args: Any,
    **kwargs: Any,
) -> Any:
    if "w" not in mode or not _is_guarded(file):
        return plain(file, mode, *args, **kwargs)
    path = Path(file)
    is_shard = path.suffix == ".distcp"
    try:
        opened = plain(file, mode.replace("w", "x"), *args, **kwargs)
    except FileExistsError:
        refresh_names(path.parent)
        writer.check()
        if is_shard and not path.is_symlink():
            # A dropped rank may have created it a moment ago. No rank of this plan shares it.
            path.unlink(missing_ok=True)
        return plain(file, mode, *args, **kwargs)
    try:
        # A shard counts only if the index names it, so thousands of ranks need not ask.
        if not is_shard:
            writer.check()
    except OSError:
        opened.close()
        if path.suffix == ".tmp":
            path.unlink(missing_ok=True)
        raise
    return opened
