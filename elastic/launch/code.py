"""The user's code of a job, as the runtime knows it: digests of its files, and an archive."""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from everstep.elastic.protocol.keys import settings_key
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.elastic.store.port import Store


@dataclass(frozen=True, slots=True)
class Code:
    """`digests` are those of the files that the job imports, by name. `archive` is the path at
    which this process and its descendants can read the snapshot of them."""

    digests: Mapping[str, str]
    archive: str

    def save(self, run_dir: Path) -> None:
        """Replace the archive in a run's directory; several processes may do so at once.

        Raises OSError.
        """
        run_dir.mkdir(parents=True, exist_ok=True)
        partial = run_dir / f"{CODE_FILE}.{uuid4().hex}.partial"
        try:
            shutil.copyfile(self.archive, partial)
            partial.replace(run_dir / CODE_FILE)
        finally:
            partial.unlink(missing_ok=True)


def changed_files(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """The names of the files whose digests differ, and of those that only one side has."""
    return [name for name in {**now, **before} if before.get(name) != now.get(name)]


def code_key(job: str) -> str:
    """The key of the digests that all processes of a job must have."""
    return f"{settings_key(job)}/code"


async def stored_digests(store: Store, job: str) -> Mapping[str, str] | None:
    """The digests of the code that a job runs; None if the store has no such job."""
    stored = await store.get(code_key(job))
    return None if stored is None else dict(json.loads(stored))
