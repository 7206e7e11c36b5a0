"""Virtual time, the one source of randomness, and the log of a run so far.

An event is an action at a time. Events of one time happen in the order in which they were asked
for, and everything random comes from the seed: so a seed plays the same run again.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from random import Random
from typing import Any

Action = Callable[..., None]


class Violation(AssertionError):
    """An invariant is broken. The message has the log, and how to play it again."""


class Clock:
    """Time in seconds, from 0. `test` is the file that plays a seed again."""

    def __init__(self, seed: int, test: str = "test_recovery_simulation.py") -> None:
        self._test = test
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0.0
        self.lines: list[tuple[float, str, tuple[Any, ...]]] = []
        self._events: list[tuple[float, int, Action, tuple[Any, ...]]] = []
        self._order = 0
        self._failed: Violation | None = None

    def after(self, delay: float, action: Action, *args: Any) -> None:
        """Call `action` in `delay` seconds."""
        self._order += 1
        heapq.heappush(self._events, (self.now + delay, self._order, action, args))

    def cancel_all(self) -> None:
        """Nothing that was asked for so far happens."""
        self._events.clear()

    def play(self) -> None:
        """Let the next event happen. Whatever it raises that is not a Violation becomes one."""
        self.now, _, action, arguments = heapq.heappop(self._events)
        try:
            action(*arguments)
        except Violation:
            raise
        except Exception as error:
            raise self.violation(f"{type(error).__name__}: {error}") from error
        if self._failed is not None:
            raise self._failed

    def fail(self, error: Exception) -> None:
        """The run ends with this event, whoever catches `error`."""
        if not isinstance(error, Violation):
            error = self.violation(f"{type(error).__name__}: {error}")
        self._failed = self._failed or error

    def delay(self, scale: float = 0.2) -> float:
        """How long something takes: mostly little, now and then up to `scale` seconds."""
        return 0.01 + scale * self.rng.random() ** 3

    def log(self, text: str, *args: Any) -> None:
        """Add a line to the log. It is formatted only when it is shown."""
        self.lines.append((self.now, text, args))

    def check(self, holds: bool, what: str, *args: Any) -> None:
        """An invariant; `what` and its arguments describe its breach. Raises Violation."""
        if not holds:
            self.fail(violation := self.violation(what % args if args else what))
            raise violation

    def violation(self, what: str) -> Violation:
        """`what` happened, with everything that led to it."""
        log = "\n".join(f"{at:8.2f}  {text % arguments}" for at, text, arguments in self.lines)
        rerun = (
            f"EVERSTEP_SIM_SEED={self.seed} .venv/bin/python -m pytest -q "
            f"tests/simulated/jobs/{self._test} -k seeds"
        )
        return Violation(f"{what}\n{log}\n{self.now:8.2f}  {what}\nrerun: {rerun}")
