"""Tokenizes one part of the input of `everstep data build`.

The content of a part depends only on its inputs, not on the process that builds it. Its files are
in the directory PREFIX.parts. The part's metadata file is written last, and has a checksum of the
other files. A part without metadata, or with a wrong checksum, is built again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from xxhash import xxh3_64

from everstep.elastic.run_files.lines import replace_file
from everstep.trainer.tools.data.builder.chat import Chat, Marks, Template
from everstep.trainer.tools.data.builder.encoding import encoded
from everstep.trainer.tools.data.builder.readers import (
    Broken,
    Conversation,
    Document,
    Field,
    documents,
)
from everstep.trainer.tools.data.builder.tokenizers import HuggingFace, Tokenizer
from everstep.trainer.tools.data.errors import DataError, Unreadable
from everstep.trainer.tools.data.formats import source_of

PART_BYTES: Final = 16 << 20
MAX_TOKENS: Final = 2**31 - 1
"""The limit on a document's length in Megatron's index."""


class Slice(msgspec.Struct, frozen=True, array_like=True):
    """The lines of a file that begin at byte `start` or later, and before `stop`."""

    path: str
    start: int
    stop: int


class Rules(msgspec.Struct, frozen=True):
    """The options of a data set build."""

    tokenizer: str
    key: str
    """The JSON key or table column that has the text or the messages."""
    append_end: bool
    skip_broken: bool
    end: str | None = None
    """The end-of-document token, or None for the tokenizer's own."""
    kind: str | None = None
    """The format of all input files, or None to detect it."""
    template_file: str | None = None
    seq_length: int | None = None
    too_long: str = "refuse"
    """The treatment of a conversation that does not fit in `seq_length`: refuse, drop or cut."""
    template: Template | None = None
    """The chat template, which `build_set` reads from `template_file` or from the tokenizer."""


class PartRecord(msgspec.Struct, frozen=True):
    """The metadata of one tokenized part of a data set.

    `made_of` is a digest of the part's inputs. `dropped` and `cut` count the conversations that
    were too long, and `cut_tokens` counts the tokens that truncation removed.
    """

    made_of: str
    documents: int
    tokens: int
    largest_token: int
    broken: int
    checksum: str
    marked_tokens: int = 0
    dropped: int = 0
    cut: int = 0
    cut_tokens: int = 0


def plan_parts(paths: Sequence[Path], kind: str | None = None) -> list[tuple[Slice, ...]]:
    """Split the input files, in order, into parts of about the same size."""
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
                waiting = []
                size = 0
    return [*parts, tuple(waiting)] if waiting else parts


def token_type(vocabulary: int) -> np.dtype[Any]:
    """Return the dtype in which Megatron stores the tokens of a vocabulary of this size."""
    return np.dtype("<u2" if vocabulary < 65_500 else "<i4")


class Texts:
    """The documents in one part of the input, with counts of skipped and truncated records."""

    def __init__(self, slices: Sequence[Slice], rules: Rules) -> None:
        self.broken = self.dropped = self.cut = self.cut_tokens = 0
        self._slices = slices
        self._rules = rules

    def __iter__(self) -> Iterator[Document]:
        return (record for _, record in self._records() if not isinstance(record, Conversation))

    def conversations(self, chat: Chat, end: Sequence[int]) -> Iterator[tuple[list[int], Marks]]:
        """Yield each conversation's token ids and loss mask, with the token `end` appended."""
        rules = self._rules
        for path, conversation in self._records():
            if not isinstance(conversation, Conversation):
                continue  # an empty line
            if isinstance(found := chat.encode(conversation), Broken):
                self._skip(found, path)
                continue
            ids = [*found[0], *end]
            marks = np.append(found[1], found[1][-1:].repeat(len(end)))
            # The last token of a sample is only a label.
            capacity = len(ids) if rules.seq_length is None else rules.seq_length + 1
            if len(ids) <= capacity:
                yield ids, marks
            elif rules.too_long == "refuse":
                problem = (
                    f"the conversation has {len(ids):,} tokens, but --seq-length "
                    f"{rules.seq_length} "
                    f"allows {capacity:,}"
                )
                remedy = "Raise --seq-length, or use --too-long drop or --too-long cut."
                self._skip(conversation.broken(problem, remedy), path)
            elif rules.too_long == "cut" and marks[:capacity].any():
                self.cut += 1
                self.cut_tokens += len(ids) - capacity
                yield ids[:capacity], marks[:capacity]
            else:
                self.dropped += 1

    def _records(self) -> Iterator[tuple[Path, Document | Conversation]]:
        rules = self._rules
        field = Field(rules.key, rules.template is not None)
        for part in self._slices:
            path = Path(part.path)
            try:
                for found in documents(source_of(path, rules.kind), field, part.start, part.stop):
                    if isinstance(found, Broken):
                        self._skip(found, path)
                    else:
                        yield path, found
            except Unreadable as error:
                if not rules.skip_broken:
                    raise DataError(
                        f"{error} To skip the rest of the file, use --skip-broken."
                    ) from None
                self.broken += 1

    def _skip(self, found: Broken, path: Path) -> None:
        if found.remedy or not self._rules.skip_broken:
            raise DataError(found.message(path))
        self.broken += 1


def build_part(
    slices: Sequence[Slice], rules: Rules, tokenizer: Tokenizer, target: Path, made_of: str
) -> PartRecord:
    """Tokenize one part of the input into TARGET.bin, .lengths, .marks and .json.

    Raises DataError for an invalid input record, unless such records are skipped.
    """
    dtype = token_type(tokenizer.vocabulary)
    end = [e for e in [tokenizer.end_of_document] if rules.append_end and e is not None]
    texts = Texts(slices, rules)
    lengths: list[int] = []
    largest = marked = 0
    with _file(target, ".bin").open("wb") as file, _file(target, ".marks").open("wb") as marks:

        def write(ids: Sequence[int]) -> int:
            nonlocal largest
            tokens = np.array(memoryview(ids) if isinstance(ids, bytes) else ids, dtype)
            largest = max(largest, int(tokens.max(initial=0)))
            file.write(tokens.data)
            return len(tokens)

        if rules.template is not None:
            assert isinstance(tokenizer, HuggingFace)
            for ids, own in texts.conversations(Chat(rules.template, tokenizer), end):
                lengths.append(write(ids))
                marks.write(own.data)
                marked += int(own.sum())
        for pieces in encoded(texts if rules.template is None else (), tokenizer):
            if length := sum(map(write, pieces)):
                lengths.append(length + write(end))
            if length >= MAX_TOKENS:
                raise DataError(
                    f"A document in {slices[-1].path} has {length:,} tokens, but the index allows "
                    f"fewer than {MAX_TOKENS:,}. Split the document into several files."
                )
    _file(target, ".lengths").write_bytes(np.array(lengths, "<i4").tobytes())
    record = PartRecord(
        *(made_of, len(lengths), sum(lengths), largest, texts.broken, _checksum(target)),
        *(marked, texts.dropped, texts.cut, texts.cut_tokens),
    )
    replace_file(_file(target, ".json"), msgspec.json.encode(record))
    return record


def built_part(target: Path, made_of: str, rules: Rules) -> PartRecord | None:
    """Return the metadata of an already tokenized part, or None if it is incomplete or outdated."""
    try:
        record = msgspec.json.decode(_file(target, ".json").read_bytes(), type=PartRecord)
        if record.made_of != made_of or (record.broken and not rules.skip_broken):
            return None
        return record if _checksum(target) == record.checksum else None
    except (OSError, msgspec.DecodeError):
        return None


def _checksum(target: Path) -> str:
    checksum = xxh3_64()
    for suffix in (".bin", ".lengths", ".marks"):
        with _file(target, suffix).open("rb") as file:
            while data := file.read(1 << 20):
                checksum.update(data)
    return checksum.hexdigest()


def _file(target: Path, suffix: str) -> Path:
    return Path(f"{target}{suffix}")
