"""A simulated process and its tasks.

A task is a generator that yields what it waits for. A wait is a function that receives the task and
arranges to resume it. A dead process never resumes. A stopped process resumes later, and handles
everything that arrived meanwhile, in order.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Generator
from typing import Any, Protocol

from clock import Action, Clock

from everstep.elastic.store.port import GuardFailed, LeaseLost


class Waiter(Protocol):
    """Something that is blocked; `token` names the wait it is in."""

    token: int

    def advance(self, token: int, value: Any = None, error: Exception | None = None) -> None: ...


Wait = Callable[[Any], None]
Body = Generator[Wait, Any, Any]


class Process:
    """One process of the operating system; `name` is for the log."""

    def __init__(self, clock: Clock, name: str) -> None:
        self.name = name
        self.dead = False
        self.stopped = False
        self.clock = clock
        self._resumed_at = -math.inf
        self._held: deque[tuple[Action, tuple[Any, ...]]] = deque()

    def call(self, action: Action, *args: Any) -> None:
        """Something happens to this process: now, or once it runs again."""
        if self.stopped:
            self._held.append((action, args))
        elif not self.dead:
            action(*args)

    def after(self, delay: float, action: Action, *args: Any) -> None:
        """A timer of this process."""
        self.clock.after(delay, self.call, action, *args)

    def resume(self) -> None:
        """It was stopped, and goes on."""
        self.stopped, self._resumed_at = False, self.clock.now
        while self._held and not self.stopped and not self.dead:
            action, arguments = self._held.popleft()
            action(*arguments)

    def was_stopped_within(self, seconds: float) -> bool:
        """Whether it was stopped at some time in the last `seconds`."""
        return self.stopped or self.clock.now < self._resumed_at + seconds

    def sleep(self, seconds: float) -> Wait:
        """Wait for time to pass."""
        return lambda task: self.clock.after(seconds, task.advance, task.token)


class Task:
    """A thread of control. `ended` is called with its result, or with what the store refused."""

    def __init__(
        self,
        process: Process,
        body: Body,
        ended: Callable[[Any, Exception | None], None] | None = None,
    ) -> None:
        self.token = 0
        self._process = process
        self._body = body
        self._ended = ended
        self._cancelled = False

    def start(self) -> None:
        """Run up to the first wait."""
        self.advance(0)

    def cancel(self) -> None:
        """It never goes on."""
        self._cancelled = True

    def advance(self, token: int, value: Any = None, error: Exception | None = None) -> None:
        """End the wait named `token`, as soon as the process runs."""
        self._process.call(self._go_on, token, value, error)

    def _go_on(self, token: int, value: Any, error: Exception | None) -> None:
        if self._cancelled or token != self.token:
            return
        self.token += 1
        try:
            wait = self._body.throw(error) if error is not None else self._body.send(value)
        except StopIteration as over:
            if self._ended is not None:
                self._ended(over.value, None)
        except (GuardFailed, LeaseLost) as refused:
            if self._ended is None:
                raise
            self._ended(None, refused)
        else:
            wait(self)


class Mailbox:
    """A queue from which one task takes."""

    def __init__(self) -> None:
        self._waiting: deque[Any] = deque()
        self._taker: tuple[Waiter, int] | None = None

    def put(self, item: Any) -> None:
        """Add `item`."""
        if self._taker is not None:
            (taker, token), self._taker = self._taker, None
            taker.advance(token, item)
        else:
            self._waiting.append(item)

    def get(self, task: Waiter) -> None:
        """Wait for the next item."""
        if self._waiting:
            task.advance(task.token, self._waiting.popleft())
        else:
            self._taker = (task, task.token)
