"""The script's own handler of SIGTERM, which runs when the job is told to stop."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import FrameType
from typing import Final

from everstep.trainer.base.exit_signal import exit_signal

STEP_SECONDS: Final = 10.0
"""The longest time that the handler waits for the running step, since a notice may be 30 s."""
MARK: Final = signal.SIGRTMAX - 3
"""A process catches this unused signal while SIGTERM ends up in `record`, which does not exit.
Other processes can see which signals it catches, but not with which handlers."""
follows_last_save: Final = threading.Event()
"""Set once the running step is over, and the loop will call the handler when it has saved."""
is_saving: Final = threading.Event()
handled: Final = threading.Event()
"""Set once the handler has been called. An exit after that does not mean that the job is done."""
is_ending: Final = threading.Event()
"""Set while the handler runs, and for good once it has raised, or the script has ended after it."""
forwarded: Final = threading.Event()
"""Set once the rank only lives on for the sake of the handler."""
exits_in_order: Final = threading.Event()
"""Set if a stop leaves through the script's cleanup code: for --exit-signal-handler or Ctrl-C."""
saves_at_stop: Final = threading.Event()
"""Set for --exit-signal-handler, with which Megatron saves whatever the checkpoint may lack."""


def record(number: int, frame: FrameType | None) -> None:
    """Handle a signal for which the script has no handler."""
    exit_signal.record(number)
    if number == signal.SIGTERM:
        # The script's handler may have called this one, even from another thread.
        with suppress(ValueError):
            signal.signal(MARK, record)


@dataclass(frozen=True)
class _Followed:
    handler: Callable[[int, FrameType | None], object]

    def __call__(self, number: int, frame: FrameType | None) -> None:
        handled.set()
        was_ending = is_ending.is_set()
        is_ending.set()
        self.handler(number, frame)
        if not was_ending:
            is_ending.clear()


def follow_new_handler() -> bool:
    """Return whether the script has installed a handler since the last call, and note its calls."""
    handler = signal.getsignal(signal.SIGTERM)
    if handler is record or not callable(handler) or isinstance(handler, _Followed):
        return False
    if threading.current_thread() is not threading.main_thread():
        return False
    signal.signal(signal.SIGTERM, _Followed(handler))
    return True


def deliver_soon() -> None:
    """Run the handler even if the step outlasts the notice. It might exit, and so lose the step."""
    timer = threading.Timer(STEP_SECONDS, _deliver_in_step)
    timer.daemon = True
    timer.start()


def _deliver_in_step() -> None:
    if not follows_last_save.is_set():
        deliver()


@contextmanager
def postponed() -> Iterator[None]:
    """Deliver nothing during a save, which the handler might cut short or begin again."""
    is_saving.set()
    try:
        yield
    finally:
        is_saving.clear()
    if forwarded.is_set():
        deliver()


def awaits_delivery() -> bool:
    """Return whether the script has a handler that has not been called yet."""
    return isinstance(signal.getsignal(signal.SIGTERM), _Followed) and not handled.is_set()


def deliver() -> None:
    """Have the main thread run the handler, unless a cluster manager's own signal has done so."""
    if is_saving.is_set():
        deliver_soon()
    elif awaits_delivery():
        # The handler may call the one that it has replaced.
        exit_signal.is_dealt_with.set()
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
