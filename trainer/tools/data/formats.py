"""Detects the format of a data file from its first bytes and its name, and opens its content."""

from __future__ import annotations

import importlib
import io
import json
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO, Final, TextIO

from everstep.trainer.tools.data.errors import DataError, Unreadable

HEAD_BYTES: Final = 1 << 16
DECOMPRESSORS: Final = {
    rb"\x1f\x8b\x08": "gzip",
    rb"BZh\d1AY&SY": "bz2",
    rb"\xfd7zXZ\0": "lzma",
    rb"\x28\xb5\x2f\xfd|P\x2a\x4d\x18": (
        "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"
    ),
}
"""The magic bytes of each compression format, and the module that decompresses it."""
KINDS: Final = {
    "text": "text",
    "jsonl": "a JSON Lines file",
    "json": "a JSON array or object",
    "csv": "a CSV table",
    "tsv": "a TSV table",
    "plain-tsv": "a TSV table without quoting",
    "parquet": "a Parquet table",
    "tokens": "part of a tokenized data set",
    "archive": "an archive or an office document",
}
BEGINNINGS: Final = {
    rb"PAR1\x15": "parquet",
    rb"MMIDIDX\0|\x93NUMPY": "tokens",
    rb"PK\x03\x04|(?s:.{,257})\0ustar": "archive",
}
SUFFIXES: Final = {
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".json": "jsonl",
    ".csv": "csv",
    ".tsv": "tsv",
    ".parquet": "parquet",
}


@dataclass(frozen=True, slots=True)
class InputFile:
    """An input file with its detected format. `kind` is a key of KINDS."""

    path: Path
    decompressor: str | None
    """The name of the module that decompresses the file, or None if it is not compressed."""
    encoding: str = "utf-8"
    kind: str = "text"
    has_bare_returns: bool = False

    @property
    def can_be_cut(self) -> bool:
        """Whether reading can start at any byte, so that several processes can share the file."""
        has_lines = self.kind == "jsonl" and not self.has_bare_returns
        return has_lines and not self.decompressor and self.encoding.startswith("utf-8")

    @contextmanager
    def unpacked(self) -> Iterator[BinaryIO]:
        """Open the decompressed bytes. Any read error becomes a DataError that names the file."""
        try:
            with importlib.import_module(self.decompressor or "io").open(self.path, "rb") as file:
                yield file
        except DataError:
            raise
        except ImportError as error:
            is_text = self.kind == "text"
            what = f"compressed with {self.decompressor}" if is_text else KINDS[self.kind]
            package = "pyarrow" if self.kind == "parquet" else "'everstep[data]'"
            raise DataError(
                f"{self.path} is {what}, which needs a missing package ({error}). "
                f"Run `python -m pip install {package}`."
            ) from None
        except Exception as error:
            # Each library has its own exceptions. Disk errors may be transient, and are never
            # skipped.
            raise (DataError if getattr(error, "errno", None) else Unreadable)(
                f"{self.path} cannot be read as {KINDS[self.kind]}: "
                f"{' '.join(str(error).split()).rstrip('.')}. Fix the file, or copy it again."
            ) from None

    @contextmanager
    def text(self, newline: str | None = None) -> Iterator[TextIO]:
        """Open the file as text, without a byte-order mark. Invalid bytes become surrogates."""
        with self.unpacked() as file:
            yield io.TextIOWrapper(file, self.encoding, "surrogateescape", newline)


def source_of(path: Path, kind: str | None = None) -> InputFile:
    """Detect a file's compression, encoding and, unless given, `kind`. Raises DataError or
    OSError."""
    if path.suffix == ".bin" and path.with_suffix(".idx").exists():
        return InputFile(path, None, kind=kind or "tokens")
    with path.open("rb") as raw:
        head = raw.read(16)
    source = InputFile(
        path, next((DECOMPRESSORS[magic] for magic in DECOMPRESSORS if re.match(magic, head)), None)
    )
    with source.unpacked() as file:
        head = file.read(HEAD_BYTES)
    encoding = json.detect_encoding(head)
    suffix = Path(re.sub(r"\.(gz|bz2|xz|zstd?)$", "", path.name.lower())).suffix
    kind = (
        kind or _binary_kind(head, suffix) or _text_kind(head.decode(encoding, "replace"), suffix)
    )
    return replace(source, encoding=encoding, kind=kind, has_bare_returns=b"}\r{" in head)


def _binary_kind(head: bytes, suffix: str) -> str | None:
    for beginning, kind in BEGINNINGS.items():
        if re.match(beginning, head):
            return kind
    return "tokens" if suffix == ".bin" and b"\0" in head else None


def _text_kind(head: str, suffix: str) -> str:
    named = SUFFIXES.get(suffix)
    # A JSON array or an indented object, unless it is just a malformed first line of JSON Lines.
    if named == "jsonl" and re.match(r"\s*+(?!.*\]\s*\n\{)(\[|\{\s*\n\s*\")", head):
        return "json"
    if named is None and re.match(r'\s*\[\s*\{\s*"[^"]*":', head):
        return "json"
    return named or ("jsonl" if re.match(r'\s*\{ *".*\}\s*\n\{ *"', head) else "text")
