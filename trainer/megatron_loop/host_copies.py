"""Copies from the GPU to the host that the training thread launches and never waits for."""

from __future__ import annotations

import time
from collections.abc import Mapping

import torch
from torch import Tensor

POLL_SECONDS = 0.002


class HostCopies:
    """Copies of small `tensors` as they are now, which are made on `stream`.

    Kernels that are launched later wait for them on the GPU, so they may change the tensors.
    """

    def __init__(self, tensors: Mapping[str, Tensor], stream: torch.cuda.Stream) -> None:
        self._done = torch.cuda.Event()
        computing = torch.cuda.current_stream()
        stream.wait_stream(computing)
        with torch.cuda.stream(stream):
            self._copies = {
                name: tensor.detach().to("cpu", non_blocking=True, copy=True)
                for name, tensor in tensors.items()
            }
            self._done.record()
        computing.wait_event(self._done)

    def result(self) -> dict[str, Tensor]:
        """The copies, once they have arrived. This is for other threads."""
        wait_for(self._done)
        return self._copies


def wait_for(event: torch.cuda.Event) -> None:
    """Wait until the GPU has reached `event`. Its own `synchronize` would keep a core busy."""
    while not event.query():
        time.sleep(POLL_SECONDS)
