"""Limits on the size, nesting and counts of a user's input, and readers that enforce them.

The limits are far above real use. They turn a wrong path or a runaway generator into a prompt
error, where it would otherwise use up the memory of a login node.
"""

from __future__ import annotations

import json
import os
import re
import select
import stat
import time
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final

from everstep.elastic.checkpoint.paths import is_in_bucket

MIB: Final = 1 << 20

MAX_FILE_BYTES: Final = 8 * MIB
"""The size limit of a job, faults, rules or prompts file, a certificate, or another small file."""
MAX_HF_CONFIG_BYTES: Final = 2 * MIB
"""The size limit of a config.json."""
MAX_INDEX_BYTES: Final = 128 * MIB
"""The size limit of a file with an entry for each tensor or token, such as a safetensors index."""
MAX_HISTORY_BYTES: Final = 64 * MIB
"""The size limit of a file with an entry for each failure: a trace, or the list of bad nodes."""
MAX_SCRIPT_BYTES: Final = 256 * MIB
"""The size limit of a training script, which may be an archive that Python can run."""
MAX_RECORD_BYTES: Final = 256 * MIB
"""The size limit of one JSON line, JSON item or CSV row of a data set."""

MAX_NESTING: Final = 100
MAX_RECORD_NESTING: Final = 500
"""The nesting limit of a data set's records, which may carry syntax trees next to their text."""
MAX_YAML_VALUES: Final = 250_000
"""The limit on the keys, scalars, lists and mappings of a YAML file, with aliases expanded."""
MAX_JSON_VALUES: Final = 5_000_000
"""The limit on the keys and values of a JSON file, or of one record of a data set."""

MAX_LAYERS: Final = 10_000
MAX_EXPERTS: Final = 1_000_000
"""The limit on the number of layers times the experts per layer."""
MAX_DIMENSION: Final = 100_000_000
"""The limit on any other size or count in a config.json."""
MAX_SAMPLED_TOKENS: Final = 1_000_000

PIPE_WRITER_SECONDS: Final = 5.0
"""The time to wait for a process to open a named pipe for writing."""
PIPE_SECONDS: Final = 60.0
"""The time that a pipe or a terminal may take to deliver its content."""
MAX_PROBLEMS: Final = 50
"""The maximum number of validation errors that are reported for one file."""

_JSON_STRING: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?')


class LimitExceeded(ValueError):
    """An input exceeds a limit. The message is one line, with the limit and the remedy."""


def read_limited(path: Path, most_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Read a file or pipe up to a size limit. Raises OSError, or LimitExceeded with its name."""
    is_object = is_in_bucket(path)
    with path.open("rb", 0) if is_object else open(path, "rb", 0, opener=_open_at_once) as file:
        is_regular = is_object or stat.S_ISREG(os.fstat(file.fileno()).st_mode)
        parts = iter(lambda: file.read(MIB), b"") if is_regular else _streamed(file.fileno(), path)
        content = bytearray()
        for part in parts:
            content += part
            if len(content) > most_bytes:
                raise LimitExceeded(
                    f"{path} is larger than the limit of {most_bytes // MIB} MiB. Check that it is "
                    "the right file."
                )
    return bytes(content)


def read_json(path: Path, most_bytes: int = MAX_FILE_BYTES) -> Any:
    """Read and parse a JSON file. Raises OSError, or ValueError with the file's name."""
    content = read_limited(path, most_bytes)
    try:
        return parse_json(content.decode(json.detect_encoding(content), "surrogatepass"))
    except LimitExceeded as error:
        raise LimitExceeded(f"{path}: {error}. Check that it is the right file.") from None
    except ValueError as error:
        raise ValueError(f"{path} is not JSON: {error}") from None


def parse_json(text: str, most_nesting: int = MAX_NESTING) -> Any:
    """Parse a JSON text. Raises the errors of `json.loads`, or LimitExceeded."""
    if len(text) > MAX_JSON_VALUES and _has_too_many_values(text):
        raise too_many_json_values()
    try:
        value = json.loads(text)
    except RecursionError:
        raise too_deep_json(most_nesting) from None
    containers = [value] if isinstance(value, dict | list) else []
    for _ in range(most_nesting):
        containers = [
            inner
            for outer in containers
            for inner in (outer.values() if isinstance(outer, dict) else outer)
            if isinstance(inner, (dict, list))
        ]
        if not containers:
            return value
    raise too_deep_json(most_nesting)


def too_many_json_values() -> LimitExceeded:
    """Return the error for JSON with over MAX_JSON_VALUES values, worded as part of a sentence."""
    return LimitExceeded(f"the JSON has more than the limit of {MAX_JSON_VALUES:,} values")


def too_deep_json(most_nesting: int) -> LimitExceeded:
    """Return the error for JSON nested deeper than `most_nesting`, worded as part of a sentence."""
    return LimitExceeded(f"the JSON is nested deeper than the limit of {most_nesting} levels")


def first_problems(problems: Iterable[str]) -> list[str]:
    """Return the first MAX_PROBLEMS validation errors, and a note if there are more.

    The other errors are not computed, because each may involve a search for a similar name.
    """
    lines = list(islice(problems, MAX_PROBLEMS + 1))
    if len(lines) > MAX_PROBLEMS:
        lines[-1] = f"There are more problems than these {MAX_PROBLEMS}."
    return lines


def _has_too_many_values(text: str) -> bool:
    """Return whether a JSON text has too many values, without parsing it.

    Parsing would take tens of bytes of memory per value.
    """

    def separators(part: str) -> int:
        # Each key or value but the first follows one of these.
        return sum(map(part.count, ",:[{"))

    if separators(text) <= MAX_JSON_VALUES:
        return False
    return separators(_JSON_STRING.sub("", text, count=MAX_JSON_VALUES)) > MAX_JSON_VALUES


def _open_at_once(path: str, flags: int) -> int:
    # Opening a named pipe would otherwise wait forever for a writer.
    return os.open(path, flags | os.O_NONBLOCK)


def _streamed(descriptor: int, path: Path) -> Iterator[bytes]:
    """Yield the content of a pipe or a device file until it ends."""
    waiting = select.poll()
    waiting.register(descriptor, select.POLLIN)
    deadline = time.monotonic() + PIPE_SECONDS
    while time.monotonic() < deadline:
        is_ready = bool(waiting.poll(1000 * PIPE_WRITER_SECONDS))
        try:
            part = os.read(descriptor, MIB)
        except BlockingIOError:
            continue  # There is a writer, which has nothing yet.
        if part:
            yield part
        elif is_ready:
            return
        else:
            raise LimitExceeded(f"{path} is a pipe that no process writes to. Give a file instead.")
    raise LimitExceeded(
        f"{path} has not ended within the limit of {PIPE_SECONDS:g} s. Write it to a file first."
    )
