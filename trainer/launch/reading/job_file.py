"""A job file that may have been edited since its job started (`--join`, `everstep upgrade`)."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.launch.joining import started_file
from everstep.elastic.launch.stored_job import Notify
from everstep.trainer.config.earlier_releases import upgraded
from everstep.trainer.config.file import explained, load_settings, read_settings, with_overrides
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.short_job import OF_THIS_HOST, ShortJob, is_short, short_job


@dataclass(frozen=True, slots=True)
class JobFile:
    """A job file's settings, unvalidated, so that an invalid edit does not hide the running job.

    Methods raise ConfigError.
    """

    path: Path
    settings: dict[str, Any]

    @classmethod
    def read(cls, path: Path, overrides: Sequence[str] = ()) -> Self:
        """Read a file with its overrides."""
        return cls(path, with_overrides(read_settings(path), overrides))

    @property
    def job(self) -> str:
        """The job's name."""
        return str(self.settings.get("job") or self.loaded().job)

    @property
    def store(self) -> StoreConfig:
        """The job's store."""
        with explained(str(self.path)):
            return StoreConfig.model_validate(self.settings.get("store", {}))

    @property
    def shared(self) -> bytes:
        """The settings that all processes must agree on, as JSON."""
        shared = {name: it for name, it in self.settings.items() if name not in OF_THIS_HOST}
        return json.dumps(shared).encode()

    def loaded(self) -> RunConfig | ShortJob:
        """Validate the settings, without reading the script."""
        load = short_job if is_short(self.settings) else load_settings
        return load(self.settings, str(self.path))

    def changes_since(self, shared: bytes) -> dict[str, Any]:
        """Return the new value of each setting that differs from `shared`, or None if removed."""
        old, new = (dict(_dotted(json.loads(each))) for each in (shared, self.shared))
        return {name: new.get(name) for name in sorted(old | new) if old.get(name) != new.get(name)}

    def needs_stop(self, problem: str) -> ValueError:
        """Return the error for a change that only a stopped job can take."""
        return ValueError(
            f"{problem}. Revert the change, or run `everstep stop {self.path} --save` and upgrade "
            "again."
        )

    def refuse_any(self, fixed: Sequence[str]) -> None:
        """Raise ValueError if there are changed settings that are `fixed` while a job runs."""
        if fixed:
            raise self.needs_stop(f"A running job cannot change {', '.join(fixed)}")

    def as_started(self, notify: Notify) -> Self:
        """Return the file that the running job started with, or this one if none is running."""
        from everstep.elastic.launch.serve import reached

        async def ask() -> bytes | None:
            async with reached(self.store, Path(os.devnull), notify) as store:
                return await started_file(store, self.job, self.shared, notify)

        started = asyncio.run(ask()) if self.store.endpoints else None
        if started is None or not (changes := self.changes_since(started)):
            return self
        notify(
            f"{self.path} has changed since job {self.job} started ({', '.join(changes)}). This "
            "process joins with the running job's settings, including its updates."
        )
        own = {name: it for name, it in self.settings.items() if name in OF_THIS_HOST}
        return replace(self, settings=upgraded(json.loads(started)) | own)


def _dotted(settings: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in settings.items():
        if isinstance(value, dict):
            yield from _dotted(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value
