"""One sample of a job file's data, and what a data set of such samples offers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
import numpy.typing as npt

from everstep.trainer.data.token_file import Tokens


@dataclass(frozen=True, slots=True)
class Packed:
    """A sequence of documents that must not attend to each other. Each array has seq_length + 1
    entries, as the last token is only a label."""

    tokens: Tokens
    positions: npt.NDArray[np.int64]
    """The position of each token in its document, so a document begins wherever this is 0."""
    learned: npt.NDArray[np.bool_]
    """Whether a token counts as a label. The first token of a document never does."""

    @classmethod
    def of(cls, documents: list[Tokens]) -> Packed:
        """These documents one after the other, with a loss on all but their first tokens."""
        positions = np.concatenate([np.arange(len(each), dtype=np.int64) for each in documents])
        return cls(np.concatenate(documents), positions, positions > 0)

    def tobytes(self) -> bytes:
        """All that the sample consists of, for its digest."""
        return self.tokens.tobytes() + self.positions.tobytes() + self.learned.tobytes()


Sample = Tokens | Packed
"""Plain tokens are one causal sequence of seq_length + 1 tokens, with a loss on every label."""


class SampleSource(Protocol):
    """One data set of a blend, as an endless series of samples of one length."""

    name: str
    digest: str
    """That of all bytes of the file, or of as many as are cheap to check."""
    fingerprint: str
    """What identifies the documents, wherever they lie and however they are cut."""
    tokens: int
    """The tokens of an epoch."""

    def sample(self, number: int) -> Sample:
        """A sample, counted from 0. Raises DataError if the file was changed."""

    def continued(self, used: int, seq_length: int) -> SampleSource:
        """Samples of another length, counted from 0, of what the first `used` ones have left."""
