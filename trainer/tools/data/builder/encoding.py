"""Tokenizes documents in bounded memory: short documents in batches, and long ones in pieces.

A tokenizer needs hundreds of bytes of memory per character. A long text is therefore cut at the end
of a word, where the following text changes no earlier token. The next piece is encoded together
with the end of the previous piece, whose ids are then dropped. This keeps the tokenizer from
treating each piece as the start of a text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from everstep.trainer.tools.data.builder.readers import PIECE, Document
from everstep.trainer.tools.data.builder.tokenizers import Bytes, Tokenizer

CONTEXT: Final = 256
"""When a long text is cut into pieces, the number of characters on each side of the cut that are
assumed to affect the tokens there."""
TRIED_CUTS: Final = 16
WORD_END: Final = re.compile(r"(?<=\w)\W")


def encoded(texts: Iterable[Document], tokenizer: Tokenizer) -> Iterator[Iterable[Sequence[int]]]:
    """Yield the token ids of each document, as an iterable of consecutive chunks."""
    waiting: list[str] = []
    size = 0
    for text in texts:
        if isinstance(text, str) and len(text) > PIECE:
            text = iter([text[start : start + PIECE] for start in range(0, len(text), PIECE)])
        if size >= PIECE or not isinstance(text, str):
            yield from ([ids] for ids in tokenizer.encode(waiting))
            waiting = []
            size = 0
        if isinstance(text, str):
            waiting.append(text)
            size += len(text) + CONTEXT
        elif isinstance(tokenizer, Bytes):
            yield map(str.encode, text)
        else:
            yield _in_pieces(text, tokenizer)
    yield from ([ids] for ids in tokenizer.encode(waiting))


def _in_pieces(pieces: Iterable[str], tokenizer: Tokenizer) -> Iterator[Sequence[int]]:
    text = ""
    known = 0
    for piece in pieces:
        start = max(len(text), 2 * CONTEXT)
        text += piece
        for end in islice(WORD_END.finditer(text, start, len(text) - CONTEXT), TRIED_CUTS):
            around = text[end.start() - CONTEXT : end.start() + CONTEXT]
            before, both = tokenizer.encode([around[:CONTEXT], around])
            if list(both[: len(before)]) == list(before):
                yield tokenizer.encode([text[: end.start()]])[0][known:]
                text = text[end.start() - CONTEXT :]
                known = len(before)
                break
    yield tokenizer.encode([text])[0][known:]
