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
        self._copies: dict[str, Tensor] = {}
        if not tensors:
            return
        computing = current_stream()
        stream.wait_stream(computing)
        # `with torch.cuda.stream` would take longer than the copies.
        torch.cuda.set_stream(stream)
        try:
            for name, tensor in tensors.items():
                self._copies[name] = tensor.detach().to("cpu", non_blocking=True, copy=True)
        finally:
            torch.cuda.set_stream(computing)
        self._done = stream.record_event()
        computing.wait_event(self._done)

    def result(self) -> dict[str, Tensor]:
        """The copies, once they have arrived. This is for other threads."""
        if self._copies:
            wait_for(self._done)
        return self._copies


def current_stream() -> torch.cuda.Stream:
    """torch's own takes several times as long when it has to find the device by itself."""
    return torch.cuda.current_stream(torch.cuda.current_device())


def wait_for(event: torch.cuda.Event) -> None:
    """Wait until the GPU has reached `event`. Its own `synchronize` would keep a core busy."""
    while not event.query():
        time.sleep(POLL_SECONDS)
