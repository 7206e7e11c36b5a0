"""PREFIX.json, in which `everstep data build` records how it made a data set."""

from __future__ import annotations

import msgspec

from everstep.elastic.config.limits import LimitExceeded, read_limited
from everstep.elastic.config.paths import located


class SetRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metadata of a tokenized data set, as stored in PREFIX.json."""

    tokenizer: str
    vocabulary: int
    """The tokenizer's vocabulary size."""
    end_of_document: int | None
    """The token id that was appended to each document, if any."""
    documents: int
    tokens: int
    largest_token: int
    vocabulary_digest: str | None = None
    """A digest of the tokenizer's tokens and their ids. Older records have none."""
    marked_tokens: int | None = None
    """The number of tokens of a chat data set that have a loss, or None for plain documents."""
    chat_template: str | None = None
    """The text of --chat-template; None if the template is the tokenizer's own."""

    def has_tokenizer(self, name: str, vocabulary: int, digest: str | None) -> bool:
        """Return whether the data set has this tokenizer, as far as its metadata shows."""
        if self.vocabulary_digest and digest:
            return self.vocabulary_digest == digest
        return self.tokenizer == name or self.vocabulary == vocabulary


def read_record(prefix: str) -> SetRecord | None:
    """Read PREFIX.json. Returns None if the file is missing or this version cannot read it."""
    try:
        return msgspec.json.decode(read_limited(located(f"{prefix}.json")), type=SetRecord)
    except (OSError, LimitExceeded, RecursionError, msgspec.DecodeError):
        return None
