"""The gate through which collectives and messages are launched, until a recovery closes it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

import torch

from everstep.health.error_causes import OF_NCCL
from everstep.trainer.base import unwinding
from everstep.trainer.base.errors import Interrupted
from everstep.trainer.base.interruption import REVOKED
from everstep.trainer.features.in_place.communicators.c10d import (
    END_BATCH,
    SAME_SIZE,
    SHUTDOWN,
    START_BATCH,
)
from everstep.trainer.features.in_place.communicators.communicator import Communicator
from everstep.trainer.features.in_place.communicators.revocation import Revocation

T = TypeVar("T")
_CREATE: Final = "create"


class _OpenBatches(threading.local):
    def __init__(self) -> None:
        self.groups: list[Any] = []


class Gate:
    """It lets a batch through whole, as one left open would swallow its thread's later launches."""

    def __init__(self, communicators: dict[Any, Communicator]) -> None:
        self.is_closed = False
        self.revocation = Revocation()
        self._communicators = communicators
        self._inside: list[Communicator | None] = []
        """An entry for each launch that is under way, and for each open batch. None stands for a
        group without a `Communicator`, for the creation of a group, or for a CUDA graph."""
        self._batches = _OpenBatches()
        self._left = threading.Condition()
        self._may_abort_launches = False
        self.has_open_group = False
        """Whether torch may have raised between `ncclGroupStart` and `ncclGroupEnd`. NCCL would
        then fail or swallow that thread's operations in any communicator."""

    def launch(
        self, group: Any, name: str, method: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Run a group's method, or raise Interrupted. Every collective of a step comes here."""
        if name == SHUTDOWN:
            return self._shut_down(group, method)
        communicator = self._communicators.get(group)
        batches = self._batches.groups
        # Entering comes before the check, so whoever closes the gate sees all that got through.
        self._inside.append(communicator)
        if (self.is_closed or REVOKED.value) and not batches:
            self._leave(communicator)
            unwinding.leave(Interrupted())
        try:
            if name == START_BATCH:
                method(group, *args, **kwargs)
                batches.append(group)
                return self._inside.append(communicator)
            if name == END_BATCH:
                work = self._end_batch(group, communicator, partial(method, group, *args, **kwargs))
            else:
                if communicator is not None:
                    communicator.count(name, args, is_batched=bool(batches))
                work = method(group, *args, **kwargs)
            if communicator is not None and not batches:
                self.revocation.add(communicator)
            return work
        except BaseException as error:
            if communicator is not None:
                communicator.is_in_doubt = True
            # nccl2 ends its groups whatever happens.
            if communicator is None or not communicator.is_nccl2:
                self.has_open_group |= _may_leave_group_open(name, error)
            if group in batches:
                with suppress(RuntimeError):
                    group._end_coalescing(torch.device("cuda"))
            raise
        finally:
            self._leave(communicator)

    @property
    def has_open_batch(self) -> bool:
        """Whether NCCL would hold back the launches of this thread, and run them all at once."""
        return bool(self._batches.groups)

    def create(self, make: Callable[[], T]) -> T:
        """Create a group, which may wait for other ranks like a launch, or raise Interrupted."""
        made: T = self.launch(None, _CREATE, lambda _: make())
        return made

    def admits(self, count: Callable[[], None]) -> bool:
        """Return whether the gate is open. If so, `count` has run as if it were a launch."""
        self._inside.append(None)
        try:
            if is_open := not self.is_closed:
                count()
            return is_open
        finally:
            self._leave(None)

    def wait_for_launches(self, seconds: float) -> bool:
        """Return whether all launches end in time, and doubt the communicators of stuck ones."""
        with self._left:
            if self._left.wait_for(lambda: not self._inside, seconds):
                return True
        for communicator in filter(None, self._inside.copy()):
            communicator.is_in_doubt = True
        return False

    def wait_until_unused(self, communicator: Communicator | None) -> None:
        """Wait until an abort would not free a communicator under a thread that is using it."""
        users = {communicator, None}
        with self._left:
            self._left.wait_for(lambda: self._may_abort_launches or users.isdisjoint(self._inside))

    def allow_aborting_launches(self) -> None:
        """End the waits in `wait_until_unused`."""
        with self._left:
            self._may_abort_launches = True
            self._left.notify_all()

    def _shut_down(self, group: Any, method: Callable[[Any], None]) -> None:
        # Once the gate is closed, a shutdown would end a kept backend, or wait for a lost rank.
        if self.is_closed:
            return
        communicator = self._communicators.get(group)
        # The last of the groups that share a backend ends it.
        if sum(it is communicator for it in self._communicators.values()) <= 1:
            if communicator:
                self.revocation.remove(communicator)
            method(group)
            if communicator:
                communicator.release_streams()
        self._communicators.pop(group, None)

    def _end_batch(
        self, group: Any, communicator: Communicator | None, run: Callable[[], Any]
    ) -> Any:
        if group not in self._batches.groups:
            # A failed operation has already ended it.
            return None
        self._batches.groups.remove(group)
        self._leave(communicator)
        return run()

    def _leave(self, communicator: Communicator | None) -> None:
        self._inside.remove(communicator)
        if self.is_closed:
            with self._left:
                self._left.notify_all()


def _may_leave_group_open(name: str, error: BaseException) -> bool:
    if name == END_BATCH:
        return True
    # The others are a single call of NCCL, or have a guard that ends their group.
    has_group = name != _CREATE and name != "barrier" and name not in SAME_SIZE
    return has_group and bool(OF_NCCL.search(str(error)))
