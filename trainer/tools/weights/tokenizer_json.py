"""Converts byte-level BPE tokenizers of other libraries to Hugging Face's tokenizer.json."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

_VISIBLE: Final = (*range(33, 127), *range(161, 173), *range(174, 256))
_LETTERS: Final = {
    byte: 256 + number for number, byte in enumerate(sorted({*range(256)} - {*_VISIBLE}))
}
"""The characters that stand for whitespace and control bytes in a byte-level vocabulary."""


def of_ranks(
    ranks: Mapping[bytes, int], pattern: str | None, special: Mapping[str, int]
) -> dict[str, Any]:
    """Return a tokenizer.json that produces the same ids as tiktoken with `ranks` and `pattern`.

    tiktoken merges the two neighbors that form the token with the lowest rank. Every way to split a
    token into two tokens is therefore a merge, with the priority of that token.
    """
    merges = [
        f"{_spelt(token[:cut])} {_spelt(token[cut:])}"
        for token in sorted(ranks, key=ranks.__getitem__)
        for cut in range(1, len(token))
        if token[:cut] in ranks and token[cut:] in ranks
    ]
    vocabulary = {_spelt(token): rank for token, rank in ranks.items()}
    steps = [_byte_level(splits=False)]
    if pattern:
        split = {"pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False}
        steps.insert(0, {"type": "Split", **split})
    made = _bpe(vocabulary, merges, special, steps)
    # tiktoken takes a word that is a token as it is, even if no merges lead to it.
    made["model"]["ignore_merges"] = True
    return made


def of_merges(
    vocabulary: Mapping[str, int], lines: Sequence[str], special: Mapping[str, int]
) -> dict[str, Any]:
    """Return the tokenizer.json of a GPT-2 tokenizer, from its vocab.json and merges.txt."""
    merges = [line for line in lines if line and not line.startswith("#version")]
    return _bpe(vocabulary, merges, special, [_byte_level(splits=True)])


def added_tokens(special: Iterable[tuple[str, int]]) -> list[dict[str, Any]]:
    """Return the `added_tokens` entries of tokenizer.json for special tokens and their ids."""
    plain = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    return [{"id": id, "content": token, **plain, "special": True} for token, id in special]


def _spelt(token: bytes) -> str:
    return token.decode("latin-1").translate(_LETTERS)


def _byte_level(*, splits: bool) -> dict[str, Any]:
    options = {"add_prefix_space": False, "trim_offsets": False, "use_regex": splits}
    return {"type": "ByteLevel", **options}


def _bpe(
    vocabulary: Mapping[str, int],
    merges: list[str],
    special: Mapping[str, int],
    steps: list[dict[str, Any]],
) -> dict[str, Any]:
    # The library renumbers an added token that the vocabulary lacks, and counts on dense ids.
    ids = {**vocabulary, **special}
    unused = set(range(max(ids.values()))).difference(ids.values())
    ids |= {f"<|unused_{id}|>": id for id in sorted(unused)}
    return {
        "version": "1.0",
        "added_tokens": added_tokens(special.items()),
        "pre_tokenizer": {"type": "Sequence", "pretokenizers": steps},
        "decoder": _byte_level(splits=True),
        "model": {"type": "BPE", "vocab": ids, "merges": merges},
    }
