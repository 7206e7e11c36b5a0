"""Finds token ids and labels outside the vocabulary, without making the host wait for the GPU.

Invalid ids are replaced, so that no kernel indexes out of bounds, and are counted on the GPU. The
count is read with the all-reduce that ends the step (the commit vote). The host looks for the
sample and the position only if the count is not 0.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import torch
from torch import Tensor

IGNORED_LABEL: Final = -100
"""This label means that its position has no loss, as in torch and transformers."""


class Checked(NamedTuple):
    """Token ids that were checked against the vocabulary size.

    `safe` has the ids clamped to the vocabulary. `wrong` has the invalid ids, and 0 elsewhere.
    """

    kind: str
    safe: Tensor
    wrong: Tensor

    def first_wrong(self) -> tuple[int, int, int] | None:
        """Return the row, position and value of the first invalid id. Waits for the GPU."""
        for row, position in self.wrong.nonzero()[:1].tolist():
            return row, position, int(self.wrong[row, position])
        return None


def checked(kind: str, ids: Tensor, vocabulary: int, ignored: Tensor | None = None) -> Checked:
    """Check that ``[batch, sequence]`` token ids are in the vocabulary, except the `ignored` ones.

    `kind` names the ids in errors.
    """
    safe = ids.clamp(0, vocabulary - 1)
    is_fine = safe == ids if ignored is None else (safe == ids) | ignored
    return Checked(kind, safe, torch.where(is_fine, 0, ids))
