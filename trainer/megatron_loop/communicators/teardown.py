"""Ends one run's process groups, and aborts only the communicators that cannot finish their work.

The members of a communicator compare their launches at the agent of a random one. That spreads the
load over all nodes, and if the agent is lost, so is the communicator.

Kernels that were queued behind an aborted collective run on garbage. If they use it as an index,
they ruin the CUDA context. Zeroing the buffer would not help, because NCCL may deliver stale bytes,
so such a rank gets a new process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

import torch
import torch.distributed as dist

from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.trainer.megatron_loop.base.assignment import Assignment
from everstep.trainer.megatron_loop.base.errors import CannotStay, describe
from everstep.trainer.megatron_loop.communicators import agreement, c10d
from everstep.trainer.megatron_loop.communicators.aborts import Aborts
from everstep.trainer.megatron_loop.communicators.communicator import Communicator
from everstep.trainer.megatron_loop.communicators.groups import NEW_MEMBER, Groups
from everstep.trainer.megatron_loop.communicators.pool import Pool

LAUNCH_SECONDS: Final = 0.1
"""How long a launch may take to return. NCCL would rather not be aborted in the middle of one."""
ANSWER_SECONDS: Final = 3.0
"""How long a member waits for the others to stop."""
DRAIN_SECONDS: Final = 12.0
"""When everything is aborted if the GPU is still busy, since a member may have died in step."""
MOST_MEMBERS: Final = 512
"""The largest communicator whose members compare, since each takes 0.5 ms of one agent's time."""

OUT_OF_STEP: Final = "the members of some communicators had stopped at different operations"


class Teardown:
    """The end of `groups`. It begins with `stop` after a failure, or with `settle` at a pause."""

    def __init__(self, assignment: Assignment, groups: Groups, pool: Pool) -> None:
        self._assignment, self._groups, self._pool = assignment, groups, pool
        self._aborts, self._why_aborted = Aborts(), dict[Communicator, str]()
        self._stores: dict[Communicator, RendezvousStore] = {}
        self._threads: list[threading.Thread] = []
        self._lock, self._is_drained = threading.Lock(), threading.Event()
        self._is_stopped = False

    def stop(self, quiesce: Quiesce) -> None:
        """Close the gate, and do the rest in the background."""
        with self._lock:
            if not self._is_drained.is_set():
                self._close_gate()
                self._start(partial(self._decide, quiesce, is_first=not self._is_stopped))
                self._is_stopped = True

    def settle(self) -> None:
        """Wait for the aborts and the GPU, and pool what is intact. Raises CannotStay."""
        groups, pool = self._groups, self._pool
        with self._lock:
            self._close_gate()
        self._drain()
        for communicator in groups.communicators.values():
            if communicator.is_in_doubt:
                self._abort(communicator, OUT_OF_STEP)
            elif not communicator.connected:
                self._abort(communicator, "some communicators had not been used yet")
        self._abort_others()
        self._aborts.wait()
        groups.connections.shut_down()
        groups.gate.wait_for_launches(ANSWER_SECONDS)
        if not groups.gate.is_clear:
            raise CannotStay("it was stopped in the middle of a batch of NCCL operations")
        if groups.why_cannot_stay:
            raise CannotStay(groups.why_cannot_stay)
        for communicator in groups.communicators.values():
            communicator.release()
            if communicator not in self._why_aborted:
                pool.idle[communicator.key] = communicator
        pool.why_gone = {it.key: why for it, why in self._why_aborted.items()}
        if groups.has_reached_steps:
            pool.remember_uses(groups.communicators.values())
        c10d.destroy_all_groups()

    def _close_gate(self) -> None:
        if not self._groups.gate.is_closed:
            for communicator in list(self._groups.communicators.values()):
                communicator.hold_works()
            self._groups.gate.is_closed = True
            self._start(self._abort_all_unless_drained)

    def _decide(self, quiesce: Quiesce, *, is_first: bool) -> None:
        self._groups.gate.wait_for_launches(LAUNCH_SECONDS)
        lost, comparisons = {*quiesce.lost, *quiesce.replaced}, []
        for communicator in list(self._groups.communicators.values()):
            if not communicator.connected and not communicator.is_in_doubt:
                continue
            if not lost.isdisjoint(communicator.key.members):
                self._abort(communicator, NEW_MEMBER)
            elif quiesce.abort_all:
                self._abort(communicator, "any communicator may have been stuck")
            elif communicator.size > MOST_MEMBERS:
                self._abort(communicator, f"some communicators have over {MOST_MEMBERS:,} members")
            elif is_first and communicator.size > 1:
                comparisons.append(self._start(partial(self._compare, communicator)))
        self._abort_others()
        self._groups.connections.shut_down()
        if is_first:
            for thread in comparisons:
                thread.join()
            # The rank may still wait for the address of its TCPStore, or open another connection.
            self._groups.connections.add_server(self._assignment.spec.rendezvous)
            while not self._is_drained.wait(LAUNCH_SECONDS):
                self._groups.connections.shut_down()

    def _compare(self, communicator: Communicator) -> None:
        plan, token = self._assignment.plan, self._assignment.spec.token
        node = communicator.key.members[communicator.identity % communicator.size].device.node
        agent = self._assignment.snapshots.rendezvous.get(node, plan.rendezvous)
        key = f"{plan.generation}/communicator {communicator.identity}"
        try:
            with closing(RendezvousStore(agent, ANSWER_SECONDS, token)) as store:
                self._stores[communicator] = store
                agreement.add_share(store, key, communicator.share, communicator.size)
                if communicator.is_in_doubt or not agreement.is_in_step(store, key):
                    self._abort(communicator, OUT_OF_STEP)
        except dist.DistError:
            self._abort(communicator, "the members of some communicators did not answer in time")

    def _abort_all_unless_drained(self) -> None:
        if not self._is_drained.wait(DRAIN_SECONDS):
            for communicator in list(self._groups.communicators.values()):
                self._abort(communicator, f"a rank was still busy after {DRAIN_SECONDS:.0f} s")
            self._abort_others()

    def _abort(self, communicator: Communicator, why: str) -> None:
        self._why_aborted.setdefault(communicator, why)
        self._aborts.start(communicator, communicator.backend.abort)
        if store := self._stores.get(communicator):
            store.abort()

    def _abort_others(self) -> None:
        """Abort all that is never kept."""
        for group in self._groups.others():
            self._aborts.start(group, group.abort)
        for abort in self._groups.other_aborts.copy():
            self._aborts.start(abort, abort)

    def _drain(self) -> None:
        try:
            if torch.cuda.is_initialized():
                torch.cuda.synchronize()
        except RuntimeError as error:
            first_line = describe(error).splitlines()[0]
            raise CannotStay(f"its CUDA context is unusable ({first_line})") from None
        finally:
            # Even a rank that cannot stay answers the other members.
            with self._lock:
                self._is_drained.set()
            for thread in self._threads:
                thread.join()

    def _start(self, work: Callable[[], None]) -> threading.Thread:
        thread = threading.Thread(target=work, name="teardown", daemon=True)
        thread.start()
        self._threads.append(thread)
        return thread
