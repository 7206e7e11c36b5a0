"""A digest of logical weights that slots compute in parts.

The parts of a replica's slots add up to the same digest at any layout
(`trainer.checkpoint.region_digest`), and two replicas are bitwise equal exactly if their digests
are, up to a chance that is given there.
"""

from __future__ import annotations

import torch

from everstep.ntp.model.local_shards import Placement
from everstep.trainer.checkpoint.region_digest import RegionKeys, region_digest, region_keys
from everstep.trainer.step.shard_state import ShardState


class WeightsDigest:
    """Digests the master parameters of one ShardState.

    With pipeline stages each one gives its own part. The copy of a tied weight in the last stage is
    left out, as the first stage counts it.
    """

    def __init__(self, state: ShardState) -> None:
        self._state = state
        # Made when first needed: making them would delay a recovery.
        self._keys: list[tuple[Placement, RegionKeys]] = []

    def parts(self) -> tuple[int, int]:
        """This slot's part (its own atoms), and the digest of replicated tensors; unsigned."""
        if not self._keys:
            self._keys = _keys(self._state)
        shards, master = self._state.shards, self._state.master
        sums = torch.zeros(2, dtype=torch.int64, device=master.device)
        for placement, keys in self._keys:
            is_replicated = placement.spec.axis is None
            sums[int(is_replicated)].add_(region_digest(shards.tensor(master, placement), keys))
        own, replicated = sums.tolist()
        return own % (1 << 64), replicated % (1 << 64)


def _keys(state: ShardState) -> list[tuple[Placement, RegionKeys]]:
    """The keys of all tensors that this slot has some of and counts."""
    keys = []
    for placement in state.shards.placements:
        spec, values = placement.spec, state.shards.tensor(state.master, placement)
        is_copied = state.copied.start <= placement.offset < state.copied.stop
        if values.numel() and not is_copied:
            keys.append((placement, region_keys(spec, state.shards.atoms(spec), values)))
    return keys
