"""A group of everstep's own that torch.distributed does not know, such as the link to guests."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from everstep.trainer.features.in_place.communicators.c10d import END_BATCH


class PrivateGroup:
    """It has the operations of `backend`, and passes them to `launch` like those of any group."""

    def __init__(self, backend: Any, launch: Callable[..., Any]) -> None:
        self._backend = backend
        self._launch = launch

    def __getattr__(self, name: str) -> Any:
        def method(_group: object, *args: Any) -> Any:
            # Unlike a process group, a backend ends a batch without being told the device.
            return getattr(self._backend, name)(*(() if name == END_BATCH else args))

        return partial(self._launch, self, name, method)
