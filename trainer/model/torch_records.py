"""Reads the pickles in an untrusted checkpoint, such as `.metadata`, without running their code.

A pickle runs code by naming a class or function. This unpickler resolves torch.Size to a tuple, and
every other name to a new class that does nothing.
"""

from __future__ import annotations

import io
import pickle
import zipfile
from pathlib import Path
from typing import Any

from everstep.trainer.config.errors import InputRefused


class _Inert:
    """A stand-in for any pickled class. It keeps the object's attributes and drops everything
    else."""

    def __init__(self, *_args: object) -> None:
        pass

    __setitem__ = append = __init__

    def __setstate__(self, state: object) -> None:
        if isinstance(state, dict):
            vars(self).update(state)


class _Records(pickle.Unpickler):
    def find_class(self, _module: str, name: str, /) -> type:
        return tuple if name == "Size" else type("Record", (_Inert,), {})

    def persistent_load(self, _storage: object, /) -> None:
        """Skip a tensor's storage instead of loading it."""


def read_saved(content: bytes, path: Path) -> Any:
    """Read the non-tensor values in `content`, which `torch.save` wrote. Raises InputRefused."""
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            name = next(entry for entry in archive.namelist() if entry.endswith("/data.pkl"))
            return _Records(io.BytesIO(archive.read(name))).load()
    except Exception as error:  # a damaged pickle raises anything
        raise InputRefused(f"{path} is damaged ({error}). Copy it again.") from None


def read_records(path: Path) -> Any:
    """Read `.metadata` as an object with the fields of PyTorch's Metadata. Raises InputRefused."""
    # The file is read first, so that an I/O error is not taken for damage.
    with io.BytesIO(path.read_bytes()) as file:
        try:
            found = _Records(file).load()
        except Exception as error:  # a damaged pickle raises anything
            raise InputRefused(
                f"{path} is truncated or damaged ({error}). Copy it again."
            ) from None
    if not hasattr(found, "storage_data"):
        raise InputRefused(
            f"{path} does not describe a checkpoint. Save with --ckpt-format torch_dist."
        )
    return found
