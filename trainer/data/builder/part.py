"""One part of a data set that is being built: some text to the tokens of its documents.

What a part has follows from the files that are read, so it is the same whoever builds it, and
whenever. Its files are in a folder beside the data set. The last one is its record, with checksums
of the others: a part without a record, or with other checksums, is built again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from xxhash import xxh3_64

from everstep.elastic.run_files.lines import replace_file
from everstep.trainer.data.builder.encoding import encoded
from everstep.trainer.data.builder.readers import Broken, Document, documents
from everstep.trainer.data.builder.tokenizers import Tokenizer
from everstep.trainer.data.errors import DataError, Unreadable
from everstep.trainer.data.formats import source_of

PART_BYTES: Final = 16 << 20
MOST_TOKENS: Final = 2**31 - 1
"""Of a document, in Megatron's index."""


class Slice(msgspec.Struct, frozen=True, array_like=True):
    """The lines of a file that begin at byte `start` or later, and before `stop`."""

    path: str
    start: int
    stop: int


class Rules(msgspec.Struct, frozen=True):
    """How text becomes tokens: `key` names the text in JSON and in tables. `end` is the token
    behind a document and `kind` the format of all files; None: they are found out."""

    tokenizer: str
    key: str
    append_end: bool
    skip_broken: bool
    end: str | None = None
    kind: str | None = None


class PartRecord(msgspec.Struct, frozen=True):
    """What a part has. `made_of` is a digest of all that it follows from."""

    made_of: str
    documents: int
    tokens: int
    largest_token: int
    broken: int
    checksum: str


def plan_parts(paths: Sequence[Path], kind: str | None = None) -> list[tuple[Slice, ...]]:
    """Cut the text of these files into parts of about the same size, in order."""
    parts: list[tuple[Slice, ...]] = []
    waiting: list[Slice] = []
    size = 0
    for path in paths:
        length = path.stat().st_size
        is_cut = length > PART_BYTES and source_of(path, kind).can_be_cut
        step = PART_BYTES if is_cut else max(1, length)
        for start in range(0, length, step):
            waiting.append(Slice(str(path), start, min(start + step, length)))
            size += waiting[-1].stop - start
            if size >= PART_BYTES:
                parts.append(tuple(waiting))
                waiting, size = [], 0
    return [*parts, tuple(waiting)] if waiting else parts


def token_type(vocabulary: int) -> np.dtype[Any]:
    """The type of tokens that Megatron chooses for a vocabulary."""
    return np.dtype("<u2" if vocabulary < 65_500 else "<i4")


class Texts(Iterator[Document]):
    """The texts of a part, one for each document; `broken` lines were skipped so far."""

    def __init__(self, slices: Sequence[Slice], rules: Rules) -> None:
        self.broken = 0
        self._rules = rules
        self._texts = (text for each in slices for text in self._texts_of(each))

    def __next__(self) -> Document:
        return next(self._texts)

    def _texts_of(self, part: Slice) -> Iterator[Document]:
        path, rules = Path(part.path), self._rules
        try:
            for found in documents(source_of(path, rules.kind), rules.key, part.start, part.stop):
                if not isinstance(found, Broken):
                    yield found
                elif rules.skip_broken:
                    self.broken += 1
                else:
                    raise DataError(found.message(path))
        except Unreadable as error:
            if not rules.skip_broken:
                raise DataError(f"{error}, or leave its rest out with --skip-broken") from None
            self.broken += 1


def build_part(
    slices: Sequence[Slice], rules: Rules, tokenizer: Tokenizer, target: Path, made_of: str
) -> PartRecord:
    """Write the files of a part: TARGET.bin, TARGET.lengths and TARGET.json.

    Raises DataError for what is no document, unless that is skipped.
    """
    dtype = token_type(tokenizer.vocabulary)
    end = [tokenizer.end_of_document] if rules.append_end else []
    texts = Texts(slices, rules)
    lengths: list[int] = []
    largest = 0
    checksum = xxh3_64()
    with _file(target, ".bin").open("wb") as file:

        def write(ids: Sequence[int | None]) -> int:
            nonlocal largest
            tokens = np.array(memoryview(ids) if isinstance(ids, bytes) else ids, dtype)
            largest = max(largest, int(tokens.max(initial=0)))
            file.write(tokens.data)
            checksum.update(tokens.data)
            return len(tokens)

        for pieces in encoded(texts, tokenizer):
            if length := sum(map(write, pieces)):
                lengths.append(length + write(end))
            if length >= MOST_TOKENS:
                raise DataError(
                    f"a document in {slices[-1].path} has {length:,} tokens, and an index holds "
                    f"fewer than {MOST_TOKENS:,}; cut it into several files"
                )
    found = np.array(lengths, "<i4")
    _file(target, ".lengths").write_bytes(found.tobytes())
    checksum.update(found.data)
    record = PartRecord(
        made_of, len(lengths), sum(lengths), largest, texts.broken, checksum.hexdigest()
    )
    replace_file(_file(target, ".json"), msgspec.json.encode(record))
    return record


def built_part(target: Path, made_of: str, rules: Rules) -> PartRecord | None:
    """The record of a part that is there and whole; None: it has to be built."""
    try:
        record = msgspec.json.decode(_file(target, ".json").read_bytes(), type=PartRecord)
        if record.made_of != made_of or (record.broken and not rules.skip_broken):
            return None
        checksum = xxh3_64()
        for suffix in (".bin", ".lengths"):
            with _file(target, suffix).open("rb") as file:
                while data := file.read(1 << 20):
                    checksum.update(data)
    except (OSError, msgspec.DecodeError):
        return None
    return record if checksum.hexdigest() == record.checksum else None


def _file(target: Path, suffix: str) -> Path:
    return Path(f"{target}{suffix}")
