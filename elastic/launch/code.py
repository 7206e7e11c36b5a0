"""The runtime's view of a job's user code: the digests of its files, and an archive of them.

The stored archive has only the names of variables that may be secret. Standby processes get their
values from the agent's memory, and a node that joins later reads the script itself. If that read
fails, or an update changes such a value, recoveries wait for the script to import Megatron.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

from everstep.elastic.linux.readers import Readers
from everstep.elastic.protocol.keys import settings_key
from everstep.elastic.run_files.ownership import check_replaceable
from everstep.elastic.run_files.run_dir import CODE_FILE
from everstep.elastic.store.port import Store


@dataclass(frozen=True, slots=True)
class Code:
    """The digests and the archive of a job's user code."""

    digests: Mapping[str, str]
    """The digest of each file that the job imports, by name."""
    archive: str
    """The path at which this process and its descendants can read the archive of the imported
    files. It is empty in a controller that only records the digests."""
    readers: Readers = field(default_factory=Readers)
    without_secrets: bytes = field(default=b"", repr=False)
    """The archive without the variables that may be secret, if it has any."""

    def stored(self) -> bytes:
        """Return the archive for the run directory. Raises OSError."""
        return self.without_secrets or Path(self.archive).read_bytes()

    def save(self, run_dir: Path) -> None:
        """Replace the archive in a run's directory; several processes may do so at once.

        Raises OSError.
        """
        check_replaceable(run_dir, [CODE_FILE])
        run_dir.mkdir(parents=True, exist_ok=True)
        partial = run_dir / f"{CODE_FILE}.{uuid4().hex}.partial"
        try:
            self.readers.create(partial)
            partial.write_bytes(self.stored())
            partial.replace(run_dir / CODE_FILE)
        finally:
            partial.unlink(missing_ok=True)


def changed_files(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the names of the files that were changed, added or removed."""
    return [name for name in {**now, **before} if before.get(name) != now.get(name)]


def code_key(job: str) -> str:
    """Return the store key of the code digests that all processes of a job must match."""
    return f"{settings_key(job)}/code"


async def stored_digests(store: Store, job: str) -> Mapping[str, str] | None:
    """Return the digests of a running job's code, or None if the store has no such job."""
    stored = await store.get(code_key(job))
    return None if stored is None else dict(json.loads(stored))
