"""The gate through which collectives and messages are launched, until a recovery closes it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from everstep.trainer.megatron_loop.communicators.c10d import END_BATCH, START_BATCH
from everstep.trainer.megatron_loop.communicators.communicator import Communicator
from everstep.trainer.megatron_loop.errors import Interrupted


class _OpenBatches(threading.local):
    def __init__(self) -> None:
        self.groups: list[Any] = []


class Gate:
    """It lets a batch through whole, as one left open would swallow its thread's later launches."""

    def __init__(self) -> None:
        self.is_closed = False
        self._inside: list[Communicator | None] = []
        """An entry for each launch that is under way, and for each open batch."""
        self._batches, self._left = _OpenBatches(), threading.Condition()
        self._has_batch_failed = False

    @property
    def is_clear(self) -> bool:
        """Whether all launches and batches have ended. torch miscounts a batch whose end raises."""
        return not self._inside and not self._has_batch_failed

    def launch(
        self,
        group: Any,
        communicator: Communicator | None,
        name: str,
        given: tuple[Any, ...],
        run: Callable[[], Any],
    ) -> Any:
        """Run a group's method, or raise Interrupted."""
        batches = self._batches.groups
        # Entering comes before the check, so whoever closes the gate sees all that got through.
        self._inside.append(communicator)
        if self.is_closed and not batches:
            self._leave(communicator)
            raise Interrupted
        try:
            if name == START_BATCH:
                run()
                batches.append(group)
                return self._inside.append(communicator)
            if name == END_BATCH:
                return self._end_batch(group, communicator, run)
            if communicator is None:
                return run()
            return communicator.launch(name, given, run, is_batched=bool(batches))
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

    def _end_batch(
        self, group: Any, communicator: Communicator | None, run: Callable[[], Any]
    ) -> Any:
        if group not in self._batches.groups:
            # A failed operation has already ended it.
            return None
        self._batches.groups.remove(group)
        self._leave(communicator)
        try:
            return (
                communicator.launch(END_BATCH, (), run, is_batched=True) if communicator else run()
            )
        except BaseException:
            self._has_batch_failed = True
            raise

    def _leave(self, communicator: Communicator | None) -> None:
        self._inside.remove(communicator)
        if self.is_closed:
            with self._left:
                self._left.notify_all()
