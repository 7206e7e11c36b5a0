"""Keeps the opened files and the indexes of Megatron's data sets from one run to the next.

The builder itself runs again. Kept and new processes therefore pass the same barriers, and the
script gets new data set objects, with its own classes and tokenizer.
"""

from __future__ import annotations

from typing import Any

from everstep.trainer.megatron_loop.adapter.in_place.records import Names
from everstep.trainer.megatron_loop.adapter.wrapping import Call


class KeptData:
    """The hooks that remember what a process has read. Attach the same object for each plan."""

    def __init__(self) -> None:
        self._files: dict[str, dict[str, Any]] = {}
        self._indexes: dict[tuple[object, ...], Any] = {}
        self._help: dict[tuple[str, str], dict[str, str]] = {}

    def open_files(self, call: Call) -> None:
        given = dict(call.arguments)
        attributes = vars(dataset := given.pop("self"))
        if not (given["mmap"] and _is_megatrons(dataset)):
            call()
        elif (key := repr(given)) in self._files:
            attributes.update(self._files[key])
        else:
            call()
            self._files[key] = dict(attributes)

    def build_indexes(self, call: Call) -> Any:
        dataset = call.arguments["self"]
        if not _is_megatrons(dataset):  # A subclass might change the indexes in place.
            return call()
        # Megatron's cache on disk has the same key.
        key = dataset.config.path_to_cache, dataset.unique_description_hash
        if key in self._indexes:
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


def _is_megatrons(dataset: object) -> bool:
    return type(dataset).__module__.startswith("megatron.")
