"""Information about the current microbatch that layers need in addition to its hidden states.

megatron-core's layers have no argument for this information, so they read it from their `Slot`.
Document boundaries stay on the host, so no layer synchronizes with the GPU to read them.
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

from everstep.ntp.uneven.model.context_parallel import ContextParallel


@dataclass(frozen=True, slots=True)
class Packing:
    """The documents in the sequences of a microbatch. Tensors are int64, ``[batch, sequence]``."""

    starts: Sequence[Sequence[int]]
    """The start positions of the documents in each sequence. The first document starts at 0."""
    positions: Tensor
    """The position of each token in its document."""
    learned: Tensor
    """The loss mask: 1 where the label of a position has a loss, and 0 elsewhere."""

    def padded(self, padding: int) -> Packing:
        """Append `padding` tokens without loss to the last document of each sequence."""
        if not padding:
            return self
        positions, learned = (
            functional.pad(tensor, (0, padding)) for tensor in (self.positions, self.learned)
        )
        return replace(self, positions=positions, learned=learned)


@dataclass(frozen=True)
class Sequences:
    """The document boundaries, context-parallel split and dropout seeds of a microbatch.

    They are in `packing`, `context` and `keys`, and each is optional. `keys` has one seed per
    sample. Without seeds, dropout is off.
    """

    packing: Packing | None = None
    keys: Sequence[int] = ()
    context: ContextParallel | None = None
    device: torch.device | None = None

    @cached_property
    def starts(self) -> Sequence[Sequence[int]]:
        """The document starts of each sequence, or () if no sequence has more than one document."""
        starts = self.packing.starts if self.packing else ()
        return starts if any(len(row) > 1 for row in starts) else ()

    @cached_property
    def positions(self) -> Tensor | None:
        """The positions of the replica's tokens within their documents, ``[sequence, batch]``.

        The value is None if every sequence is a single document.
        """
        return self._own(self.packing.positions) if self.packing and self.starts else None

    @cached_property
    def learned(self) -> Tensor | None:
        """The loss mask of the replica's positions, ``[sequence, batch]``, or None if all count."""
        return self._own(self.packing.learned) if self.packing else None

    @cached_property
    def device_keys(self) -> Tensor:
        """The dropout keys, reduced to 32 bits, as a tensor on the GPU."""
        return self._uploaded([key % 2**32 - 2**31 for key in self.keys])

    @cached_property
    def packed_seq_params(self) -> Any:
        """The microbatch's document boundaries, in the ``thd`` format of Transformer Engine."""
        from megatron.core.packed_seq_params import PackedSeqParams

        assert self.packing is not None
        batch, length = self.packing.positions.shape
        bounds = [row * length + at for row, starts in enumerate(self.starts) for at in starts]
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
        # A copy from unpinned memory would block the host until the GPU is idle.
        return host.pin_memory().to(self.device, non_blocking=True)
