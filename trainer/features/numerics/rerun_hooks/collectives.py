"""Shows an observer the tensors of the collectives within a replica.

Megatron and Transformer Engine import torch's functions by name, so the process groups' methods are
wrapped instead, and only for as long as somebody observes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol
from unittest.mock import patch

import torch.distributed as dist

_ARGUMENTS: Final[dict[str, tuple[int | None, int | None]]] = {
    "allreduce": (0, 0),
    "broadcast": (None, 0),
    **dict.fromkeys(("allgather", "_allgather_base", "all_gather_single"), (1, 0)),
    **dict.fromkeys(("reduce_scatter", "_reduce_scatter_base", "reduce_scatter_single"), (1, 0)),
    **dict.fromkeys(("alltoall", "alltoall_base", "all_to_all_single"), (1, 0)),
    # These may be part of a batch, whose results exist only after its end.
    **dict.fromkeys(("send", "allreduce_coalesced"), (0, None)),
    **dict.fromkeys(("allgather_into_tensor_coalesced", "all_gather_single_coalesced"), (1, None)),
    **dict.fromkeys(
        ("reduce_scatter_tensor_coalesced", "reduce_scatter_single_coalesced"), (1, None)
    ),
}
"""For each method, by its old and new names, the positions of what it sends and receives."""


class Observer(Protocol):
    """The receiver of tensors, alone or in nested lists, that are ready on the current stream."""

    def gave(self, tensors: Any) -> None:
        """Handle what this rank is about to send."""

    def got(self, tensors: Any) -> None:
        """Handle what this rank has received."""


@contextmanager
def observed_by(observer: Observer) -> Iterator[None]:
    """Show `observer` the collectives of the `with` block, which then overlap nothing."""
    kind = type(dist.group.WORLD)
    methods: dict[str, Any] = {
        name: _observed(vars(kind)[name], observer, *positions)
        for name, positions in _ARGUMENTS.items()
        if name in vars(kind)
    }
    with patch.multiple(kind, **methods):
        yield


def _observed(
    method: Any, observer: Observer, sent: int | None, received: int | None
) -> Callable[..., Any]:
    def launch(group: Any, *args: Any, **kwargs: Any) -> Any:
        run = method.__get__(group, type(group))
        if kwargs or not _is_within_replica(group):
            return run(*args, **kwargs)
        if sent is not None:
            observer.gave(_unmasked(args[sent], args[-1]))
        work = run(*args)
        # A faulty GPU also adds and forwards the values of others, so results count too.
        if received is not None:
            if work is not None:
                work.wait()
            observer.got(_unmasked(args[received], args[-1]))
        return work

    return launch


def _is_within_replica(group: Any) -> bool:
    """Return False for the groups that change with the number of replicas."""
    is_across = group is dist.group.WORLD or "DATA_PARALLEL" in group.group_desc
    return group.size() > 1 and not is_across


def _unmasked(tensors: Any, options: Any) -> Any:
    """Drop the huge negative numbers with which a rank stays out of a maximum, as of logits."""
    operation: Any = options.reduceOp if isinstance(options, dist.AllreduceOptions) else None
    if operation == dist.ReduceOp.MAX:
        return [tensor.detach().clamp(min=0) for tensor in tensors]
    return tensors
