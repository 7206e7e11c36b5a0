"""A digest of the model's weights that is independent of the layout.

The digests of a replica's TP ranks, or of all optimizer shards, have the same sum at any layout.
Two copies of the weights are bitwise equal exactly if their digests are equal, up to the small
probability that `trainer.own_loop.checkpoint.chunk_digest` gives.
"""

from __future__ import annotations

import torch

from everstep.ntp.uneven.model.local_shards import BufferPlacement
from everstep.trainer.own_loop.checkpoint.chunk_digest import Table, chunk_digest, chunk_keys
from everstep.trainer.own_loop.step.shard_state import ShardState


class WeightsDigest:
    """The digest of the master parameters of one ShardState.

    Each pipeline stage contributes its own part. The last stage skips its copy of a tied weight,
    because the first stage counts that weight.
    """

    def __init__(self, state: ShardState) -> None:
        self._state = state
        # The keys are computed on first use, because computing them here would delay a recovery.
        self._keys: list[tuple[BufferPlacement, list[Table]]] = []

    def parts(self) -> tuple[int, int]:
        """Return the unsigned digests of the TP-sharded tensors and of the replicated tensors."""
        if not self._keys:
            self._keys = _keys(self._state)
        master = self._state.master
        sums = torch.zeros(2, dtype=torch.int64, device=master.device)
        for placement, keys in self._keys:
            is_replicated = placement.spec.axis is None
            values = master[placement.offset : placement.stop]
            sums[int(is_replicated)].add_(chunk_digest(values, keys))
        own, replicated = sums.tolist()
        return own % (1 << 64), replicated % (1 << 64)


def _keys(state: ShardState) -> list[tuple[BufferPlacement, list[Table]]]:
    """Compute the position-dependent hash keys with which this rank checksums its weights."""
    keys = []
    for placement in state.shards.placements:
        spec, values = placement.spec, state.master[placement.offset : placement.stop]
        if values.numel() and spec.name not in state.copies:
            owned, first = state.shards.atoms(spec), placement.elements.start
            keys.append((placement, chunk_keys(spec, owned, values, first)))
    return keys
