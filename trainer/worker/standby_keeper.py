"""A worker's side of its standby: the process, and the CUDA context that it may hold."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from multiprocessing.connection import wait
from typing import Final

from everstep.elastic.protocol.messages import PeakSettled
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.output import say
from everstep.trainer.base.children import Child
from everstep.trainer.worker.context_policy import ContextPolicy
from everstep.trainer.worker.standby_context import TakeContext

EXIT_SECONDS: Final = 2.0
"""How long the driver gets to free a killed standby's context. No heartbeat passes meanwhile."""
LATE_EXIT: Final = f"The standby process has not freed its CUDA context within {EXIT_SECONDS:g} s."


class StandbyKeeper:
    """Keeps the `child` that becomes the next rank. `discard` kills one, and joins it later."""

    def __init__(
        self, policy: ContextPolicy, fork: Callable[[], Child], discard: Callable[[Child], None]
    ) -> None:
        self.child: Child | None = None
        self.policy = policy
        self._has_context = False
        """Whether the child was told to create one."""
        self._fork = fork
        self._discard = discard

    def ensure(self) -> Child:
        """Return the standby, and fork one if there is none."""
        if self.child is None:
            self.child = self._fork()
        return self.child

    def inherit(self, child: Child, *, has_tested_gpu: bool) -> None:
        """Take over the standby of a failed worker, unless its context is in doubt."""
        self.child = child
        self._has_context = self.policy.can_start_cuda
        if not has_tested_gpu:
            self.give_way()

    def take(self) -> Child:
        """Return a living process that is to become a rank now."""
        if self.child is not None and self.child.has_ended:
            self.end()
        child = self.ensure()
        self.child = None
        self._has_context = False
        return child

    def end(self) -> None:
        """Kill the standby, if there is one."""
        if self.child is not None:
            self._discard(self.child)
        self.child = None
        self._has_context = False

    def offer_context(self, gpu: int, plan: Plan, memory: PeakSettled) -> None:
        """Have the standby create a context, if one fits beside the rank's peak in `plan`."""
        if self.policy.observe(plan, memory) and not self._has_context:
            with suppress(OSError):
                self.ensure().connection.send(TakeContext(gpu))
                self._has_context = True

    def give_way(self) -> None:
        """End a standby that has a context, and wait until its memory is free."""
        child = self.child
        if child is not None and self._has_context:
            self.end()
            if not wait([child.sentinel], EXIT_SECONDS):
                say(LATE_EXIT)

    def prepare_for(self, plan: Plan, *, has_rank: bool) -> None:
        """End a context that does not suit `plan`. It is gone long before the model is built."""
        if self._has_context and self.policy.must_give_way(plan, has_rank=has_rank):
            self.end()

    def check(self) -> None:
        """Notice a standby that has given up its context."""
        if self._has_context and self.child is not None and self.child.has_ended:
            self.policy.ran_short(time.monotonic())
            self.end()

    def takes_blame(self, output: Iterable[str]) -> bool:
        """Return whether a context may explain a rank's crash with `output`, and if so end it."""
        is_to_blame = self.policy.takes_blame(output, time.monotonic(), is_held=self._has_context)
        if is_to_blame:
            self.give_way()
        return is_to_blame
