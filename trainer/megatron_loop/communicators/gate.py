"""The gate through which collectives and messages are launched, until a recovery closes it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import ref

import torch

from everstep.trainer.megatron_loop.base import unwinding
from everstep.trainer.megatron_loop.base.errors import Interrupted
from everstep.trainer.megatron_loop.communicators.c10d import (
    END_BATCH,
    MESSAGES,
    SHUTDOWN,
    START_BATCH,
)
from everstep.trainer.megatron_loop.communicators.communicator import Communicator


class _OpenBatches(threading.local):
    def __init__(self) -> None:
        self.groups: list[Any] = []


class Gate:
    """It lets a batch through whole, as one left open would swallow its thread's later launches."""

    def __init__(self, communicators: dict[Any, Communicator]) -> None:
        self.is_closed, self._communicators = False, communicators
        self._inside: list[Communicator | None] = []
        """An entry for each launch that is under way, and for each open batch."""
        self._batches, self._left = _OpenBatches(), threading.Condition()
        self._has_batch_failed = False

    @property
    def is_clear(self) -> bool:
        """Whether all launches and batches have ended. torch miscounts a batch whose end raises."""
        return not self._inside and not self._has_batch_failed

    def launch(
        self, group: Any, name: str, method: Callable[..., Any], /, *given: Any, **named: Any
    ) -> Any:
        """Run a group's method, or raise Interrupted. Every collective of a step comes here."""
        if name == SHUTDOWN:
            return self._shut_down(group, method)
        communicator, batches = self._communicators.get(group), self._batches.groups
        # Entering comes before the check, so whoever closes the gate sees all that got through.
        self._inside.append(communicator)
        if self.is_closed and not batches:
            self._leave(communicator)
            unwinding.leave(Interrupted())
        try:
            if name == START_BATCH:
                method(group, *given, **named)
                batches.append(group)
                return self._inside.append(communicator)
            if name == END_BATCH:
                work = self._end_batch(group, communicator, partial(method, group, *given, **named))
            else:
                if communicator is not None:
                    communicator.count(name, given, is_batched=bool(batches))
                work = method(group, *given, **named)
            if work is not None and communicator is not None and name not in MESSAGES:
                communicator.works.add(ref(work, communicator.works.discard))
            return work
        except BaseException:
            if communicator is not None:
                communicator.is_in_doubt = True
            if group in batches:
                with suppress(RuntimeError):
                    group._end_coalescing(torch.device("cuda"))
            raise
        finally:
            self._leave(communicator)

    def wait_for_launches(self, seconds: float) -> None:
        """Wait for the launches that got through, and doubt the communicators of stuck ones."""
        with self._left:
            self._left.wait_for(lambda: not self._inside, seconds)
        for communicator in filter(None, self._inside.copy()):
            communicator.is_in_doubt = True

    def _shut_down(self, group: Any, method: Callable[[Any], None]) -> None:
        # Once the gate is closed, a shutdown would end a kept backend, or wait for a lost rank.
        if not self.is_closed:
            method(group)
            self._communicators.pop(group, None)

    def _end_batch(
        self, group: Any, communicator: Communicator | None, run: Callable[[], Any]
    ) -> Any:
        if group not in self._batches.groups:
            # A failed operation has already ended it.
            return None
        self._batches.groups.remove(group)
        self._leave(communicator)
        try:
            return run()
        except BaseException:
            self._has_batch_failed = True
            raise

    def _leave(self, communicator: Communicator | None) -> None:
        self._inside.remove(communicator)
        if self.is_closed:
            with self._left:
                self._left.notify_all()
