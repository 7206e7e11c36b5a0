"""Moves tokens among a guest's context-parallel (CP) ranks, so that padding ends the sequence.

Megatron cuts a sequence into 2 x CP equal chunks, and gives each rank an early chunk and the
matching late one. RoPE, ring attention and multi-token prediction derive a token's position from
that zigzag split, so padding on each rank would lie amid the sequence, where later tokens see it.
Instead, the model gets the zigzag split of the longer sequence, and the script gets the output for
the tokens that it passed. No layer exchanges anything more than before.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


class _Tokens:
    """A rank's real tokens in one split. `peers` are the ranks that have them in the other."""

    def __init__(self, peers: Tensor, ranks: int, device: str) -> None:
        self.counts: list[int] = peers.bincount(minlength=ranks).tolist()
        self.by_peer = peers.argsort(stable=True).to(device)
        self.by_position = self.by_peer.argsort()


class Zigzag:
    """This rank's part of a sequence of `real` tokens, before and after it grows to `padded`."""

    def __init__(self, real: int, padded: int, group: Any, device: str = "cuda") -> None:
        rank = group.rank()
        ranks = group.size()
        before = _owners(real, ranks)
        after = _owners(padded, ranks)[:real]
        self._group = group
        self._in_script = _Tokens(after[before == rank], ranks, device)
        self._in_model = _Tokens(before[after == rank], ranks, device)
        self.real_tokens = sum(self._in_model.counts)
        """How many of this rank's tokens in the model are real. They precede its padding."""

    def to_model(self, tensor: Tensor) -> Tensor:
        """Trade the script's [batch, token] input for this rank's real tokens in the model."""
        # A script may leave an input on the CPU that the model never reads, such as the positions.
        tensor = tensor.to(self._in_script.by_peer.device)
        return self._move(tensor, self._in_script, self._in_model)

    def to_script(self, tensor: Tensor) -> Tensor:
        """Trade the model's padded [batch, token, ...] output for that of the script's tokens."""
        return self._move(tensor, self._in_model, self._in_script)

    def _move(self, tensor: Tensor, source: _Tokens, target: _Tokens) -> Tensor:
        from megatron.core.tensor_parallel import all_to_all

        sent = tensor.transpose(0, 1).index_select(0, source.by_peer)
        received: Tensor = all_to_all(self._group, sent, target.counts, source.counts)
        del sent  # Logits are large.
        return received.transpose(0, 1).index_select(1, target.by_position)


def _owners(length: int, ranks: int) -> Tensor:
    """Return the CP rank that has each position of a sequence."""
    chunks = torch.arange(length, device="cpu") // (length // (2 * ranks))
    return torch.minimum(chunks, 2 * ranks - 1 - chunks)
