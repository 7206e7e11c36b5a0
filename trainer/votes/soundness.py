"""Keeps the garbage of an aborted collective out of everything that outlasts a step.

An aborted collective ends without an error, and the kernels behind it pass its garbage on, also to
ranks that have not heard of any failure. So no rank can tell alone whether its results are sound.
But each is interrupted before it aborts anything, and can therefore confirm its own part: if its
GPU has finished some work before the interruption, none of its aborts has touched that work.

A rank casts a ballot only after it has confirmed all that it launched before. A vote that has a
result thus proves the work of all ranks, and snapshots, saves, step reports and verdicts each wait
for one. Guests cast no ballots, so for each of their ranks, one voter waits for its confirmation.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch

from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.base.host_copies import marker
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.base.signed_store import SignedStore


class Soundness:
    """A rank's part in the proof. `store` is the full replicas' TCPStore.

    If the job's ranks are always killed, nothing is aborted, and the methods do nothing.
    """

    def __init__(
        self, assignment: RankContext, store: SignedStore, interruption: Interruption
    ) -> None:
        self._is_needed = assignment.config.megatron.may_stay
        self._store = store
        self._interruption = interruption
        self._rank = assignment.rank
        voters = assignment.world_size
        self._guests = range(voters + self._rank, len(assignment.plan.placement), voters)
        """The guests' ranks for which this rank waits."""
        self._unconfirmed: list[str] = []
        self._guests_steps = 0

    def of_launched_work(self) -> Callable[[], None]:
        """Return a function that waits until this rank can confirm all it has launched so far.

        Another thread may call it. It raises Interrupted if the interruption came first.
        """
        if not self._is_needed:
            return lambda: None
        keys = self._unconfirmed
        self._unconfirmed = []
        return partial(self._confirm, torch.cuda.current_device(), marker(), keys)

    def confirm_as_guest(self) -> None:
        """Wait until this guest's newest gradients have left, and tell the voters."""
        if self._is_needed:
            self.of_launched_work()()
            self._guests_steps += 1
            self._store.set(_key(self._guests_steps, self._rank), b"")

    def rely_on_guests(self) -> None:
        """Record that the guests' next gradients are part of the launched work."""
        if self._is_needed:
            self._guests_steps += 1
            self._unconfirmed += [_key(self._guests_steps, rank) for rank in self._guests]

    def _confirm(self, gpu: int, launched: torch.cuda.Event, keys: list[str]) -> None:
        use_gpu(gpu)
        launched.synchronize()
        self._interruption.check()
        for key in keys:
            self._store.get(key)
        self._store.delete(keys)


def _key(step: int, rank: int) -> str:
    return f"step {step} is sound on rank {rank}"
