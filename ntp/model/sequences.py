"""What the layers must know about the microbatch that they compute, beyond its hidden states.

megatron-core's layers have no argument for it, so they find it in their `Slot`. The borders of
documents stay on the host, and so no layer waits for the device to learn them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor

from everstep.ntp.model.context_parallel import ContextParallel


@dataclass(frozen=True, slots=True)
class Packing:
    """The documents in the sequences of a microbatch. Tensors are int64, ``[batch, sequence]``."""

    starts: Sequence[Sequence[int]]
    """For each sequence, where its documents begin. The first one begins at 0."""
    positions: Tensor
    """The position of each token in its document."""
    learned: Tensor
    """1 where the label of a position has a loss, and 0 elsewhere."""

    def padded(self, padding: int) -> Packing:
        """The same with so many positions more, which join the last document and have no loss."""
        if not padding:
            return self
        positions, learned = (
            functional.pad(each, (0, padding)) for each in (self.positions, self.learned)
        )
        return replace(self, positions=positions, learned=learned)


@dataclass(frozen=True)
class Sequences:
    """A microbatch with its `packing`, if it has one, as a replica with this `context` computes it.

    `keys` has a number for each sample, from which its dropout masks follow. Without them nothing
    is dropped.
    """

    packing: Packing | None = None
    keys: Sequence[int] = ()
    context: ContextParallel | None = None
    device: torch.device | None = None

    @cached_property
    def starts(self) -> Sequence[Sequence[int]]:
        """Those of the packing; empty if no sequence has more than one document."""
        starts = self.packing.starts if self.packing else ()
        return starts if any(len(each) > 1 for each in starts) else ()

    @cached_property
    def positions(self) -> Tensor | None:
        """Those of the replica's tokens in their documents, ``[sequence, batch]``; None if they do
        not restart."""
        return self._own(self.packing.positions) if self.packing and self.starts else None

    @cached_property
    def learned(self) -> Tensor | None:
        """Which of the replica's positions have a loss, ``[sequence, batch]``; None: all do."""
        return self._own(self.packing.learned) if self.packing else None

    @cached_property
    def device_keys(self) -> Tensor:
        """32 bits of each of the `keys`."""
        return self._uploaded([each % 2**32 - 2**31 for each in self.keys])

    @cached_property
    def packed_seq_params(self) -> Any:
        """The documents of all sequences in one row, as Transformer Engine's kernels take them."""
        from megatron.core.packed_seq_params import PackedSeqParams

        assert self.packing is not None
        batch, length = self.packing.positions.shape
        bounds = [row * length + each for row, some in enumerate(self.starts) for each in some]
        bounds.append(batch * length)
        longest = max(stop - start for start, stop in pairwise(bounds))
        # cuDNN builds a kernel for each bound that it is given, so there should be few.
        longest = min(length, 1 << (longest - 1).bit_length())
        offsets = self._uploaded(bounds)
        return PackedSeqParams(
            qkv_format="thd",
            cu_seqlens_q=offsets,
            cu_seqlens_kv=offsets,
            max_seqlen_q=longest,
            max_seqlen_kv=longest,
        )

    def _own(self, whole: Tensor) -> Tensor:
        return (self.context.own(whole) if self.context else whole).T

    def _uploaded(self, numbers: list[int]) -> Tensor:
        host = torch.tensor(numbers, dtype=torch.int32)
        if self.device is None or self.device.type != "cuda":
            return host
        # A copy from memory that is not pinned would hold the host up until the device is idle.
        return host.pin_memory().to(self.device, non_blocking=True)
