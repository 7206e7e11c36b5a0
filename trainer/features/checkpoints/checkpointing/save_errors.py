"""Makes Megatron's saves return normally on all ranks when storage fails (`joint_writes`).

Errors are caught in `save_checkpoint`, so that its caller still restarts the timers and hooks that
it has stopped. Those of an asynchronous save are caught within its finalization, so that the queue
of saves stays usable.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

from everstep.trainer.features.checkpoints.checkpointing.joint_writes import Agree, JointWrite
from everstep.trainer.features.checkpoints.save_files.exclusive_files import (
    exclusive_archives,
    exclusive_files,
    write_exclusively,
)
from everstep.trainer.features.checkpoints.save_files.save_folder import atomic_trackers
from everstep.trainer.features.checkpoints.save_files.save_writer import SaveWriter
from everstep.trainer.hooks import library
from everstep.trainer.hooks.wrapping import Call


class SaveErrors:
    """The hooks that catch the storage errors of the training loop's saves.

    All ranks call `failed` with the save's step and with the error that they saw, if any. The step
    is None if the loss is not a regular checkpoint, but a non-persistent one or the progress log.
    The context `writing` is entered for each part of a save that blocks training. A non-persistent
    save first calls `non_persistent_begins` with its iteration. `displaced` gets a save's step and
    the tracked iteration, and returns the iteration that retention may delete, or 0. A save
    writes nothing if its step `is_saved` already, or once another plan has replaced the `writer`.
    """

    def __init__(
        self,
        agree: Agree,
        failed: Callable[[int | None, str | None], None],
        writing: Callable[[], AbstractContextManager[None]],
        non_persistent_begins: Callable[[int], None],
        displaced: Callable[[int | None, int], int],
        *,
        is_saved: Callable[[int], bool],
        writer: SaveWriter,
    ) -> None:
        self._writer = writer
        self._agree = agree
        self._failed = failed
        self._writing = writing
        self._non_persistent_begins = non_persistent_begins
        self._displaced = displaced
        self._is_saved = is_saved
        self._write: JointWrite | None = None
        self._step: int | None = None
        self._is_loops_save = self._is_scheduled = False
        self._library = library.current()
        self._is_managed = True
        self.is_trial = False
        """Whether an error of the saving code only fails the save, as one of storage does."""

    @contextmanager
    def unmanaged(self) -> Iterator[None]:
        """Leave the saves in the `with` block to Megatron, with their errors and retention."""
        self._is_managed = False
        try:
            yield
        finally:
            self._is_managed = True

    def save_and_time(self, call: Call) -> Any:
        self._is_loops_save = True
        try:
            return call()
        finally:
            self._is_loops_save = False

    def save(self, call: Call) -> None:
        # Megatron also saves to convert a checkpoint, and nothing would repeat that save.
        if not (self._is_loops_save and self._is_managed):
            with JointWrite(self._agree).guarded_collectives():
                call()
            return
        is_regular = not call.arguments.get("non_persistent_ckpt")
        self._step = self._library.iteration(call) - 1 if is_regular else None
        self._is_scheduled = False
        if self._step is not None and self._is_saved(self._step):
            return
        if not is_regular:
            with self._writing():
                self._non_persistent_begins(self._library.iteration(call))
        # An asynchronous save writes no tracker yet, and pickles `open` for its writer process.
        is_async = self._library.arguments().async_save
        with exclusive_archives(self._writer) if is_async else self._guarded_files(self._step):
            # Bridge exports weights after it has scheduled a save, which may still succeed.
            is_written = self._attempt(call, lambda: None if self._is_scheduled else self._step)
        if not is_written:
            # The strategy caches plans, and the ranks may have got differently far with them.
            (call.arguments.get("checkpointing_context") or {}).pop("save_strategy", None)

    def schedule(self, call: Call) -> None:
        if self._write is None:
            call()
            return
        self._write.meet()
        request = call.arguments["async_request"]
        step = self._step
        parts = list(request.finalize_fns)

        def finalize() -> None:
            with self._guarded_files(step):
                self._attempt(lambda: [part() for part in parts], lambda: step)

        request.finalize_fns[:] = [finalize]
        if request.async_fn is not None and hasattr(request, "_replace"):
            write = partial(write_exclusively, self._writer, request.async_fn)
            call.arguments["async_request"] = request._replace(async_fn=write)
        call()
        self._is_scheduled = True

    def log_progress(self, call: Call) -> None:
        self._attempt(call, lambda: None)

    @contextmanager
    def _guarded_files(self, step: int | None) -> Iterator[None]:
        displaced = partial(self._displaced, step)
        with exclusive_files(self._writer), atomic_trackers(displaced, self._writer.check):
            yield

    def _attempt(self, work: Callable[[], object], step: Callable[[], int | None]) -> bool:
        # An asynchronous save may have to finalize the previous one, to reuse its memory.
        outer = self._write
        write = JointWrite(self._agree, is_trial=self.is_trial)
        with self._writing():
            self._write = write
            try:
                is_written = write.run(work)
            finally:
                self._write = outer
            if not is_written:
                self._failed(step(), write.problem)
        return is_written

    def make_directory(self, call: Call) -> Any:
        return self._write.defer(call, call.arguments.get("plan")) if self._write else call()

    def save_loader(self, call: Call) -> None:
        self.after_meeting(call)
        if self._write is not None:
            self._write.meet()

    def after_meeting(self, call: Call) -> Any:
        if self._write is not None:
            self._write.meet()
        return call()
