"""Reading and writing the JSONL files of a run.

A process may end, or a disk may fill up, in the middle of a line, so the last line can be torn.
Readers skip a torn line, and the next append removes it first. A last line that lacks only its line
break is complete, and gets one. Any other invalid line was damaged by something else. It is
reported, and the reader's caller decides how to proceed.

A failed file system can leave gigabytes of zeros without a line break. Readers take such a line in
pieces of `MAX_LINE_BYTES`, which count as damaged.

The file is opened separately for each appended line. An error that the system reports only on
close, as network file systems and quotas do, therefore belongs to that line. A deleted file or
directory is also recreated with the next line.

NFS has no atomic append, so the last line of a dropped leader may overwrite a few others.
"""

from __future__ import annotations

import contextlib
import errno
import io
import json
import math
import os
import re
from collections.abc import Callable, Iterator
from functools import cache
from itertools import islice
from pathlib import Path
from types import NoneType
from typing import Any, BinaryIO, TypeVar, cast, get_args

import msgspec

from everstep.elastic.protocol.journal.encoding import ENTRY_DECODER, entry_from_json
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.run_files.ownership import is_ours

Record = TypeVar("Record")
OpenFile = Callable[[Path], io.RawIOBase]
"""A function that opens a file unbuffered for reading and writing, and creates it if needed."""

DICTS: tuple[type, ...] = (dict, dict[str, Any])
"""The Python types as which any JSON object in a JSON Lines file can be read."""
RECENT_LINES = 200
"""How far from the end of a file a line may be out of order. A leader that stalled in a write can
append its line after those of its successor."""
MAX_LINE_BYTES = 64 << 20
"""The length from which a line is damaged. The longest real lines are the plans of large jobs."""
_BLOCK_BYTES = 64 << 10
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
_DECODER = msgspec.json.Decoder()


class DamagedFile(ValueError):
    """A file or one of its lines is invalid. The message names both."""


def _refuse(damage: DamagedFile) -> None:
    raise damage


def too_long(where: str) -> DamagedFile:
    """Return the error for a line that has no end within `MAX_LINE_BYTES`."""
    return DamagedFile(
        f"{where}: This line is longer than {MAX_LINE_BYTES >> 20} MiB, so the file is damaged. "
        "Remove the line, or restore the file from a copy."
    )


def lines_forward(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines from a file's position on. One that is too long comes in pieces."""
    while line := file.readline(MAX_LINE_BYTES):
        yield line
        if len(line) < MAX_LINE_BYTES and not line.endswith(b"\n"):
            # The line is still being written, and its rest would look like a damaged one.
            return


@cache
def decoder_of(kind: type) -> msgspec.json.Decoder[Any]:
    """Return the fast decoder of ordinary lines, which skips the fields that `kind` lacks."""
    return ENTRY_DECODER if kind is JournalEntry else msgspec.json.Decoder(kind)


def read_lines(
    path: Path,
    kind: type[Record],
    on_damage: Callable[[DamagedFile], None] = _refuse,
    start: int = 0,
    stop: float = math.inf,
) -> Iterator[tuple[int, Record]]:
    """Yield the lines of a file as `kind` (a struct or `dict`), with line numbers from 1.

    Blank lines and a torn last line are skipped, and a missing file has no lines. `on_damage` is
    called for any other invalid line. By default it raises DamagedFile. Only the lines that begin
    between the offsets `start` and `stop` are read and counted.
    """
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return
    decode = decoder_of(cast(type, kind)).decode
    with file:
        offset = file.seek(start) if start else 0
        for number, line in enumerate(lines_forward(file), start=1):
            if offset >= stop:
                return
            try:
                record = decode(line)
            except (ValueError, RecursionError):
                pass  # `parse` accepts more, and says what is wrong.
            else:
                offset += len(line)
                yield number, record
                continue
            where = f"{path}, byte {offset}" if start else f"{path}, line {number}"
            if len(line) == MAX_LINE_BYTES and not line.endswith(b"\n"):
                on_damage(too_long(where))
                if not path.is_file():
                    return  # A device such as /dev/zero has no next line.
                offset = _skip_line(file)
                continue
            offset += len(line)
            text = line.rstrip()
            if not text:
                continue
            try:
                record = parse(text, kind, where)
            except DamagedFile as damage:
                if line.endswith(b"\n"):
                    on_damage(damage)
                continue
            yield number, record


def _skip_line(file: BinaryIO) -> int:
    """Move past the rest of the current line, and return the new offset."""
    while True:
        piece = file.readline(_BLOCK_BYTES)
        if not piece or piece.endswith(b"\n"):
            return file.tell()


def lines_backward(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield the lines of a file from the last to the first, each with its offset.

    One that is too long comes in pieces.
    """
    end = file.seek(0, os.SEEK_END)
    size = _BLOCK_BYTES
    while end:
        start = file.seek(max(0, end - size))
        lines = io.BytesIO(file.read(end - start)).readlines()
        # Another process may have cut the file meanwhile.
        end = start + sum(map(len, lines))
        whole = lines[1:] if start else lines
        if not whole and size >= MAX_LINE_BYTES:
            whole = lines
        elif not whole:
            size *= 2
        for line in reversed(whole):
            end -= len(line)
            yield end, line


def read_backward(path: Path, kind: type[Record]) -> Iterator[Record]:
    """Yield the valid lines of a file as `kind`, newest first. A missing file has none."""
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        for _, line in lines_backward(file):
            with contextlib.suppress(DamagedFile):
                yield parse(line, kind, "")


def start_of_recent(file: BinaryIO, is_skipped: Callable[[bytes], bool]) -> int:
    """Return the offset of a file's last `RECENT_LINES` lines, not counting the skipped ones."""
    offsets = (offset for offset, line in lines_backward(file) if not is_skipped(line))
    return next(islice(offsets, RECENT_LINES - 1, None), 0)


def parse(text: bytes, kind: type[Record], where: str) -> Record:
    """Parse a JSON object as `kind`: a struct, `JournalEntry` for any event, or `dict`.

    Raises DamagedFile, whose message starts with `where`.
    """
    if kind is JournalEntry:
        return cast("Record", _parse_entry(text, where))
    try:
        record = _decode(text)
    except json.JSONDecodeError as error:
        raise DamagedFile(
            f"{where}: This is not JSON (line {error.lineno}, column {error.colno}: {error.msg})."
        ) from None
    except (ValueError, RecursionError) as error:
        raise DamagedFile(f"{where}: This is not JSON ({error}).") from None
    if not isinstance(record, dict):
        raise DamagedFile(f"{where}: Expected a JSON object, but found a {type(record).__name__}.")
    if kind in DICTS:
        return cast("Record", record)
    try:
        return msgspec.convert(record, kind)
    except msgspec.ValidationError as error:
        assert issubclass(kind, msgspec.Struct), "Conversion to a dict cannot fail."
        # The message of msgspec ends with the name of the field.
        name = re.findall(r"\w+", str(error))[-1]
        (field,) = (info for info in msgspec.structs.fields(kind) if info.name == name)
        options = get_args(field.type) or (field.type,)
        allowed = " or ".join(option.__name__ for option in options if option is not NoneType)
        found = repr(record[name]) if name in record else "missing"
        raise DamagedFile(
            f"{where}: The field {name} must be {allowed}, but it is {found}."
        ) from None


def _parse_entry(text: bytes, where: str) -> JournalEntry:
    try:
        return ENTRY_DECODER.decode(text)
    except (ValueError, RecursionError):
        # The event is unknown, or the line is damaged.
        fields = parse(text, dict[str, Any], where)
    try:
        return entry_from_json(fields)
    except ValueError as error:
        raise DamagedFile(f"{where}: This is not a journal entry ({error}).") from None


def read_journal(run_dir: Path) -> Iterator[JournalEntry]:
    """Yield the entries of a run's journal, skipping damaged lines. Raises OSError."""
    lines = read_lines(run_dir / "journal.jsonl", JournalEntry, on_damage=lambda _: None)
    return (entry for _, entry in lines)


def read_summary(run_dir: Path) -> dict[str, Any]:
    """Return the summary of a run, or {} if it is missing, unreadable or the user's."""
    path = run_dir / "summary.json"
    try:
        if not is_ours(run_dir, path.name):
            return {}
        return parse(path.read_bytes(), dict[str, Any], str(path))
    except (OSError, DamagedFile):
        return {}


def open_file(path: Path) -> io.RawIOBase:
    """Open a file for a `LineFile` or for `replace_file`, and create its directory if needed."""
    # A dropped leader's write may arrive after its successor's lines, and must not land on them.
    flags = _FLAGS | os.O_APPEND if path.suffix == ".jsonl" else _FLAGS
    try:
        descriptor = os.open(path, flags, 0o666)
    except FileNotFoundError:
        path.parent.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(path, flags, 0o666)
    return io.FileIO(descriptor, "r+")


class LineFile:
    """A file to which whole lines are appended, and whose last lines can be removed."""

    def __init__(self, path: Path, open_file: OpenFile = open_file) -> None:
        self._path = path
        self._open_file = open_file
        self._failed_at: int | None = None

    def append(self, line: bytes) -> None:
        """Append a line, which must end with a line break.

        Raises OSError if the line was not written completely. The caller must then append the same
        line again, or stop using this object.
        """
        with self._open_file(self._path) as file:
            if self._failed_at is not None and _ends_with_part(file, self._failed_at, line):
                file.truncate(self._failed_at)
            else:
                _repair_end(file)
            self._failed_at = file.seek(0, os.SEEK_END)
            _write(file, line)
        self._failed_at = None

    def cut_before(self, is_first: Callable[[bytes], bool]) -> bytes:
        """Remove the first recent line for which `is_first` is true, and all lines after it.

        Returns that line, or b"" if there is none. Raises OSError, in which case either all of
        these lines or none are removed.
        """
        with self._open_file(self._path) as file:
            reader = io.BufferedReader(file)
            end = reader.seek(start_of_recent(reader, is_first))
            for line in lines_forward(reader):
                if is_first(line):
                    break
                end += len(line)
            else:
                # Another leader may have appended since.
                return b""
            reader.detach()
            file.truncate(end)
        return line


def replace_file(path: Path, content: bytes, open_file: OpenFile = open_file) -> None:
    """Replace a file atomically. Raises OSError, in which case the file is unchanged."""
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
    """Write all of `content`, even if the system accepts only part of it per call."""
    left = memoryview(content)
    while left:
        written = file.write(left)
        if not written:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        left = left[written:]


def _ends_with_part(file: io.RawIOBase, offset: int, line: bytes) -> bool:
    """Return whether all that follows `offset` is left from a failed write of `line`."""
    file.seek(offset)
    rest = file.read(len(line) + 1)
    if not rest or len(rest) > len(line):
        return False
    # A file system may have extended the file without storing the bytes.
    return all(found in (0, written) for found, written in zip(rest, line, strict=False))


def _repair_end(file: io.RawIOBase) -> None:
    """Remove a torn last line, or add the line break that a complete one lacks."""
    size = file.seek(0, os.SEEK_END)
    if size == 0:
        return
    file.seek(size - 1)
    if file.read(1) == b"\n":
        return
    reader = io.BufferedReader(file)
    pieces = lines_backward(reader)
    _, last = next(pieces)
    start = next((offset + len(line) for offset, line in pieces if line.endswith(b"\n")), 0)
    reader.detach()
    try:
        parse(last, dict, "")
    except DamagedFile:
        file.truncate(start)
    else:
        file.seek(0, os.SEEK_END)
        _write(file, b"\n")


def _decode(text: bytes) -> object:
    try:
        return _DECODER.decode(text)
    except (msgspec.DecodeError, UnicodeDecodeError):
        # msgspec rejects the NaN and Infinity that other writers use.
        return json.loads(text)
