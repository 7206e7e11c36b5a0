"""Packed sequences (the `thd` format), and how context parallelism splits them.

`offsets` are Transformer Engine's `cu_seqlens`: where each sequence starts, and where the last one
ends. They are on the GPU, so everything here works with indices and never reads them on the host.

With context parallelism, a sequence is cut into two chunks for each rank. Rank r holds the r-th
chunk from the start and the r-th from the end, which are the halves of its local sequence.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from everstep.trainer.tools.emulator.engine import absent
from everstep.trainer.tools.emulator.engine.kernel import kernel, store


def locate(offsets: Tensor, tokens: int) -> tuple[Tensor, Tensor]:
    """The sequence of each token, and its position there. Tokens after the end join the last."""
    offsets = offsets.long()
    index = torch.arange(tokens, device=offsets.device)
    sequence = (index[:, None] >= offsets[1:-1]).sum(1)
    return sequence, index - offsets[sequence]


def global_position(
    position: Tensor, local_length: int | Tensor, cp_size: int, cp_rank: int
) -> Tensor:
    """Where a token of a rank's local sequence is in the whole sequence."""
    if cp_size == 1:
        return position
    chunk = local_length // 2
    return position + chunk * torch.where(position < chunk, cp_rank, 2 * cp_size - 2 - cp_rank)


@kernel
def convert_thd_to_bshd(
    tensor: Tensor, offsets: Tensor, _batch_size: object, max_length: int
) -> Tensor:
    position = torch.arange(max_length, device=tensor.device)
    is_token = position < offsets.diff()[:, None]
    index = (offsets[:-1, None] + position) * is_token
    return torch.where(is_token[..., None, None], tensor[index], 0)


@kernel
def convert_bshd_to_thd(tensor: Tensor, offsets: Tensor, tokens: int) -> Tensor:
    sequence, position = locate(offsets, tokens)
    is_token = position < offsets.diff()[sequence]
    return torch.where(is_token[:, None, None], tensor[sequence, position * is_token], 0)


@kernel
def thd_get_partitioned_indices(offsets: Tensor, tokens: int, cp_size: int, cp_rank: int) -> Tensor:
    if offsets.dtype != torch.int32 or offsets.dim() != 1 or tokens % (2 * cp_size):
        raise RuntimeError("Expected a vector of int32 offsets, and two equal chunks a rank.")
    local = offsets // cp_size
    sequence, position = locate(local, tokens // cp_size)
    position = global_position(position, local.diff()[sequence], cp_size, cp_rank)
    return (offsets[sequence] + position).int()


@kernel
def thd_sequence_order_to_cp_rank_order(
    tensor: Tensor, offsets: Tensor, cp_size: int, tokens: int
) -> Tensor:
    return tensor[_rank_order(offsets, tokens, cp_size)]


@kernel
def thd_cp_rank_order_to_sequence_order(
    tensor: Tensor, offsets: Tensor, cp_size: int, tokens: int
) -> Tensor:
    return torch.zeros_like(tensor).index_copy_(0, _rank_order(offsets, tokens, cp_size), tensor)


@kernel
def thd_read_half_tensor(tensor: Tensor, offsets: Tensor, half: int) -> Tensor:
    return tensor.index_select(-3, _half(offsets, tensor.shape[-3], half))


@kernel
def thd_read_second_half_lse(
    lse: Tensor, offsets: Tensor, is_packed: bool, _half_length: object
) -> Tensor:
    return lse[:, _second_half_of_lse(lse, offsets, is_packed)]


@kernel
def thd_second_half_lse_correction(
    lse: Tensor, step_lse: Tensor, offsets: Tensor, is_packed: bool
) -> None:
    index = _second_half_of_lse(lse, offsets, is_packed)
    lse.data.index_copy_(1, index, torch.logaddexp(lse[:, index], step_lse))


@kernel
def thd_out_correction(
    out: Tensor,
    step_out: Tensor,
    old_lse: Tensor,
    lse: Tensor,
    step_lse: Tensor,
    offsets: Tensor,
    second_half: bool,
    is_packed: bool,
) -> None:
    """Merge the attention over one more block of keys into the attention over those before."""
    index = _second_half_of_lse(lse, offsets, is_packed)
    if not second_half:
        index = torch.arange(len(out), device=out.device)
    old_share = (old_lse - lse)[:, index].exp().T[..., None]
    step_share = (step_lse - lse[:, index]).exp().T[..., None]
    merged = out[index] * old_share + step_out * step_share
    out.data.index_copy_(0, index, merged.to(out.dtype))


@kernel
def thd_grad_correction(grad: Tensor, step_grad: Tensor, offsets: Tensor, *actions: str) -> None:
    """Apply an action to each half. `step_grad` has only the halves that are added or copied."""
    for half, action in enumerate(actions):
        index = _half(offsets, grad.shape[-3], half)
        if action == "zero":
            grad.data.index_fill_(-3, index, 0)
        elif action != "none":
            is_whole = step_grad.shape == grad.shape
            value = step_grad.index_select(-3, index) if is_whole else step_grad
            if action == "add":
                value = value + grad.index_select(-3, index)
            grad.data.index_copy_(-3, index, value)


@kernel
def thd_copy_valid_tokens_from_per_split_to_rank_local(
    out: Tensor, step_out: Tensor, padded_offsets: Tensor, offsets: Tensor
) -> None:
    """The only kernel that makes the host wait.

    Two streams fill different rows of `out` at once. A write through indices counts as a write of
    the whole tensor and would be reported as a race, so this one needs slices.
    """
    for start, length in zip(padded_offsets[:-1].tolist(), offsets.diff().tolist(), strict=True):
        store(out[start : start + length], step_out[start : start + length])


def _rank_order(offsets: Tensor, tokens: int, cp_size: int) -> Tensor:
    ranks = [thd_get_partitioned_indices(offsets, tokens, cp_size, each) for each in range(cp_size)]
    return torch.cat(ranks).long()


def _half(offsets: Tensor, tokens: int, half: int) -> Tensor:
    """The indices of the first or second half of every sequence, and of the padding at the end."""
    offsets = functional.pad(offsets, (0, 1), value=tokens)
    sequence, position = locate(offsets // 2, tokens // 2)
    return offsets[sequence] + position + half * (offsets.diff()[sequence] // 2)


def _second_half_of_lse(lse: Tensor, offsets: Tensor, is_packed: bool) -> Tensor:
    if not is_packed:
        absent.refuse("softmax statistics of packed sequences with a batch dimension")
    return _half(offsets, lse.shape[1], 1)
