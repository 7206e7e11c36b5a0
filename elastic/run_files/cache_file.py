"""A file in which a reader of a run's files keeps its results, so that the next one reads on.

It is not a stable format, and is valid only for the exact code that wrote it. Any process may write
it at any time. If two get in each other's way, the checksum fails, and the files are read again.
"""

from __future__ import annotations

import os
from array import array
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar, get_args, get_origin

import msgspec
from xxhash import xxh3_64_digest, xxh3_64_hexdigest, xxh3_64_intdigest

from everstep.elastic.linux.any_user import user_cache
from everstep.elastic.run_files.lines import replace_file

Content = TypeVar("Content")
_SOURCES = sorted(
    path
    for package in ("run_files", "metrics", "protocol/journal")
    for path in (Path(__file__).parents[1] / package).glob("*.py")
)
# Hash the sources at import, because an upgrade may replace them while the process runs.
_CODE = xxh3_64_intdigest(b"".join(map(Path.read_bytes, _SOURCES)))


def cache_path(run_dir: Path, name: str) -> Path:
    """Return this version's file of a cache, which a command of another version leaves alone."""
    return run_dir / f"{name}.{_CODE:016x}.cache"


def own_cache_path(run_dir: Path, name: str) -> Path:
    """Return the file of a cache for a user who may not write into the run directory."""
    run = xxh3_64_hexdigest(os.fsencode(run_dir.resolve()))
    return user_cache() / "runs" / f"{name}.{run}.cache"


def read_cache(path: Path, kind: type[Content]) -> Content | None:
    """Return the content of a cache file, or None if it is missing or invalid."""
    with suppress(OSError, msgspec.ValidationError):
        stored = memoryview(path.read_bytes())
        if stored[:8] == xxh3_64_digest(stored[8:], _CODE):
            return msgspec.msgpack.decode(stored[8:], type=kind, dec_hook=_decoded)
    return None


def write_cache(path: Path, content: object) -> bool:
    """Replace a cache file, and return whether that was possible."""
    with suppress(OSError, UnicodeEncodeError):
        encoded = msgspec.msgpack.encode(content, enc_hook=_encoded)
        replace_file(path, xxh3_64_digest(encoded, _CODE) + encoded)
        return True
    return False


def _encoded(value: deque[Any] | array[float]) -> object:
    return (list(value), value.maxlen) if isinstance(value, deque) else value.tobytes()


def _decoded(kind: Any, value: Any) -> object:
    if get_origin(kind) is deque:
        return deque((msgspec.convert(item, *get_args(kind)) for item in value[0]), value[1])
    return array("d", value) if kind is array else kind(value)
