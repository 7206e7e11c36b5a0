"""Byte, tiktoken and Hugging Face tokenizers, loaded from local files or from the hub."""

from __future__ import annotations

import base64
import codecs
import hashlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from everstep.elastic.config.limits import MAX_INDEX_BYTES, LimitExceeded, read_json, read_limited
from everstep.elastic.config.paths import located
from everstep.trainer.tools.data.errors import DataError
from everstep.trainer.tools.data.hub import local_path, main_file, optional_file

if TYPE_CHECKING:
    import tiktoken

END_OF_TEXT: Final = "<|endoftext|>"
ENDS: Final = (END_OF_TEXT, "<|end_of_text|>", "</s>", "<eos>", "<|im_end|>", "[SEP]")
"""Common end-of-document tokens. A tokenizer that declares none uses the first one that it has."""

WORDS: Final = (
    r"'(?i:[sdmt]|ll|ve|re)|[^\r\n\p{L}\p{N}]?+\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]++[\r\n]*"
    r"|\s*[\r\n]|\s+(?!\S)|\s+"
)
"""The pre-tokenization pattern of cl100k_base and Llama 3. It is the default for tiktoken files,
which do not store their pattern."""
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
"""The end-of-document id and pre-tokenization pattern of each published tiktoken file, by the
number of tokens in the file."""


class Tokenizer(Protocol):
    """A tokenizer, which converts text to token ids and back."""

    vocabulary: int
    """The vocabulary size. All ids are smaller."""
    end_of_document: int | None
    """The id that may be appended to each document, or None if there is none."""
    named: Mapping[str, int]
    """The ids of the tokens that can be looked up by their text."""

    def encode(self, texts: Sequence[str]) -> Sequence[Sequence[int]]:
        """Return the token ids of each text, without BOS or EOS tokens."""

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of a sequence of token ids."""

    def vocabulary_digest(self) -> str:
        """Return a digest of all tokens and their ids.

        The digest does not depend on the name or the formatting of the tokenizer's file.
        """


def open_tokenizer(name: str, end: str | None = None) -> Tokenizer:
    """Open the tokenizer ``byte``, ``tiktoken:FILE`` or ``hf:NAME`` (see `hf_file`).

    `end` is the id or the text of the end-of-document token, or None for the tokenizer's own.
    Raises DataError.
    """
    tokenizer = _open(tokenizer_name(name))
    if end is not None:
        chosen = int(end) if end.isdecimal() else tokenizer.named.get(end)
        if chosen is None or chosen >= 2**31:
            raise DataError(
                f"--eod {end}: {name} has no such token. Give the token's id, below 2^31."
            )
        tokenizer.end_of_document = chosen
        tokenizer.vocabulary = max(tokenizer.vocabulary, chosen + 1)
    return tokenizer


def _open(name: str) -> Tokenizer:
    kind, _, path = name.partition(":")
    if name == "byte":
        return Bytes()
    if kind not in ("tiktoken", "hf") or not path:
        raise DataError(
            f"The tokenizer {name!r} is unknown. Use byte, tiktoken:FILE, hf:OWNER/NAME, hf:FOLDER "
            "or hf:tokenizer.json."
        )
    file = hf_file(path) if kind == "hf" else located(path)
    try:
        return (Ranks if kind == "tiktoken" else HuggingFace)(file)
    except LimitExceeded as error:
        raise DataError(str(error)) from None
    except ImportError as error:
        raise DataError(
            f"The tokenizer {name!r} needs a missing package ({error}). Run `python -m pip install "
            "'everstep[data]'`."
        ) from None
    except Exception as error:
        # The libraries raise errors of their own, down to bare exceptions.
        expected = "tiktoken file" if kind == "tiktoken" else "tokenizer.json"
        raise DataError(
            f"{path} cannot be read as a tokenizer ({error}). Give the path of a {expected}."
        ) from None


def tokenizer_name(name: str) -> str:
    """Return a tokenizer's name with its prefix. A bare path or OWNER/NAME gets ``hf:``."""
    has_kind = name == "byte" or name.startswith(("hf:", "tiktoken:"))
    return name if has_kind or not ("/" in name or (name and local_path(name))) else f"hf:{name}"


def absolute_name(name: str) -> str:
    """Return a name that refers to the same tokenizer from any working directory."""
    kind, _, place = tokenizer_name(name).partition(":")
    path = local_path(place) if place else None
    return f"{kind}:{path.absolute()}" if path else tokenizer_name(name)


def hf_file(name: str) -> Path:
    """Return the tokenizer.json of a file, a directory or a hub model, downloading it if needed.

    Raises DataError.
    """
    if (file := main_file(name, "tokenizer.json")) is None:
        raise DataError(
            f"There is no tokenizer.json at {name}. After hf:, give that file, its directory, or "
            "the OWNER/NAME of a hub model that has one."
        )
    # This file names the end-of-document token, and is later read from the same cache directory.
    optional_file(name, "tokenizer_config.json")
    return file


def _digest(ids: Mapping[Any, int]) -> str:
    by_id = sorted((n, token) for token, n in ids.items())
    return hashlib.blake2b(ascii(by_id).encode(), digest_size=8).hexdigest()


def digest_of(name: str) -> str:
    """Return a digest of a tokenizer's kind and of the content of its file."""
    found = hashlib.blake2b(name.partition(":")[0].encode(), digest_size=8)
    if path := name.partition(":")[2]:
        found.update(read_limited(located(path), MAX_INDEX_BYTES))
    return found.hexdigest()


class Bytes:
    """The byte tokenizer, in which each byte of UTF-8 is one token."""

    vocabulary = 257
    end_of_document: int | None = 256
    named: Mapping[str, int] = {}

    def encode(self, texts: Sequence[str]) -> Sequence[Sequence[int]]:
        """Return the UTF-8 bytes of each text as its token ids."""
        return [text.encode() for text in texts]

    def decode(self, ids: Sequence[int]) -> str:
        """Decode token ids as UTF-8 bytes, ignoring ids above 255."""
        return bytes(byte for byte in ids if byte < 256).decode(errors="replace")

    def vocabulary_digest(self) -> str:
        """Return a hash of the 256 byte tokens."""
        return _digest({bytes([byte]): byte for byte in range(256)})


class Ranks:
    """A BPE tokenizer from a tiktoken file, which lists tokens with their merge ranks.

    The end-of-document token has the id that was published with the file, or else a new id after
    the last rank.
    """

    def __init__(self, path: Path) -> None:
        import tiktoken

        content = read_limited(path, MAX_INDEX_BYTES).removeprefix(codecs.BOM_UTF8)
        lines = (line.split() for line in content.splitlines() if line)
        ranks = {base64.b64decode(token, validate=True): int(rank) for token, rank in lines}
        self.ranks = ranks
        last = max(ranks.values())
        end, words = PUBLISHED.get(len(ranks), (last, WORDS))
        if end in ranks.values():
            end = last + 1
            words = WORDS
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
        """Return the token ids of each text, without BOS or EOS tokens."""
        return [self._encoding.encode_ordinary(text) for text in texts]

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of a sequence of token ids."""
        return self._encoding.decode(list(ids))

    def vocabulary_digest(self) -> str:
        """Return a hash of all tokens and their ids."""
        return _digest(self.ranks)


class HuggingFace:
    """A tokenizer from a Hugging Face tokenizer.json."""

    def __init__(self, path: Path) -> None:
        import tokenizers

        # The file's saved settings would truncate or pad documents, or apply BPE dropout.
        saved = read_json(path, MAX_INDEX_BYTES) | {"truncation": None, "padding": None}
        if "dropout" in saved["model"]:
            saved["model"]["dropout"] = None
        loaded: Any = tokenizers.Tokenizer.from_str(json.dumps(saved, ensure_ascii=False))
        # transformers needs a version below 1, which has no such step.
        self.backend = loaded.compile() if hasattr(loaded, "compile") else loaded
        ids: dict[str, int] = self.backend.get_vocab(with_added_tokens=True)
        self.vocabulary = max(ids.values()) + 1
        self.named: Mapping[str, int] = ids
        config = path.with_name("tokenizer_config.json")
        own: Any = read_json(config, MAX_INDEX_BYTES).get("eos_token") if config.exists() else None
        ends = (own["content"] if isinstance(own, dict) else own, *ENDS)
        self.end_of_document: int | None = next((ids[end] for end in ends if end in ids), None)

    def encode(self, texts: Sequence[str]) -> Sequence[Sequence[int]]:
        """Return the token ids of each text, without BOS or EOS tokens."""
        found = self.backend.encode_batch(list(texts), add_special_tokens=False)
        return [encoding.ids for encoding in found]

    def decode(self, ids: Sequence[int]) -> str:
        """Return the text of a sequence of token ids, including special tokens."""
        return str(self.backend.decode(list(ids), skip_special_tokens=False))

    def vocabulary_digest(self) -> str:
        """Return a hash of all tokens and their ids."""
        return _digest(self.named)
