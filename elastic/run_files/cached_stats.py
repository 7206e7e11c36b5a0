"""The figures of a long run, without reading all of it again.

Whoever has read much leaves figures and position in the run's directory, and the leader sees to it
that somebody does. That file is no stored format: it counts only for the very code that wrote it,
and while the run's files still have what was read last.
"""

from __future__ import annotations

from array import array
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any, get_args, get_origin

import msgspec
from xxhash import xxh3_64, xxh3_64_digest

from everstep.elastic.protocol import journal
from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.lines import replace_file
from everstep.elastic.run_files.run_dir import FIGURES
from everstep.elastic.run_files.run_reader import Position, RunReader

WORTH_BYTES = 5_000_000
"""So much takes a tenth of a second to read."""
_SOURCES = sorted(
    [*Path(__file__).parent.glob("*.py"), *Path(journal.__file__).parent.glob("*.py")]
)
# Read at once: the files may be replaced under a process that runs.
_CODE = xxh3_64(b"".join(map(Path.read_bytes, _SOURCES)))


class CachedStats:
    """Those of the run in a directory. `cached_bytes` of its files need not be read."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / FIGURES
        self._reader, self._figures = RunReader(run_dir), JobStats()
        with suppress(OSError):
            content = memoryview(self._path.read_bytes())
            if content[:8] == xxh3_64_digest(content[8:], _CODE.intdigest()):
                kind = tuple[Position, JobStats]
                start, figures = msgspec.msgpack.decode(content[8:], type=kind, dec_hook=_decoded)
                if (reader := RunReader(run_dir, start)).position == start:
                    self._reader, self._figures = reader, figures
        self.cached_bytes = sum(offset for offset, _ in self._reader.position.ends)

    def read(self, now: float) -> JobStats:
        """The figures with all that is new. Raises NewerJournal."""
        for batch in self._reader.batches():
            self._figures.add_batch(batch, now)
        position = self._reader.position
        if (read := sum(offset for offset, _ in position.ends)) > self.cached_bytes + WORTH_BYTES:
            self.cached_bytes = read
            content = msgspec.msgpack.encode((position, self._figures), enc_hook=_encoded)
            with suppress(OSError):
                replace_file(self._path, xxh3_64_digest(content, _CODE.intdigest()) + content)
        return self._figures


def _encoded(value: deque[Any] | array[float]) -> object:
    return (list(value), value.maxlen) if isinstance(value, deque) else value.tobytes()


def _decoded(kind: Any, value: Any) -> object:
    if get_origin(kind) is deque:
        return deque((msgspec.convert(each, *get_args(kind)) for each in value[0]), value[1])
    return array("d", value) if kind is array else kind(value)
