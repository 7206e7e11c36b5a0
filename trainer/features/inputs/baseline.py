"""The inputs with which a job began to train, and the ranks' agreement on what has changed since.

Only rank 0's values are recorded, so only rank 0 can tell an edit from a value that differs from
rank to rank. The record is a file in the run directory, one for each start and each update.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Collection
from functools import cached_property
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from everstep.elastic.protocol.updates import Update
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.output import say
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import in_background
from everstep.trainer.base.refusal import MustNotTrain
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.features.inputs.values import Values, changed, describe

STORAGE_SECONDS: Final = 5.0
"""How long rank 0 waits for the record. A recovery from memory must not depend on storage."""
_KEY: Final = "inputs"
T = TypeVar("T")


class Baseline:
    """The recorded inputs, in named parts. `store` is that of the full replicas."""

    def __init__(self, assignment: RankContext, store: SignedStore) -> None:
        self._assignment = assignment
        self._store = store
        self.decides = assignment.rank == 0
        self._is_update = assignment.megatron.trial is not None
        self._must_write = self.decides and self._is_update
        self._new: dict[str, Values] = {}
        if self.decides:
            store.set(_KEY, zlib.compress(msgspec.json.encode(self._read())))

    @property
    def is_new(self) -> bool:
        """Whether this is rank 0, and the job has not yet trained with its command."""
        return self._must_write

    @cached_property
    def _old(self) -> dict[str, Values]:
        return msgspec.json.decode(zlib.decompress(self._store.get(_KEY)), type=dict[str, Values])

    def compare(self, part: str, values: Values) -> list[str]:
        """Take in the present values of a part, and return the names of those that differ."""
        self._new[part] = values
        return changed(self._old.get(part, {}), values)

    def keep(self, part: str, names: Collection[str]) -> Values:
        """Return the old values of those `names` that rank 0 passes too. An update keeps none."""
        if self._is_update:
            self.warn(part, names)
            return {}
        key = f"{_KEY}: {part}"
        if self.decides:
            self._store.set(key, msgspec.json.encode(list(names)))
            remedy = "To change that, run `everstep update`"
            self._say(part, names, f"The job keeps what it has trained with. {remedy}")
        elif names:
            edited = msgspec.json.decode(self._store.get(key), type=set[str])
            names = edited.intersection(names)
        return {name: self._old[part][name] for name in names}

    def warn(self, part: str, names: Collection[str]) -> None:
        """Say that the job adopts the new values of `names`."""
        self._say(part, names, "The job continues with that")

    def refuse(self, part: str, names: Collection[str]) -> None:
        """Raise MustNotTrain if there are `names`, unless the ranks only save or try an update."""
        if self._is_update:
            self.warn(part, names)
        elif names and self.decides and not self._assignment.megatron.saves_first:
            raise MustNotTrain(
                f"The job's inputs changed while it ran: {self._describe(part, names)}. Undo that "
                "unless you want to train with it, and start the job again"
            )

    def training_begins(self) -> None:
        """Record the inputs, if this is the first plan that trains with the job's command."""
        if not self._must_write:
            return
        path = self._path(self._assignment.megatron.command)

        try:
            _in_time(lambda: replace_file(path, msgspec.json.encode(self._new)))
        except OSError as error:
            _warn_of_record(path, error)

    def _read(self) -> dict[str, Values]:
        megatron_part = self._assignment.megatron
        path = self._path(megatron_part.update)
        try:
            return msgspec.json.decode(_in_time(path.read_bytes), type=dict[str, Values])
        except (FileNotFoundError, msgspec.DecodeError) as error:
            self._must_write = True
            if megatron_part.holders:
                _warn_of_record(path, error)
        except OSError as error:
            _warn_of_record(path, error)
        return {}

    def _path(self, update: Update | None) -> Path:
        # Each start has a new token.
        command = f"{self._assignment.spec.token} {update.id if update else ''}"
        digest = hashlib.sha256(command.encode()).hexdigest()[:16]
        return self._assignment.logs / f"inputs-{digest}.json"

    def _describe(self, part: str, names: Collection[str]) -> str:
        return describe(names, self._old[part], self._new[part])

    def _say(self, part: str, names: Collection[str], outcome: str) -> None:
        if names and self.decides:
            when = "With the update" if self._is_update else "WARNING: In this run of the script"
            say(f"{when}, {self._describe(part, names)}. {outcome}.")


def _in_time(access: Callable[[], T]) -> T:
    return in_background(access, "inputs").result(STORAGE_SECONDS)


def _warn_of_record(path: Path, error: Exception) -> None:
    say(
        f"WARNING: A recovery cannot notice edited flags or data without {path} "
        f"({error!r}). Keep the run directory on storage that all nodes reach."
    )
