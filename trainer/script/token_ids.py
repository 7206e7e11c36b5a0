"""Finds token ids and labels outside the vocabulary, without making the host wait for the GPU.

They are replaced, so that no kernel indexes out of bounds, and counted on the GPU. The count is
read with the commit vote, and only if it is not 0 does the host look for sample and position.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import torch
from torch import Tensor

IGNORED_LABEL: Final = -100
"""This label means that its position has no loss, as in torch and transformers."""


class Checked(NamedTuple):
    """Ids that are `safe` to use, and the `wrong` ones in their places among zeros."""

    kind: str
    safe: Tensor
    wrong: Tensor

    def first_wrong(self) -> tuple[int, int, int] | None:
        """Row, position and value of the first wrong id. Waits for the GPU."""
        for row, position in self.wrong.nonzero()[:1].tolist():
            return row, position, int(self.wrong[row, position])
        return None


def checked(kind: str, ids: Tensor, vocabulary: int, ignored: Tensor | None = None) -> Checked:
    """Check ``[batch, sequence]`` ids, other than the `ignored` ones. `kind` names them."""
    safe = ids.clamp(0, vocabulary - 1)
    is_fine = safe == ids if ignored is None else (safe == ids) | ignored
    return Checked(kind, safe, torch.where(is_fine, 0, ids))
