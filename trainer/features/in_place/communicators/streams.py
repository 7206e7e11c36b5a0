"""Keeps torch from handing out the CUDA streams of kept communicators a second time.

torch has 32 streams of each priority, and hands them out in turn to communicators and to
`torch.cuda.Stream()`. That suffices for one run of the script, but a few recoveries later it is
back at those that are still in use. Two users of a stream wait for each other, which slows steps
down and can deadlock a pipeline. So from its first recovery on, a process skips these streams.
"""

from __future__ import annotations

from collections import Counter
from functools import cache
from typing import Any, Final

import torch

POOL_SIZE: Final = 32
_HIGHEST: Final = -100
"""torch rounds this to the highest priority that it has, which is the one that NCCL gets."""
_SCRIPT: Final = "script"

_new_stream: Any = torch.cuda.Stream.__new__


class Streams:
    """The users of torch's streams in this process. Streams are known by their `stream_id`."""

    def __init__(self) -> None:
        self._held: dict[object, set[int]] = {}
        self._is_skipping = False

    def claim_next(self, owner: object, *, has_high_priority: bool) -> None:
        """Record that torch is about to give a stream to `owner`, and see that it is a free one."""
        priority = _HIGHEST if has_high_priority else 0
        if _pool_of(priority):
            self._take(owner, priority)
            # There is no way to put a stream back, except to go around once.
            for _ in range(POOL_SIZE - 1):
                _draw(priority)

    def release(self, owner: object) -> None:
        """Let others have the streams of `owner`. Any thread may call this."""
        self._held.pop(owner, None)

    def end_run(self) -> None:
        """Release the script's streams, and skip the others from now on."""
        self.release(_SCRIPT)
        if self._is_skipping or not self._held:
            return
        self._is_skipping = True

        def new_stream(cls: type, device: Any = None, priority: int = 0, **existing: Any) -> Any:
            if existing:
                return _new_stream(cls, device, priority, **existing)
            with torch.cuda.device(device):
                return self._take(_SCRIPT, priority, cls)

        torch.cuda.Stream.__new__ = staticmethod(new_stream)  # type: ignore[method-assign]

    def _take(self, owner: object, priority: int, cls: type = torch.cuda.Stream) -> Any:
        """Return the next of the streams with the fewest users."""
        users = Counter(number for held in list(self._held.values()) for number in tuple(held))
        fewest = min((users[number] for number in _pool_of(priority)), default=0)
        stream = _draw(priority, cls)
        while self._is_skipping and users[stream.stream_id] > fewest:
            stream = _draw(priority, cls)
        self._held.setdefault(owner, set()).add(stream.stream_id)
        return stream


def _draw(priority: int, cls: type = torch.cuda.Stream) -> Any:
    return _new_stream(cls, priority=priority)


@cache
def _pool_of(priority: int) -> frozenset[int]:
    """Return the streams of a priority, or none if torch does not hand them out as we expect."""
    first, second = ([_draw(priority).stream_id for _ in range(POOL_SIZE)] for _ in range(2))
    return frozenset(first if first == second else ())
