"""A cache of a run's statistics, so that a long run need not be read from the start.

A reader that has read many bytes saves the statistics and its position in the run directory, and
the leader runs such a reader itself. The cache file is not a stable format. It is valid only for
the exact code that wrote it, and only while the run's files still contain the last bytes read.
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
from everstep.elastic.run_files.run_dir import STATS_CACHE
from everstep.elastic.run_files.run_reader import Position, RunReader

WORTH_BYTES = 5_000_000
"""The number of new bytes in the run's files after which the cache of statistics is rewritten.
Reading them takes about 0.1 s."""
_SOURCES = sorted(
    [*Path(__file__).parent.glob("*.py"), *Path(journal.__file__).parent.glob("*.py")]
)
# Hash the sources at import, because an upgrade may replace them while the process runs.
_CODE = xxh3_64(b"".join(map(Path.read_bytes, _SOURCES)))


class CachedStats:
    """A reader of a run's statistics that starts from a cache file in the run directory.

    `cached_bytes` says how many bytes of the journal and steps.jsonl the cache covers.
    """

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / STATS_CACHE
        self._reader, self._stats = RunReader(run_dir), JobStats()
        with suppress(OSError):
            content = memoryview(self._path.read_bytes())
            if content[:8] == xxh3_64_digest(content[8:], _CODE.intdigest()):
                kind = tuple[Position, JobStats]
                start, stats = msgspec.msgpack.decode(content[8:], type=kind, dec_hook=_decoded)
                if (reader := RunReader(run_dir, start)).position == start:
                    self._reader, self._stats = reader, stats
        self.cached_bytes = sum(offset for offset, _ in self._reader.position.ends)

    def read(self, now: float) -> JobStats:
        """Read new journal and step lines, and return the statistics. Raises NewerJournal."""
        for batch in self._reader.batches():
            self._stats.add_batch(batch, now)
        position = self._reader.position
        if (read := sum(offset for offset, _ in position.ends)) > self.cached_bytes + WORTH_BYTES:
            self.cached_bytes = read
            content = msgspec.msgpack.encode((position, self._stats), enc_hook=_encoded)
            with suppress(OSError):
                replace_file(self._path, xxh3_64_digest(content, _CODE.intdigest()) + content)
        return self._stats


def _encoded(value: deque[Any] | array[float]) -> object:
    return (list(value), value.maxlen) if isinstance(value, deque) else value.tobytes()


def _decoded(kind: Any, value: Any) -> object:
    if get_origin(kind) is deque:
        return deque((msgspec.convert(item, *get_args(kind)) for item in value[0]), value[1])
    return array("d", value) if kind is array else kind(value)
