"""The types of a training sample and of a data set, for data that everstep loads itself."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
import numpy.typing as npt

from everstep.trainer.data.token_file import Tokens


@dataclass(frozen=True, slots=True)
class Packed:
    """A packed sample: a sequence of documents that must not attend to each other.

    Each array has seq_length + 1 entries, because the last token is only a label.
    """

    tokens: Tokens
    positions: npt.NDArray[np.int64]
    """The position of each token in its document, so a document begins wherever this is 0."""
    learned: npt.NDArray[np.bool_]
    """Whether a token counts as a label. The first token of a document never does."""

    @classmethod
    def of(cls, documents: list[Tokens]) -> Packed:
        """Concatenate documents, with a loss on every token except the first of each document."""
        positions = np.concatenate(
            [np.arange(len(document), dtype=np.int64) for document in documents]
        )
        return cls(np.concatenate(documents), positions, positions > 0)

    def tobytes(self) -> bytes:
        """Return the bytes of the tokens, positions and loss mask, for the sample's digest."""
        return self.tokens.tobytes() + self.positions.tobytes() + self.learned.tobytes()


Sample = Tokens | Packed
"""One training sample. A plain token array is one causal sequence of seq_length + 1 tokens, with a
loss on every label."""


class SampleSource(Protocol):
    """One data set of a blend, as an endless series of samples of one length."""

    name: str
    digest: str
    """A digest of the whole file, or of as much of it as is cheap to read."""
    fingerprint: str
    """A string that identifies the documents, regardless of their path and the sequence length."""
    tokens: int
    """The number of tokens in one epoch."""

    def sample(self, number: int) -> Sample:
        """Return the sample with this number, from 0. Raises DataError if the file has changed."""

    def continued(self, used: int, seq_length: int) -> SampleSource:
        """Return a source with a new sample length, for the data left after `used` samples.

        The new source numbers its samples from 0.
        """
