"""The text of `everstep data batch`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence

from everstep.health.formatting import counted
from everstep.trainer.tools.data.megatron_indexes import Passage
from everstep.trainer.tools.data.token_file import open_tokens

EXCERPT_TOKENS = 40


def batch_lines(
    passages: Sequence[Passage], most: int, decode: Callable[[list[int]], str] | None
) -> Iterator[str]:
    """List each data set's share of a batch, with the `most` documents that fill most of it."""
    datasets: defaultdict[str, list[Passage]] = defaultdict(list)
    for passage in passages:
        datasets[passage.dataset].append(passage)
    total = _tokens(passages)
    for own in sorted(datasets.values(), key=_tokens, reverse=True):
        samples = counted(len({passage.sample for passage in own}), "sample")
        yield f"{own[0].dataset}: {samples} ({_tokens(own) / total:.0%})"
        yield from _document_lines(own, most, decode)


def _document_lines(
    passages: Sequence[Passage], most: int, decode: Callable[[list[int]], str] | None
) -> Iterator[str]:
    documents: defaultdict[int, list[Passage]] = defaultdict(list)
    for passage in passages:
        documents[passage.document].append(passage)
    file = open_tokens(passages[0].dataset) if decode else None
    for own in sorted(documents.values(), key=_tokens, reverse=True)[:most]:
        _, _, document, offset, count = max(own, key=lambda passage: passage.tokens)
        line = f"  document {document}: {counted(_tokens(own), 'token')}"
        if decode and file:
            line += (
                f"  {decode(file.read(document, offset, min(count, EXCERPT_TOKENS)).tolist())!r}"
            )
        yield line
    if len(documents) > most:
        yield f"  and {counted(len(documents) - most, 'more document')}"


def _tokens(passages: Sequence[Passage]) -> int:
    return sum(passage.tokens for passage in passages)
