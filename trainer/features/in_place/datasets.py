"""Keeps the opened files and the indexes of Megatron's data sets from one run to the next.

The builder itself runs again. Kept and new processes therefore pass the same barriers, and the
script gets new data set objects, with its own classes and tokenizer.

A process that warms up opens the files that rank 0 has, and so joins as if it had trained. With a
large blend, that is most of a loader's start ("Fast DataLoader initialization" in Megatron's
megatron/core/datasets/readme.md). The loader itself cannot start ahead, because it runs the
script's code from a sample that only the plan names. Nor can data sets of the script's own.
The script has not run on that node yet, and may still replace the files, which are then reopened.

Importing this module does not load torch.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from everstep.elastic.run_files.debug_log import debug_log
from everstep.trainer.features.in_place.records import Names
from everstep.trainer.hooks.wrapping import Call
from everstep.trainer.script.code_archive import Stamp

READERS: Final = "megatron.core.datasets.indexed_dataset"
"""The module whose objects hold the opened files."""


class DataFiles(NamedTuple):
    """The files that a process has opened for its data sets."""

    tokens: list[str]
    """The `repr` of the arguments of each IndexedDataset, which holds no object of the script."""
    indexes: dict[tuple[str, str], list[Path]]


class KeptData:
    """The hooks that remember what a process has read. Attach the same object for each plan."""

    def __init__(self) -> None:
        self._files: dict[tuple[Path, str], dict[str, Any]] = {}
        self._indexes: dict[tuple[str, str], Any] = {}
        self._ahead: dict[object, dict[Path, object]] = {}
        """The stamps of the files behind each entry that the script has not asked for yet."""
        self._help: dict[tuple[str, str], dict[str, str]] = {}

    def files(self) -> DataFiles:
        """Return what another process can open in the same way."""
        from everstep.trainer.hooks import data_indexes

        known = data_indexes.files_of(it for each in self._indexes.values() for it in each)
        return DataFiles(
            [given for _, given in self._files if "://" not in given],
            {
                key: [known[id(it)] for it in indexes]
                for key, indexes in self._indexes.items()
                if all(id(it) in known for it in indexes)
            },
        )

    def open_ahead(self, files: DataFiles) -> None:
        """Open another process's `files`, while this object is attached. This writes nothing."""
        from megatron.core.datasets.indexed_dataset import IndexedDataset

        from everstep.trainer.hooks import data_indexes

        try:
            for given in files.tokens:
                arguments = ast.literal_eval(given)
                prefix = arguments["path_prefix"]
                stamps = _stamps(Path(f"{prefix}.{it}").absolute() for it in ("idx", "bin"))
                IndexedDataset(**arguments)
                self._ahead[_key_of(arguments)] = stamps
            for key, paths in files.indexes.items():
                if key not in self._indexes:
                    self._ahead[key] = _stamps(paths)
                    self._indexes[key] = tuple(map(data_indexes.load, paths))
        # If the error lasts, the script will meet it. The files may have used up all descriptors.
        except Exception as error:
            self._files.clear()
            self._indexes.clear()
            self._ahead.clear()
            debug_log.debug("the data files are left to the script: %r", error)

    def open_files(self, call: Call) -> None:
        given = dict(call.arguments)
        attributes = vars(dataset := given.pop("self"))
        if not (given["mmap"] and _is_megatrons(dataset)):
            call()
            return
        if self._has(self._files, key := _key_of(given)):
            attributes.update(self._files[key])
        else:
            call()
            self._files[key] = dict(attributes)

    def build_indexes(self, call: Call) -> Any:
        dataset = call.arguments["self"]
        if not _is_megatrons(dataset):  # A subclass might change the indexes in place.
            return call()
        # Megatron's cache on disk has the same key.
        key = str(dataset.config.path_to_cache), dataset.unique_description_hash
        if self._has(self._indexes, key):
            return self._indexes[key]
        attributes = Names("", vars(dataset))
        indexes = call()
        # With --dataloader-defer-npy-index-mmap, the data set gets their paths instead.
        if not attributes.changes() and all(index is not None for index in indexes):
            self._indexes[key] = indexes
        return indexes

    def read_help(self, call: Call) -> Any:
        """Parse the source of a class for the help of its flags only once, as that is slow."""
        kind = call.arguments["src_cfg_class"]
        if (key := (kind.__module__, kind.__qualname__)) not in self._help:
            self._help[key] = call()
        return dict(self._help[key])

    def _has(self, kept: dict[Any, Any], key: object) -> bool:
        """Return whether `key` is kept, after dropping it if its files changed since a warm-up."""
        stamps = self._ahead.pop(key, {})
        if stamps != _stamps(stamps):
            kept.pop(key, None)
        return key in kept


def _key_of(arguments: dict[str, Any]) -> tuple[Path, str]:
    # A warm-up does not follow the script to another working directory.
    return Path(arguments["path_prefix"]).absolute(), repr(arguments)


def _stamps(paths: Iterable[Path]) -> dict[Path, object]:
    stamps: dict[Path, object] = dict.fromkeys(paths)
    for path in stamps:
        with suppress(OSError):
            stamps[path] = Stamp.of(str(path))
    return stamps


def _is_megatrons(dataset: object) -> bool:
    return type(dataset).__module__.startswith("megatron.")
