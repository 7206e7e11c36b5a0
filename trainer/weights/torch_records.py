"""Reads the `.metadata` of somebody else's checkpoint, a pickle, and runs none of its code.

A pickle runs code by naming it. Here it gets a tuple for a size, and for every other name a new
class that does nothing.
"""

from __future__ import annotations

import io
import pickle
import zipfile
from pathlib import Path
from typing import Any

from everstep.ntp.layout.model_metadata import ModelRefused


class _Inert:
    """Keeps the fields that it is given, and drops all else."""

    def __init__(self, *_given: object) -> None:
        pass

    __setitem__ = append = __init__

    def __setstate__(self, state: object) -> None:
        if isinstance(state, dict):
            vars(self).update(state)


class _Records(pickle.Unpickler):
    def find_class(self, _module: str, name: str, /) -> type:
        return tuple if name == "Size" else type("Record", (_Inert,), {})

    def persistent_load(self, _storage: object, /) -> None:
        """The values of a tensor are left where they are."""


def read_saved(content: bytes, path: Path) -> Any:
    """The plain values of what `torch.save` wrote into `path`. Raises ModelRefused."""
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            name = next(each for each in archive.namelist() if each.endswith("/data.pkl"))
            return _Records(io.BytesIO(archive.read(name))).load()
    except Exception as error:  # a damaged pickle raises anything
        raise ModelRefused(f"{path} is damaged ({error}); copy it again") from None


def read_records(path: Path) -> Any:
    """An object with the fields of PyTorch's Metadata. Raises ModelRefused."""
    with path.open("rb") as file:
        try:
            found = _Records(file).load()
        except Exception as error:  # a damaged pickle raises anything
            raise ModelRefused(f"{path} is torn ({error}); copy it again") from None
    if not hasattr(found, "storage_data"):
        raise ModelRefused(f"{path} describes no checkpoint; save with --ckpt-format torch_dist")
    return found
