"""Files of lines, each of them a JSON object: how a run's files are read and written.

A process may end, or a disk be full, in the middle of a line. So only the last line can be torn,
and it has no use: readers leave it out, and whoever appends next cuts it off first. A last line
that lacks only its line break is whole, and gets one. Any other line that cannot be used was
damaged by something else: it is named, and the reader's caller decides what to do without it.

Each line is appended with the file opened for it alone, so that an error that the system reports as
late as at the end of writing, as it does for network file systems and quotas, is that line's own;
and a file or a directory that somebody removed is there again with the next line.
"""

from __future__ import annotations

import contextlib
import errno
import io
import json
import os
import re
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from types import NoneType
from typing import Any, TypeVar, cast, get_args

import msgspec

from everstep.elastic.protocol.journal.encoding import ENTRY_DECODER, entry_from_json
from everstep.elastic.protocol.journal.entry import JournalEntry

Record = TypeVar("Record")
OpenFile = Callable[[Path], io.RawIOBase]
"""Opens a file, made if necessary, for reading and writing, unbuffered."""

DICTS: tuple[type, ...] = (dict, dict[str, Any])
"""What any object is."""
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
_DECODER = msgspec.json.Decoder()


class DamagedFile(ValueError):
    """A file or one of its lines cannot be used; the message names both."""


def _refuse(damage: DamagedFile) -> None:
    raise damage


def read_lines(
    path: Path, kind: type[Record], on_damage: Callable[[DamagedFile], None] = _refuse
) -> Iterator[tuple[int, Record]]:
    """The lines of a file with their numbers from 1, lazily, each as `kind`: a struct or `dict`.

    Blank lines and a torn last one are left out, and a file that does not exist has no lines.
    `on_damage` is called for any other line that cannot be used; by default it is raised.
    """
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return
    with file:
        for number, line in enumerate(file, start=1):
            text = line.rstrip()
            if not text:
                continue
            try:
                record = parse(text, kind, f"{path}, line {number}")
            except DamagedFile as damage:
                if line.endswith(b"\n"):
                    on_damage(damage)
                continue
            yield number, record


def parse(text: bytes, kind: type[Record], where: str) -> Record:
    """A JSON object as `kind`: a struct, `JournalEntry` for any event, or `dict`.

    Raises DamagedFile, which names `where`.
    """
    if kind is JournalEntry:
        return cast("Record", _parse_entry(text, where))
    try:
        record = _decode(text)
    except json.JSONDecodeError as error:
        raise DamagedFile(
            f"{where}: not JSON (line {error.lineno}, column {error.colno}: {error.msg})"
        ) from None
    except (ValueError, RecursionError) as error:
        raise DamagedFile(f"{where}: not JSON ({error})") from None
    if not isinstance(record, dict):
        raise DamagedFile(f"{where}: holds a {type(record).__name__}, not an object")
    if kind in DICTS:
        return cast("Record", record)
    try:
        return msgspec.convert(record, kind)
    except msgspec.ValidationError as error:
        assert issubclass(kind, msgspec.Struct), "any object is a dict"
        # The message of msgspec ends with the name of the field.
        name = re.findall(r"\w+", str(error))[-1]
        (field,) = (each for each in msgspec.structs.fields(kind) if each.name == name)
        kinds = [each for each in get_args(field.type) or (field.type,) if each is not NoneType]
        allowed = " or ".join(each.__name__ for each in kinds)
        found = repr(record[name]) if name in record else "nothing"
        raise DamagedFile(f"{where}: field {name} must be {allowed}, found {found}") from None


def _parse_entry(text: bytes, where: str) -> JournalEntry:
    try:
        return ENTRY_DECODER.decode(text)
    except (ValueError, RecursionError):
        # The event is unknown, or the line is damaged.
        fields = parse(text, dict[str, Any], where)
    try:
        return entry_from_json(fields)
    except msgspec.ValidationError as error:
        raise DamagedFile(f"{where}: not a journal entry ({error})") from None


def read_journal(run_dir: Path) -> Iterator[JournalEntry]:
    """Yield the entries of a run's journal, skipping damaged lines. Raises OSError."""
    lines = read_lines(run_dir / "journal.jsonl", JournalEntry, on_damage=lambda _: None)
    return (entry for _, entry in lines)


def read_summary(run_dir: Path) -> dict[str, Any]:
    """The summary of a run; {} if it has none, or none that can be read."""
    path = run_dir / "summary.json"
    try:
        return parse(path.read_bytes(), dict[str, Any], str(path))
    except (OSError, DamagedFile):
        return {}


def open_file(path: Path) -> io.RawIOBase:
    """Open a file for a LineFile, or for `replace_file`; its directory is made if necessary."""
    try:
        descriptor = os.open(path, _FLAGS, 0o644)
    except FileNotFoundError:
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, _FLAGS, 0o644)
    return io.FileIO(descriptor, "r+")


class LineFile:
    """A file to which whole lines are appended, and from whose end lines may be taken back."""

    def __init__(self, path: Path, open_file: OpenFile = open_file) -> None:
        self._path = path
        self._open_file = open_file
        self._failed_at: int | None = None

    def append(self, line: bytes) -> None:
        """Append a line, which ends with a line break.

        Raises OSError if it was not written, or not all of it: then it must come again, or be given
        up with this object.
        """
        with self._open_file(self._path) as file:
            if self._failed_at is None:
                _mend_end(file)
            elif self._failed_at < file.seek(0, os.SEEK_END):
                file.truncate(self._failed_at)
            self._failed_at = file.seek(0, os.SEEK_END)
            _write(file, line)
        self._failed_at = None

    def cut_before(self, is_first: Callable[[bytes], bool]) -> None:
        """Remove the first line for which `is_first` holds, and all behind it.

        Raises OSError; then none of them is removed, or all are.
        """
        with self._open_file(self._path) as file:
            end = 0
            reader = io.BufferedReader(file)
            for line in reader:
                if is_first(line):
                    break
                end += len(line)
            reader.detach()
            file.truncate(end)


def replace_file(path: Path, content: bytes, open_file: OpenFile = open_file) -> None:
    """Write a file that nobody sees in part. Raises OSError, and then it is as it was."""
    partial = path.with_name(f"{path.name}.partial")
    try:
        with open_file(partial) as file:
            file.truncate(0)
            _write(file, content)
        partial.replace(path)
    except OSError:
        with contextlib.suppress(OSError):
            partial.unlink()
        raise


def _write(file: io.RawIOBase, content: bytes) -> None:
    """Write all of it: the system may take a part without an error."""
    left = memoryview(content)
    while left:
        written = file.write(left)
        if not written:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        left = left[written:]


def _mend_end(file: io.RawIOBase) -> None:
    """Cut off a torn last line, or give a whole one its line break."""
    size = file.seek(0, os.SEEK_END)
    if size == 0:
        return
    file.seek(size - 1)
    if file.read(1) == b"\n":
        return
    file.seek(0)
    reader = io.BufferedReader(file)
    (last,) = deque(reader, maxlen=1)
    reader.detach()
    try:
        parse(last, dict, "")
    except DamagedFile:
        file.truncate(size - len(last))
    else:
        file.seek(0, os.SEEK_END)
        _write(file, b"\n")


def _decode(text: bytes) -> object:
    try:
        return _DECODER.decode(text)
    except (msgspec.DecodeError, UnicodeDecodeError):
        # It refuses the NaN and Infinity that other writers use.
        return json.loads(text)
