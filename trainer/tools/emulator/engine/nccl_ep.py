"""NCCL EP, which takes tokens to their experts' ranks and back.

Like the real one, it has one context in a process, and borrows the communicator of a process group.
It launches there behind torch's back, so no count of collectives includes its own. The context must
be released before that communicator ends, and before another one is set up.

Every rank gathers all tokens and picks its own, so the host waits only where it must learn their
number. There is no zero-copy mode, and no MXFP8 on the wire.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from everstep.trainer.tools.emulator.engine import absent
from everstep.trainer.tools.emulator.engine.kernel import store, wide

__all__ = [
    "ep_combine",
    "ep_combine_bwd",
    "ep_dispatch_bwd",
    "ep_finalize",
    "ep_get_zero_copy",
    "ep_handle_mem_size",
    "ep_initialize",
    "ep_prepare_and_dispatch",
    "ep_zero_copy_supported",
    "get_nccl_comm_ptr",
]

_NOWHERE = -1
"""The expert of a padding token, and the row of a token that another rank receives."""
_lent = WeakValueDictionary[int, Any]()
_context: _Context | None = None


@dataclass(frozen=True)
class _Context:
    """A *route* is one of a token's choices of an expert. A layer's handle has a number for each
    route of each rank: its row among the tokens that this rank receives."""

    backend: Any
    local_experts: int
    max_tokens: int

    def gather(self, own: Tensor, padding: int = 0) -> Tensor:
        """Return the rows of all ranks, each padded to the most tokens that a rank may have."""
        if len(own) > self.max_tokens:
            raise RuntimeError(
                f"NCCL EP got {len(own)} tokens, and has room for {self.max_tokens}."
            )
        padded = own.new_full((self.max_tokens, *own.shape[1:]), padding)
        padded[: len(own)] = own
        gathered = own.new_empty(self.backend.size() * self.max_tokens, *own.shape[1:])
        self._launch(self.backend._make.all_gather([gathered], padded))
        return gathered

    def give_back(self, handle: Tensor, received: Tensor, top_k: int) -> Tensor:
        """Return the row that came back for each route of this rank's tokens, or zeros."""
        with_zeros = wide(torch.cat([received, received.new_zeros(1, *received.shape[1:])]))
        routes = with_zeros[_rows(handle, len(received))]
        own = routes.new_empty(self.max_tokens * top_k, *received.shape[1:])
        self._launch(self.backend._make.reduce_scatter(own, [routes], dist.ReduceOp.SUM))
        return own.view(self.max_tokens, top_k, *received.shape[1:])

    def _launch(self, operation: Any) -> None:
        self.backend._communicator().launch([operation], asynchronous=False)


def get_nccl_comm_ptr(group: dist.ProcessGroup) -> int:
    backend = group._get_backend(torch.device("cuda"))
    if not hasattr(backend, "_communicator"):
        absent.refuse("NCCL EP outside of emulated NCCL")
    _lent[id(backend)] = backend
    return id(backend)


def ep_initialize(pointer: int, _name: str, experts: int, max_tokens: int, *_: object) -> None:
    global _context
    if _context is not None:
        raise RuntimeError("NCCL EP was set up again without being released.")
    backend = _lent[pointer]
    _context = _Context(backend, experts // backend.size(), max_tokens)


def ep_finalize() -> None:
    """This needs no other rank, but waits for the GPU."""
    global _context
    if _context is None:
        return
    torch.cuda.synchronize()
    if _context.backend._is_aborted:
        raise RuntimeError("NCCL EP was released after its communicator, which would crash.")
    _context = None


def ep_zero_copy_supported() -> bool:
    return False


def ep_get_zero_copy() -> bool:
    return False


def ep_handle_mem_size(top_k: int, _alignment: int) -> int:
    context = _current()
    return int(context.backend.size() * context.max_tokens * top_k * torch.int64.itemsize)


def ep_prepare_and_dispatch(
    handle: Tensor,
    experts: Tensor,
    tokens: Tensor,
    weights: Tensor,
    counts: Tensor,
    total: Tensor,
    top_k: int,
    alignment: int,
    received: Tensor | None = None,
    received_weights: Tensor | None = None,
    _received_scales: Tensor | None = None,
    tokens_scale_inv: Tensor | None = None,
) -> list[Tensor]:
    """Without tensors for the results, this waits until it knows their size."""
    _refuse_scales(tokens_scale_inv)
    context = _current()
    needed = _route(handle, experts, max(alignment, 1))
    total.copy_(needed.sum().view(1))
    if received is None or received_weights is None:
        received = tokens.new_empty(int(total), tokens.shape[1])
        received_weights = weights.new_empty(int(total))
    # The tokens that do not fit are dropped.
    store(counts, needed.cumsum(0).clamp(max=len(received)).diff(prepend=needed.new_zeros(1)))
    _receive(handle, context.gather(tokens).repeat_interleave(top_k, 0), received)
    _receive(handle, context.gather(weights).flatten(), received_weights)
    return [received, received_weights]


def ep_combine(handle: Tensor, received: Tensor, result: Tensor, top_k: int, *_: object) -> None:
    store(result, _current().give_back(handle, received, top_k)[: len(result)].sum(1))


def ep_dispatch_bwd(
    handle: Tensor,
    dreceived: Tensor,
    dreceived_weights: Tensor,
    dtokens: Tensor,
    dweights: Tensor,
    top_k: int,
    *_: object,
) -> None:
    ep_combine(handle, dreceived, dtokens, top_k)
    store(dweights, _current().give_back(handle, dreceived_weights, top_k)[: len(dweights)])


def ep_combine_bwd(
    handle: Tensor,
    dresult: Tensor,
    dreceived: Tensor,
    top_k: int,
    _alignment: int,
    _dtype: torch.dtype,
    *scales: Tensor | None,
) -> None:
    _refuse_scales(*scales)
    _receive(handle, _current().gather(dresult).repeat_interleave(top_k, 0), dreceived)


def _current() -> _Context:
    if _context is None:
        raise RuntimeError("NCCL EP is not set up.")
    return _context


def _route(handle: Tensor, experts: Tensor, alignment: int) -> Tensor:
    """Fill the handle, and return how many rows each of this rank's experts needs."""
    context = _current()
    first = context.backend.rank() * context.local_experts
    own = torch.arange(first, first + context.local_experts, device=experts.device)
    is_chosen = context.gather(experts, _NOWHERE).view(-1, 1) == own
    needed = (is_chosen.sum(0) + alignment - 1) // alignment * alignment
    rows = needed.cumsum(0) - needed + is_chosen.cumsum(0) - 1
    store(handle.view(torch.int64), rows.masked_fill(~is_chosen, _NOWHERE).amax(1))
    return needed


def _rows(handle: Tensor, capacity: int) -> Tensor:
    """Return each route's row, which is `capacity` if this rank does not receive it."""
    rows = handle.view(torch.int64)
    return rows.masked_fill(rows == _NOWHERE, capacity).clamp(max=capacity)


def _receive(handle: Tensor, routes: Tensor, received: Tensor) -> None:
    with_waste = routes.new_zeros(len(received) + 1, *routes.shape[1:])
    with_waste[_rows(handle, len(received))] = routes
    store(received, with_waste[:-1])


def _refuse_scales(*scales: Tensor | None) -> None:
    if any(each is not None for each in scales):
        absent.refuse("MXFP8 in NCCL EP")
