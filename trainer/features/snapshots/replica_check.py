"""Confirms that the state which data-parallel ranks take for replicated is the same on all of them.

Each rank saves only a part of such state. If a fork's optimizer deals its parameters out to the
replicas, or keeps a momentum of its own on each, those parts add up to no rank's state.

The ranks compare all names and shapes, and a sample of the optimizer's values. They use a vote and
copies to the host, so the GPU runs no kernel or collective that it would not run under torchrun.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final

from torch import Tensor
from xxhash import xxh3_64_hexdigest

from everstep.trainer.base.host_copies import HostCopies, stream_for
from everstep.trainer.features.snapshots.shards.state_entries import StateUnsupported
from everstep.trainer.features.snapshots.training_state.optimizer_state import (
    OptimizerState,
    Replicated,
)
from everstep.trainer.votes.votes import Votes

SAMPLED_ELEMENTS: Final = 64
TOLERANCE: Final = 0.02
"""The `_fingerprint`s of unrelated values differ by about 1. Replicas may differ by rounding."""
MAX_ROUNDS: Final = 64
"""Overflows of float16 delay an optimizer's first state."""
NO_STATE_YET: Final = "no optimizer state yet"


class ReplicaCheck:
    """Compares the replicas' `state` before each snapshot, until that includes the optimizer's."""

    def __init__(self, state: OptimizerState, votes: Votes) -> None:
        self._state = state
        self._votes = votes
        self._rounds_left = MAX_ROUNDS

    def why_unlike(self) -> str:
        """Return how the replicas differ, or "". All ranks must call this together."""
        if not self._rounds_left:
            return ""
        ballot = []
        # The snapshot itself reports such state.
        with suppress(StateUnsupported):
            for group, held in self._state.replicated().items():
                samples = HostCopies(samples_of(held.moments), stream_for("small state")).result()
                ballot += flags_for(group, held, samples.values(), self._state)
        flags = self._votes.cast("replicas", ballot).result().flags
        self._rounds_left = self._rounds_left - 1 if NO_STATE_YET in flags else 0
        return difference_in(flags)


def samples_of(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return views of the first few elements of each tensor."""
    return {name: it.view(-1)[:SAMPLED_ELEMENTS] for name, it in tensors.items()}


def flags_for(
    group: str, held: Replicated, samples: Collection[Tensor], state: OptimizerState
) -> list[str]:
    """Return a rank's ballot. Equal replicas cast the same flags, so the vote stays small."""
    layout = xxh3_64_hexdigest(repr(held.layout).encode())
    flag = json.dumps([group, layout, round(_fingerprint(samples), 3)])
    is_early = held.layout and not held.moments and state.awaits_first_update
    return [flag, NO_STATE_YET] if is_early else [flag]


def difference_in(flags: Iterable[str]) -> str:
    """Return why the ballots of all ranks rule out snapshots, or "" if they do not."""
    layouts: defaultdict[str, set[str]] = defaultdict(set)
    fingerprints: defaultdict[str, list[float]] = defaultdict(list)
    for group, layout, fingerprint in map(json.loads, sorted({*flags} - {NO_STATE_YET})):
        layouts[group].add(layout)
        fingerprints[group].append(fingerprint)
    for group, found in fingerprints.items():
        has_same_tensors = len(layouts[group]) == 1
        if not has_same_tensors or max(found) - min(found) > TOLERANCE:
            what = "values" if has_same_tensors else "tensors"
            return (
                f"the optimizer has different {what} on the data-parallel ranks of {group}, which "
                "a snapshot would take for copies; shard it with Megatron's distributed or "
                "layer-wise optimizer"
            )
    return ""


def _fingerprint(samples: Collection[Tensor]) -> float:
    """Return a signed sum in which every sample has the same weight, whatever its scale."""
    total = 0.0
    for sample in samples:
        values = sample.double().tolist()
        norm = math.hypot(*values)
        if 0 < norm < math.inf:
            total += sum(values) / norm
    return total / math.sqrt(len(samples) or 1)
