"""Streams the documents of an input file in any supported format, in bounded memory."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, Final, TextIO

from everstep.elastic.config.limits import (
    MAX_JSON_VALUES,
    MAX_RECORD_BYTES,
    MAX_RECORD_NESTING,
    MIB,
    LimitExceeded,
    parse_json,
    too_deep_json,
    too_many_json_values,
)
from everstep.trainer.tools.data.builder.messages import MESSAGES, RECORD_KEYS, InvalidChat, chat_of
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.formats import HEAD_BYTES, KINDS, InputFile, source_of

PIECE: Final = 1 << 18
"""The number of characters that are read and tokenized at once."""
NO_TEXT: Final = re.compile("[\0\udc80-\udcff]")
BOM: Final = "\ufeff"
"""The byte-order mark, which concatenated files also have in the middle."""
TOO_LONG: Final = f"the record is longer than the limit of {MAX_RECORD_BYTES // MIB} MiB"
CHAT_KINDS: Final = ("jsonl", "json", "parquet")
FIRST_RECORDS: Final = 20
"""The number of records that are read to detect whether a file has texts or conversations."""


@dataclass(frozen=True, slots=True)
class Broken:
    """A record of an input file that cannot be used, with a description of the `problem`.

    `byte` is the record's offset in the file, from which the error message computes the line
    number. `remedy` is set only if the cause lies outside the record, and --skip-broken then does
    not skip the record.
    """

    problem: str
    byte: int | None = None
    remedy: str | None = None

    def message(self, path: Path) -> str:
        """Return the full error message, with the file, the line and the remedy."""
        line = "" if self.byte is None else f"line {_lines_before(path, self.byte) + 1}, "
        remedy = self.remedy or "Fix the input, or skip invalid records with --skip-broken."
        return f"{path}, {line}{self.problem.rstrip('.')}. {remedy}"


@dataclass(frozen=True, slots=True)
class Conversation:
    """The unvalidated messages, tools and system prompt of a record, with its place in the file."""

    messages: list[Any]
    tools: Any
    system: Any
    place: str
    byte: int | None = None

    def broken(self, problem: str, remedy: str | None = None) -> Broken:
        """Return a `Broken` record that reports `problem` at this conversation's position."""
        return Broken(f"{self.place}: {problem}", self.byte, remedy)


@dataclass(frozen=True, slots=True)
class Field:
    """The JSON key or table column that has each record's text or list of messages."""

    key: str
    is_chat: bool = False


Document = str | Iterator[str]
"""The text of a document, or an iterator over the pieces of a long text."""
Record = str | Conversation | Broken


def documents(
    source: InputFile, field: Field, start: int, stop: int
) -> Iterator[Document | Record]:
    """Yield the content of `field` in each record of a file. Raises DataError if it is unreadable.

    If the file can be split, only the lines that begin in the byte range from `start` to `stop` are
    read.
    """
    if field.is_chat and source.kind not in CHAT_KINDS:
        return iter([Broken(f"which is {KINDS[source.kind]}, has no conversations")])
    if source.can_be_cut:
        return _some_lines(source, field, start, stop)
    if source.kind in ("csv", "tsv", "plain-tsv"):
        return _rows(source, field.key)
    readers = {"jsonl": _lines, "json": _values, "parquet": _parquet}
    return readers[source.kind](source, field) if source.kind in readers else iter([_whole(source)])


def field_of(path: Path, kind: str | None, key: str) -> Field:
    """Detect whether the first valid record of a file has a text or a conversation under `key`.

    With the default key, conversations are also found in any format that `chat_of` knows.
    """
    best = Field(key)
    records = FIRST_RECORDS
    for field in (best, Field(key, True), Field(MESSAGES if key == "text" else key, True)):
        # The build reports what is wrong with the file.
        with suppress(DataError):
            if not records or (source := source_of(path, kind)).kind not in CHAT_KINDS:
                break
            found = islice(documents(source, field, 0, path.stat().st_size), records)
            for number, record in enumerate(found):
                if record and not isinstance(record, Broken):
                    best = field
                    records = number
                    break
    return best


def _whole(source: InputFile) -> Document | Broken:
    if source.kind != "text":
        return Broken(f"which is {KINDS[source.kind]}, is not text")
    lines = 1
    count = 0
    piece = ""
    for piece in _pieces(source):
        if found := NO_TEXT.search(piece):
            return _no_text(lines + piece.count("\n", 0, found.start()), found[0])
        lines = lines + piece.count("\n")
        count = count + 1
    return _pieces(source) if count > 1 else piece


def _pieces(source: InputFile) -> Iterator[str]:
    with source.text() as file:
        while piece := file.read(PIECE):
            yield piece


def _no_text(line: int, character: str) -> Broken:
    return Broken(f"line {line}: byte {ord(character) & 0xFF:#04x} is not valid in UTF-8 text")


def _some_lines(source: InputFile, field: Field, start: int, stop: int) -> Iterator[Record]:
    with source.unpacked() as file:
        if start:
            # The line that contains the previous byte belongs to an earlier part.
            file.seek(start - 1)
            _skip_line(file, stop)
        while (begin := file.tell()) < stop and (line := file.readline(MAX_RECORD_BYTES + 1)):
            found = _line(line, field, "")
            yield found if isinstance(found, str) else replace(found, byte=begin)
            if not line.endswith(b"\n"):
                _skip_line(file, stop)


def _skip_line(file: BinaryIO, stop: int) -> None:
    """Read to the end of the line, or beyond byte `stop`, without holding all of it in memory."""
    while file.tell() < stop and (piece := file.readline(PIECE)) and not piece.endswith(b"\n"):
        pass


def _bounded_lines(file: TextIO) -> Iterator[str]:
    """Yield the lines of a file, each truncated to MAX_RECORD_BYTES + 1 characters."""
    while line := file.readline(MAX_RECORD_BYTES + 1):
        yield line
        while line and not line.endswith("\n"):
            line = file.readline(PIECE)


def _lines(source: InputFile, field: Field) -> Iterator[Record]:
    with source.text() as file:
        for number, line in enumerate(_bounded_lines(file), start=1):
            yield _line(line.encode(errors="surrogateescape"), field, f"line {number}, ")


def _line(line: bytes, field: Field, place: str) -> Record:
    if len(line) > MAX_RECORD_BYTES:
        return Broken(f"{place}column 1: {TOO_LONG}")
    try:
        text = line.decode(errors="surrogatepass").lstrip(BOM).rstrip()
        return text and _content(parse_json(text, MAX_RECORD_NESTING), field, f"{place}column 1")
    except json.JSONDecodeError as error:
        there = error.doc[error.pos : error.pos + 10]
        return Broken(f"{place}column {error.colno}: {error.msg}, at {there!r}")
    except UnicodeDecodeError as error:
        return Broken(
            f"{place}column {error.start + 1}: the line is not valid UTF-8 ({error.reason})"
        )
    except ValueError as error:
        return Broken(f"{place}column 1: {error}")


def _content(record: object, field: Field, place: str) -> Record:
    if not isinstance(record, dict):
        return Broken(f"{place}: the record is not a JSON object")
    key = field.key
    if field.is_chat:
        try:
            return Conversation(*chat_of(record, key), place)
        except InvalidChat as error:
            return Broken(f"{place}: {error}")
    if key not in record:
        return Broken(f"{place}: the record has no key {key!r} (--key), only {[*record]!s:.200}")
    text = record[key]
    if not isinstance(text, str):
        return Broken(f"{place}: {key!r} (--key) must be a string, but is {text!r:.80}")
    # JSON may contain unpaired surrogates, which are not valid text.
    return text if text.isascii() else text.encode(errors="replace").decode().lstrip(BOM)


def _values(source: InputFile, field: Field) -> Iterator[Record]:
    with source.text() as text:
        prefix = "item" if text.read(HEAD_BYTES).lstrip().startswith("[") else ""
    with source.text() as text:
        import ijson

        events = _LimitedJson(text, item_depth=1 if prefix else 0).events(use_float=field.is_chat)
        try:
            for number, value in enumerate(ijson.items(ijson.parse(events), prefix), start=1):
                record = {field.key: value} if isinstance(value, str) else value
                yield _content(record, field, f"item {number}")
        except ijson.JSONError as error:
            raise ValueError(f"{_place_of_error(source) if prefix else ''}{error}") from None


def _place_of_error(source: InputFile) -> str:
    """Return the line of a syntax error, which ijson does not report, if the file is small."""
    with source.text() as file:
        text = file.read(MAX_RECORD_BYTES)
    with suppress(ValueError, LimitExceeded):
        try:
            if len(text) < MAX_RECORD_BYTES:
                parse_json(text, MAX_RECORD_NESTING)
        except json.JSONDecodeError as error:
            return f"line {error.lineno}, column {error.colno}: "
    return ""


class _LimitedJson:
    """A streaming JSON parser that enforces the size limits on each item at `item_depth`."""

    def __init__(self, text: TextIO, item_depth: int) -> None:
        self._text = text
        self._item_depth = item_depth
        self._bytes_of_item = self._bytes_without_event = 0

    def events(self, use_float: bool) -> Iterator[tuple[str, Any]]:
        """Yield ijson's events, with numbers as floats or decimals. Raises LimitExceeded."""
        import ijson

        depth = values = 0
        for event in ijson.basic_parse(
            self, multiple_values=True, buf_size=MAX_RECORD_BYTES, use_float=use_float
        ):
            self._bytes_without_event = 0
            if event[0] in ("end_map", "end_array"):
                depth -= 1
            else:
                depth += event[0] in ("start_map", "start_array")
                values += 1
                if depth - self._item_depth > MAX_RECORD_NESTING:
                    raise too_deep_json(MAX_RECORD_NESTING)
                if values > MAX_JSON_VALUES:
                    raise too_many_json_values()
            if depth <= self._item_depth:
                values = self._bytes_of_item = 0
            yield event

    def read(self, size: int) -> bytes:
        """Return at most `size` bytes for ijson. One character takes up to four bytes."""
        if self._bytes_of_item > MAX_RECORD_BYTES:
            raise LimitExceeded(TOO_LONG)
        # ijson scans an unfinished string again after each read, so the reads grow with it.
        characters = min(size // 4, max(HEAD_BYTES, self._bytes_without_event))
        piece = self._text.read(characters).encode(errors="surrogateescape")
        self._bytes_of_item += len(piece)
        self._bytes_without_event += len(piece)
        return piece


def _rows(source: InputFile, key: str) -> Iterator[str | Broken]:
    csv.field_size_limit(MAX_RECORD_BYTES)
    with source.text() as text:
        file = map(_whole_line, _bounded_lines(text))
        # Excel may name the separator in a line before the header.
        headers = (pair for pair in enumerate(file) if not re.match(r"(sep=.|[\s,;]*)$", pair[1]))
        before, header = next(headers, (0, key))
        separator = max(
            "\t,;|" if source.kind != "csv" else ",;\t|",
            key=lambda delimiter: len(next(csv.reader([header], delimiter=delimiter))),
        )
        is_spaced = f"{separator} " in header
        rows = csv.reader(
            (line.lstrip(BOM) for line in chain([header], file)),
            delimiter=separator,
            skipinitialspace=is_spaced,
            strict=True,
            quoting=csv.QUOTE_NONE if source.kind == "plain-tsv" else csv.QUOTE_MINIMAL,
        )
        names = next(rows)
        column = _column(source, names, key)
        try:
            for row in rows:
                line = before + rows.line_num
                if not "".join(row).strip() or (row == names and len(row) > 1):
                    continue
                tabs = {rest.count("\t") for cell in row for rest in cell.split("\n")[1:]}
                if separator == "\t" and source.kind == "tsv" and len(names) - 1 in tabs - {0}:
                    raise csv.Error(
                        "a quoted cell seems to contain whole rows (if that is intended, use "
                        "--format csv)"
                    )
                if len(row) <= column or any(row[len(names) :]):
                    yield Broken(
                        f"line {line}: the row has {len(row)} cells separated by {separator!r}, "
                        f"but the header has {len(names)}"
                    )
                elif found := NO_TEXT.search(row[column]):
                    yield _no_text(line, found[0])
                else:
                    yield row[column].lstrip(BOM)
        except csv.Error as error:
            raise DataError(
                f"{source.path}, line {before + rows.line_num}: {error}. Enclose a cell that "
                'contains quotes in quotes, and write each quote inside it as "". To read quotes '
                "as ordinary text, use --format plain-tsv."
            ) from None


def _whole_line(line: str) -> str:
    if len(line) > MAX_RECORD_BYTES:
        raise LimitExceeded(TOO_LONG)
    return line


def _parquet(source: InputFile, field: Field) -> Iterator[Record]:
    with source.unpacked() as file:
        from pyarrow.parquet import ParquetFile

        table = ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
        names = table.schema_arrow.names
        columns = [name for name in names if field.is_chat and name.strip().lower() in RECORD_KEYS]
        if field.key != MESSAGES or not columns:
            field = replace(field, key=names[_column(source, names, field.key)])
            columns = list(dict.fromkeys([field.key, *columns]))
        batches = (batch.to_pylist() for batch in table.iter_batches(256, columns=columns))
        for number, row in enumerate(chain.from_iterable(batches), start=1):
            yield _content(_without_nulls(row) if field.is_chat else row, field, f"row {number}")


def _without_nulls(value: object) -> object:
    """Remove the nulls with which Parquet gives every tool call the arguments of all the others."""
    if isinstance(value, dict):
        return {key: _without_nulls(inner) for key, inner in value.items() if inner is not None}
    return list(map(_without_nulls, value)) if isinstance(value, list) else value


def _column(source: InputFile, names: Sequence[str], key: str) -> int:
    """Return the index of the column `key`, ignoring case and spaces if no name matches exactly."""
    if key not in names:
        key = next((name for name in names if name.strip().lower() == key.lower()), key)
    if names.count(key) != 1:
        raise DataError(
            f"{source.path} is {KINDS[source.kind]} with {names.count(key)} columns named {key!r}. "
            f"Its header is {names!s:.200}. Name the text column with --key, remove any lines "
            "above the header, or read the file as one document with --format text."
        )
    return names.index(key)


def _lines_before(path: Path, place: int) -> int:
    count = 0
    with path.open("rb") as file:
        while place > 0 and (data := file.read(min(place, 1 << 20))):
            count += data.count(b"\n")
            place -= len(data)
    return count
