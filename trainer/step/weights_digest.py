"""A digest of logical weights that slots compute in parts.

The parts of a replica's slots, or of all optimizer shards, add up to the same digest at any layout
(`trainer.checkpoint.chunk_digest`). Two copies of the weights are bitwise equal exactly if their
digests are, up to a chance that is given there.
"""

from __future__ import annotations

import torch

from everstep.ntp.model.local_shards import BufferPlacement
from everstep.trainer.checkpoint.chunk_digest import Table, chunk_digest, chunk_keys
from everstep.trainer.step.shard_state import ShardState


class WeightsDigest:
    """Digests the master parameters of one ShardState.

    With pipeline stages each one gives its own part. The copy of a tied weight in the last stage is
    left out, as the first stage counts it.
    """

    def __init__(self, state: ShardState) -> None:
        self._state = state
        # Made when first needed: making them would delay a recovery.
        self._keys: list[tuple[BufferPlacement, list[Table]]] = []

    def parts(self) -> tuple[int, int]:
        """The digests of the state's tensor-parallel and of its replicated tensors; unsigned."""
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
    """The keys of all tensors that this slot has some of and counts."""
    keys = []
    for placement in state.shards.placements:
        spec, values = placement.spec, state.master[placement.offset : placement.stop]
        if values.numel() and spec.name not in state.copies:
            owned, first = state.shards.atoms(spec), placement.elements.start
            keys.append((placement, chunk_keys(spec, owned, values, first)))
    return keys
