"""Notices that a script trains once more, as in a second stage or in its own retry loop.

A job's plans, folders and iterations are those of the first call of `pretrain`. The hooks end as
soon as the script validates other flags. It may only want to export, perhaps in one rank, so all
else waits for a later call itself.
"""

from __future__ import annotations

from typing import Any, Protocol

import torch

from everstep.health.error_causes import device_error
from everstep.trainer.features.steps.loop import is_exit_of_loop
from everstep.trainer.hooks.wrapping import Call


class Listener(Protocol):
    """The receiver of the events of later calls."""

    def detach_hooks(self) -> None:
        """Detach the other hooks. This may run several times, and in one rank alone."""

    def later_call_begins(self, *, is_retry: bool) -> None:
        """Do that and end the first call's work, in all ranks. `is_retry` is after an error."""

    def check_folders(self, flags: Any) -> None:
        """Receive a later call's flags, or the section `checkpoint` of its config."""


class LaterCalls:
    """The hooks that keep all others out of later calls.

    `has_exited` is true once the loop of such a call has ended before its last iteration.
    """

    def __init__(self, listener: Listener) -> None:
        self._listener = listener
        self._is_later = self._is_in_call = self._has_failed = self.has_exited = False
        self._unchecked_flags: Any = None
        self._gpu_error: BaseException | None = None
        self._cleanup: Call | None = None

    def parse(self, call: Call) -> Any:
        return call.without_hooks() if self._is_later else call()

    def validate(self, call: Call) -> Any:
        return self._validate_later(call, call.arguments["args"]) if self._is_later else call()

    def validate_config(self, call: Call) -> Any:
        if not self._is_later:
            return call()
        return self._validate_later(call, call.arguments["cfg"].checkpoint)

    def _validate_later(self, call: Call, flags: Any) -> Any:
        self._unchecked_flags = flags
        # Up to 0.17, `pretrain` itself validates.
        if self._is_in_call or self._has_failed:
            self._begin()
        else:
            self._listener.detach_hooks()
        return call.without_hooks()

    def pretrain(self, call: Call) -> Any:
        is_later = self._is_later
        if is_later:
            self._begin()
        self._is_in_call = True
        try:
            return call.without_hooks() if is_later else call()
        except SystemExit as exit:
            self.has_exited |= is_later and is_exit_of_loop(exit)
            raise
        except Exception as error:
            self._has_failed = True
            if not isinstance(device_error(error), torch.OutOfMemoryError | None):
                self._gpu_error = error
            raise
        finally:
            self._is_later = True
            self._is_in_call = False

    def end_step(self, call: Call) -> Any:
        exits = call()
        self.has_exited |= self._is_later and bool(exits)
        return exits

    def postpone_cleanup(self, call: Call) -> None:
        """Keep Bridge's cleanup after an error, which only a retry needs."""
        self._cleanup = call

    def _begin(self) -> None:
        if self._gpu_error is not None:
            # The rank must die of it, so that its agent examines the GPU and the job recovers.
            raise self._gpu_error
        self._listener.later_call_begins(is_retry=self._has_failed)
        if cleanup := self._cleanup:
            self._cleanup = None
            cleanup.without_hooks()
        if (flags := self._unchecked_flags) is not None:
            self._unchecked_flags = None
            self._listener.check_folders(flags)
