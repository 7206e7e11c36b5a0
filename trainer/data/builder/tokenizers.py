"""Tokenizers, from local files or the Hugging Face hub: text to token ids and back."""

from __future__ import annotations

import base64
import codecs
import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from everstep.elastic.config.limits import MOST_INDEX_BYTES, LimitExceeded, read_json, read_limited
from everstep.elastic.config.paths import located
from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.hub import local_path, main_file, optional_file
from everstep.trainer.data.errors import DataError

if TYPE_CHECKING:
    import tiktoken

END_OF_TEXT: Final = "<|endoftext|>"
ENDS: Final = (END_OF_TEXT, "<|end_of_text|>", "</s>", "<eos>", "<|im_end|>", "[SEP]")
"""What tokenizers call the end of a document; of one that does not say, the first that it has."""

WORDS: Final = (
    r"'(?i:[sdmt]|ll|ve|re)|[^\r\n\p{L}\p{N}]?+\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]++[\r\n]*"
    r"|\s*[\r\n]|\s+(?!\S)|\s+"
)
"""How text is cut before it is encoded, for files with ranks: as OpenAI's cl100k_base and Llama 3
do. The files do not say it."""
GPT2_WORDS: Final = (
    r"'(?:[sdmt]|ll|ve|re)| ?\p{L}++| ?\p{N}++| ?[^\s\p{L}\p{N}]++|\s++$|\s+(?!\S)|\s"
)
O200K_WORDS: Final = (
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+"
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
    r"|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*"
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
    r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
PUBLISHED: Final = {
    50_256: (50_256, GPT2_WORDS),  # r50k_base
    50_280: (50_256, GPT2_WORDS),  # p50k_base
    100_256: (100_257, WORDS),  # cl100k_base
    128_000: (128_001, WORDS),  # Llama 3
    199_998: (199_999, O200K_WORDS),  # o200k_base
}
"""By the number of ranks in a file: the end of a document, and how text is cut."""


class Tokenizer(Protocol):
    """Text to token ids and back.

    `vocabulary`: ids are below this. `end_of_document` may be put
    behind a document; None: there is no such id. `named` has the ids of tokens with a name.
    """

    vocabulary: int
    end_of_document: int | None
    named: Mapping[str, int]

    def encode(self, texts: Sequence[str]) -> Sequence[Sequence[int]]:
        """The ids of each text, without any at its begin or end."""

    def decode(self, ids: Sequence[int]) -> str:
        """The text of these ids."""

    def vocabulary_digest(self, below: int | None = None) -> str:
        """A digest of the tokens with their ids, of all or those `below` an id, however the file is
        named or formatted."""


def open_tokenizer(name: str, end: str | None = None) -> Tokenizer:
    """``byte``, ``tiktoken:FILE``, or ``hf:`` and what `hf_file` takes. Raises DataError.

    `end` is the id or the text of the token that ends a document; None: the tokenizer's own.
    """
    tokenizer = _open(tokenizer_name(name))
    if end is not None:
        chosen = int(end) if end.isdecimal() else tokenizer.named.get(end)
        if chosen is None or chosen >= 2**31:
            raise DataError(f"--eod {end}: {name} has no such token; give its id, below 2^31")
        tokenizer.end_of_document = chosen
        tokenizer.vocabulary = max(tokenizer.vocabulary, chosen + 1)
    return tokenizer


def _open(name: str) -> Tokenizer:
    kind, _, path = name.partition(":")
    if name == "byte":
        return Bytes()
    if kind not in ("tiktoken", "hf") or not path:
        raise DataError(
            f"tokenizer {name!r}: write byte, tiktoken:FILE, hf:OWNER/NAME, hf:FOLDER or "
            "hf:tokenizer.json"
        )
    file = hf_file(path) if kind == "hf" else located(path)
    try:
        return (Ranks if kind == "tiktoken" else HuggingFace)(file)
    except LimitExceeded as error:
        raise DataError(str(error)) from None
    except ImportError as error:
        raise DataError(f"tokenizer {name!r}: {error}; pip install 'everstep[data]'") from None
    except Exception as error:
        # The libraries raise errors of their own, down to bare exceptions.
        raise DataError(f"{path} is no file of a tokenizer of kind {kind}: {error}") from None


def tokenizer_name(name: str) -> str:
    """The name with its kind: a folder, a file or OWNER/NAME without one is Hugging Face's."""
    has_kind = name == "byte" or name.startswith(("hf:", "tiktoken:"))
    return name if has_kind or not ("/" in name or (name and local_path(name))) else f"hf:{name}"


def absolute_name(name: str) -> str:
    """A name that means the same tokenizer in any working directory."""
    kind, _, place = tokenizer_name(name).partition(":")
    path = local_path(place) if place else None
    return f"{kind}:{path.absolute()}" if path else tokenizer_name(name)


def hf_file(name: str) -> Path:
    """The tokenizer.json that a file, a folder or a name on the hub stands for, downloaded if need
    be. Raises DataError."""
    try:
        file = main_file(name, "tokenizer.json")
    except ModelRefused as error:
        raise DataError(str(error)) from None
    if file is None:
        raise DataError(
            f"there is no tokenizer.json at {name}; give hf: with that file, its folder, or "
            "OWNER/NAME of a model on the hub that has one"
        )
    # It names the end of a document, and is read from the same folder of the cache.
    file_beside(name, "tokenizer_config.json")
    return file


def file_beside(name: str, file: str) -> Path | None:
    """Another file of the tokenizer that `hf_file` finds; None if it has none."""
    return optional_file(name, file)


def _digest(ids: Mapping[Any, int], below: int | None) -> str:
    by_id = sorted((n, token) for token, n in ids.items() if below is None or n < below)
    return hashlib.blake2b(ascii(by_id).encode(), digest_size=8).hexdigest()


def digest_of(name: str) -> str:
    """A digest of a tokenizer's name and file."""
    found = hashlib.blake2b(name.partition(":")[0].encode(), digest_size=8)
    if path := name.partition(":")[2]:
        found.update(read_limited(located(path), MOST_INDEX_BYTES))
    return found.hexdigest()


class Bytes:
    """Each byte of UTF-8 is a token."""

    vocabulary = 257
    end_of_document: int | None = 256
    named: Mapping[str, int] = {}

    def encode(self, texts: Sequence[str]) -> Sequence[Sequence[int]]:
        """See `Tokenizer.encode`."""
        return [text.encode() for text in texts]

    def decode(self, ids: Sequence[int]) -> str:
        """See `Tokenizer.decode`."""
        return bytes(each for each in ids if each < 256).decode(errors="replace")

    def vocabulary_digest(self, below: int | None = None) -> str:
        """See `Tokenizer.vocabulary_digest`."""
        return _digest({bytes([each]): each for each in range(256)}, below)


class Ranks:
    """Pairs of bytes joined in the order of a file with ranks, as tiktoken has them. The end of a
    document has the id that was published with them, or else a new one behind the last rank."""

    def __init__(self, path: Path) -> None:
        import tiktoken

        content = read_limited(path, MOST_INDEX_BYTES).removeprefix(codecs.BOM_UTF8)
        lines = (line.split() for line in content.splitlines() if line)
        ranks = {base64.b64decode(token, validate=True): int(rank) for token, rank in lines}
        self.ranks, last = ranks, max(ranks.values())
        end, words = PUBLISHED.get(len(ranks), (last, WORDS))
        if end in ranks.values():
            end, words = last + 1, WORDS
        self.words = words
        self.end_of_document: int | None = end
        self.vocabulary = max(last, end) + 1
        self.named: Mapping[str, int] = {END_OF_TEXT: end}
        self._encoding: tiktoken.Encoding = tiktoken.Encoding(
            path.stem,
            pat_str=words,
            mergeable_ranks=ranks,
            special_tokens={END_OF_TEXT: end},
        )

    def encode(self, texts: Sequence[str]) -> Sequence[Sequence[int]]:
        """See `Tokenizer.encode`."""
        return [self._encoding.encode_ordinary(text) for text in texts]

    def decode(self, ids: Sequence[int]) -> str:
        """See `Tokenizer.decode`."""
        return self._encoding.decode(list(ids))

    def vocabulary_digest(self, below: int | None = None) -> str:
        """See `Tokenizer.vocabulary_digest`."""
        return _digest(self.ranks, below)


class HuggingFace:
    """A tokenizer.json of Hugging Face."""

    def __init__(self, path: Path) -> None:
        import tokenizers

        # What it was last used with would cut documents, pad them, or draw their tokens.
        saved = read_json(path, MOST_INDEX_BYTES) | {"truncation": None, "padding": None}
        if "dropout" in saved["model"]:
            saved["model"]["dropout"] = None
        loaded: Any = tokenizers.Tokenizer.from_str(json.dumps(saved, ensure_ascii=False))
        # transformers needs a version below 1, which has no such step.
        self.backend = loaded.compile() if hasattr(loaded, "compile") else loaded
        ids: dict[str, int] = self.backend.get_vocab(with_added_tokens=True)
        self.vocabulary = max(ids.values()) + 1
        self.named: Mapping[str, int] = ids
        beside = path.with_name("tokenizer_config.json")
        own: Any = read_json(beside, MOST_INDEX_BYTES).get("eos_token") if beside.exists() else None
        ends = (own["content"] if isinstance(own, dict) else own, *ENDS)
        self.end_of_document: int | None = next((ids[end] for end in ends if end in ids), None)

    def encode(self, texts: Sequence[str]) -> Sequence[Sequence[int]]:
        """See `Tokenizer.encode`."""
        found = self.backend.encode_batch(list(texts), add_special_tokens=False)
        return [each.ids for each in found]

    def decode(self, ids: Sequence[int]) -> str:
        """See `Tokenizer.decode`."""
        return str(self.backend.decode(list(ids), skip_special_tokens=False))

    def vocabulary_digest(self, below: int | None = None) -> str:
        """See `Tokenizer.vocabulary_digest`."""
        return _digest(self.named, below)
