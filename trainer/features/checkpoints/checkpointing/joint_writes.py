"""Lets all ranks abandon a save together when storage fails on any of them.

A save alternates between writes and collectives, so a rank that raises would leave the others in a
collective, from which only a restart frees them. The ranks therefore vote before each collective of
the whole world. A rank that has raised votes against, and none enters it. A save has about a dozen
such collectives, and the votes do not use the GPU. They also keep an aborted barrier from passing
for the end of all writes, after which rank 0 would write the tracker.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException

from everstep.health.error_causes import OF_BUCKET, OF_FAILED_WRITE
from everstep.trainer.base.errors import is_lost_peer
from everstep.trainer.hooks.wrapping import Call, around
from everstep.trainer.script.tracebacks import is_device_error

Agree = Callable[[Collection[str]], frozenset[str]]
"""Takes this rank's ballot, and returns the union of all ballots."""

COLLECTIVES: Final = ("barrier", "broadcast", "all_reduce", "gather_object", "all_gather_object")
"""The functions of torch.distributed that can follow a write."""
FAILED: Final = "failed"


class _Abandoned(BaseException):
    """Unwinds a save that has failed on some rank, past the script's exception handlers."""


def storage_error(error: BaseException | None) -> str | None:
    """Describe the storage error behind `error`, or return None if it has another cause.

    The description is empty if only another rank knows the cause.
    """
    if error is None or is_lost_peer(error) or is_device_error(error):
        return None
    if isinstance(error, CheckpointException):
        causes = {rank: storage_error(cause) for rank, (cause, _) in error.failures.items()}
        if None in causes.values():
            return None
        return next((f"rank {rank} raised {cause}" for rank, cause in causes.items()), "")
    text = f"{type(error).__name__}: {error}"
    if isinstance(error, OSError) or OF_BUCKET.search(text):
        return text
    if isinstance(error, RuntimeError) and OF_FAILED_WRITE.search(text):
        # Older versions of Megatron log their writer's error, and pass on only its type.
        if "error: <class " in text:
            text += '; for the cause, such as a full disk, see "Local worker" in the rank\'s log'
        return storage_error(error.__cause__ or error.__context__) or text
    return storage_error(error.__cause__)


class JointWrite:
    """One piece of work that writes files, and succeeds on all ranks or on none.

    `problem` is the storage error that this rank has seen, if any. In a trial, the script's own
    errors count too.
    """

    def __init__(self, agree: Agree, *, is_trial: bool = False) -> None:
        self._is_trial = is_trial
        self.problem: str | None = None
        self._agree = agree
        self._is_abandoned = False

    def run(self, work: Callable[[], object]) -> bool:
        """Run `work`, and return whether it succeeded everywhere. All ranks must call this."""
        try:
            with self.guarded_collectives():
                self.defer(work)
            self.meet()
        except _Abandoned:
            return False
        return True

    def defer(self, work: Callable[[], Any], otherwise: Any = None) -> Any:
        """Run `work`. If storage fails, return `otherwise`, and stop at the next `meet`."""
        try:
            return work()
        except (Exception, CheckpointException) as error:
            problem = storage_error(error)
            if (
                problem is None
                and self._is_trial
                and not (is_lost_peer(error) or is_device_error(error))
            ):
                problem = f"{type(error).__name__}: {error}"
            if problem is None:
                raise
            self.problem = self.problem or problem
            return otherwise

    def meet(self) -> None:
        """Wait for all ranks, and leave the work if storage has failed on one of them."""
        if self._is_abandoned or self._agree([FAILED] if self.problem is not None else []):
            self._is_abandoned = True
            raise _Abandoned

    @contextmanager
    def guarded_collectives(self) -> Iterator[None]:
        """Meet before each collective of the whole world, within the `with` block."""
        thread: int | None = threading.get_ident()

        def guarded(call: Call) -> Any:
            is_world = call.arguments.get("group") in (None, dist.group.WORLD)
            if is_world and threading.get_ident() == thread:
                self.meet()
            return call()

        with ExitStack() as originals:
            for name in COLLECTIVES:
                originals.callback(setattr, dist, name, getattr(dist, name))
                around(dist, name, guarded)
            try:
                yield
            finally:
                # A module that was imported meanwhile may have kept a wrapper.
                thread = None
