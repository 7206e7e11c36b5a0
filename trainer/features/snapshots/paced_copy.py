"""Copies a snapshot to host memory at the speed of the link, without holding up training."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from everstep.trainer.base.host_copies import current_stream, marker
from everstep.trainer.base.interruption import Interruption

PIECES_IN_FLIGHT: Final = 3
"""Training's own small copies wait for all that is queued on the same copy engine, so this is as
few as keep the link busy while the thread wakes up and launches the next."""


@torch.no_grad()
def copy_pieces(
    targets: Sequence[list[Tensor]],
    sources: Sequence[list[Tensor]],
    is_awaited: threading.Event,
    interruption: Interruption,
) -> torch.cuda.Event:
    """Launch the copies on the current stream, and return the `marker` behind the last.

    Once training `is_awaited`, it has no copies of its own, and the rest is launched at once.
    Training still waits for the piece that this thread is asleep on. That is short, unless the host
    is a whole step ahead, so that the GPU has yet to finish the update that is being copied.
    """
    stream = current_stream()
    in_flight = deque[torch.cuda.Event]()
    for target, source in zip(targets, sources, strict=True):
        if len(in_flight) >= PIECES_IN_FLIGHT and not is_awaited.is_set():
            in_flight.popleft().synchronize()
        interruption.check()
        torch._foreach_copy_(target, source, non_blocking=True)
        in_flight.append(marker(stream))
    return marker(stream)
