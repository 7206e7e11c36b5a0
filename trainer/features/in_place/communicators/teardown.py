"""Ends one run's process groups, and aborts only the communicators that cannot finish their work.

The members of a communicator compare their launches at the agent of a random one. That spreads the
load over all nodes, and if the agent is lost, so is the communicator.

Kernels that were queued behind an aborted collective run on garbage. If they use it as an index,
they ruin the CUDA context. Zeroing the buffer would not help, because NCCL may deliver stale bytes,
so such a rank gets a new process.

So does one whose host waits in NCCL for a peer, as in the first use of an algorithm. It sleeps
between its attempts to connect, and would wake up in a communicator that the abort has freed.

A rank that is still connecting to a peer gets a new process, and NCCL may even end it with a
segmentation fault. On torch 2.7, the stages of an interleaved pipeline get new processes too
(`ABORTS_IN_TURN`). Neither counts against its GPU.
"""

from __future__ import annotations

import faulthandler
import threading
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import closing, suppress
from functools import partial
from typing import Final, NoReturn

import torch
import torch.distributed as dist

from everstep.elastic.protocol.messages import Quiesce
from everstep.elastic.rendezvous.client import RendezvousStore
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.run_files.output import STDERR
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.cuda_calls import use_gpu
from everstep.trainer.base.errors import CannotStay, describe
from everstep.trainer.base.interruption import REVOKED, in_background
from everstep.trainer.features.in_place.communicators import agreement, backends, c10d, nccl_ep
from everstep.trainer.features.in_place.communicators.aborts import Aborts
from everstep.trainer.features.in_place.communicators.communicator import Communicator
from everstep.trainer.features.in_place.communicators.groups import NEW_MEMBER, Groups
from everstep.trainer.features.in_place.communicators.pool import Pool

LAUNCH_SECONDS: Final = 0.1
"""How long a launch may take to return, before its communicator is given up."""
QUEUE_SECONDS: Final = 4.0
"""How long it may then wait behind other communicators, whose members must first answer."""
CONNECT_SECONDS: Final = 3.0
"""How long it may take once the GPU is idle, before its process is given up."""
ANSWER_SECONDS: Final = 3.0
"""How long a member waits for the others to stop."""
DRAIN_SECONDS: Final = 12.0
"""When everything is aborted if the GPU is still busy, since a member may have died in step."""
MAX_MEMBERS: Final = 512
"""The largest communicator whose members compare, since each takes 0.5 ms of one agent's time."""

OUT_OF_STEP: Final = "the members of some communicators had stopped at different operations"
STUCK_CONNECTING: Final = "it was connecting to another rank, which cannot be aborted"
BLOCKED: Final = "a rank was blocked in a kernel launch"
IN_CAPTURE: Final = "it was capturing a CUDA graph"
IN_NCCL_EP: Final = "NCCL EP cannot be released once its communicator is aborted"
BEHIND_NCCL_EP: Final = "it seemed to wait in NCCL EP for a rank that had stopped earlier"
OPEN_GROUP: Final = "torch cannot use NCCL again after a failed message or all-to-all"


class Teardown:
    """The end of `groups`. It begins with `stop` after a failure, or with `settle` at a pause."""

    def __init__(
        self,
        assignment: RankContext,
        groups: Groups,
        pool: Pool,
        gpu: Callable[[], int],
        give_up: Callable[[str], NoReturn],
    ) -> None:
        self._gpu = gpu
        self._give_up = give_up
        self._assignment = assignment
        self._groups = groups
        self._pool = pool
        self._aborts = Aborts(gpu)
        self._why_aborted = dict[Communicator, str]()
        self._stores: dict[Communicator, RendezvousStore] = {}
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()
        self._is_drained = threading.Event()
        self._is_stopped = False

    def stop(self, quiesce: Quiesce) -> None:
        """Close the gate, and do the rest in the background."""
        with self._lock:
            if not self._is_drained.is_set():
                self._close_gate()
                self._start(partial(self._decide, quiesce, is_first=not self._is_stopped))
                if not self._is_stopped:
                    self._start(self._disconnect)
                self._is_stopped = True

    def settle(self) -> None:
        """Wait for the aborts and the GPU, and pool what is intact. Raises CannotStay."""
        groups = self._groups
        pool = self._pool
        with self._lock:
            self._close_gate()
        with debug_log.timed("wait for the GPU and the other members"):
            self._drain()
        groups.gate.revocation.remove(*groups.distinct())
        if groups.gate.has_open_group:
            self._give_up(OPEN_GROUP)
        for communicator, group in groups.distinct().items():
            if communicator not in self._why_aborted:
                self._keep_or_abort(group, communicator)
        self._abort_others()
        self._aborts.wait()
        groups.connections.shut_down()
        if groups.why_cannot_stay:
            raise CannotStay(groups.why_cannot_stay)
        # NCCL EP may have been setting itself up during an abort.
        for communicator in self._why_aborted:
            self._check_not_borrowed(communicator)
        nccl_ep.release()
        for communicator in groups.communicators.values():
            communicator.release_store()
        for communicator in self._why_aborted:
            communicator.close()
        pool.streams.end_run()
        pool.why_gone = {it.key: why for it, why in self._why_aborted.items()}
        if groups.has_reached_steps:
            pool.remember_uses(groups.distinct())
        c10d.destroy_all_groups()
        REVOKED.value = False

    def _keep_or_abort(self, group: object, communicator: Communicator) -> None:
        if REVOKED.value:
            self._abort(communicator, BLOCKED)
            return
        if communicator in self._groups.private or not communicator.connected:
            self._abort(communicator, "some communicators had not been used yet")
            return
        if not communicator.is_in_doubt:
            communicator.free_tensors(group)
        if communicator.is_in_doubt:
            self._abort(communicator, OUT_OF_STEP)
        else:
            self._pool.idle[communicator.key] = communicator

    def _close_gate(self) -> None:
        if not self._groups.gate.is_closed:
            self._groups.gate.is_closed = True
            self._start(self._end_launches)
            self._start(self._end_graphs)
            self._start(self._abort_all_unless_drained)

    def _end_launches(self) -> None:
        """See that the launches which got through the gate return, or give up the process."""
        gate = self._groups.gate
        if gate.wait_for_launches(LAUNCH_SECONDS):
            return
        idle = in_background(self._synchronize, "teardown")
        if wait([idle], QUEUE_SECONDS).not_done:
            # CUDA's queue may be full, behind a kernel of the launch's own communicator.
            gate.allow_aborting_launches()
        # A GPU that stays busy may be hung, which only the worker's deadline can tell.
        wait([idle])
        if not gate.wait_for_launches(CONNECT_SECONDS):
            # Unlike a dump by signal, this holds the GIL, and cannot crash before the report.
            faulthandler.dump_traceback(STDERR)
            self._give_up(STUCK_CONNECTING)

    def _end_graphs(self) -> None:
        """Aborts wait for this, and hold locks of torch that the training thread may need."""
        self._groups.gate.wait_until_unused(None)
        graphs = self._groups.graphs
        if graphs.is_capturing:
            self._give_up(IN_CAPTURE)
        # `_drain` reports a ruined context.
        with suppress(RuntimeError):
            if graphs.exist:
                use_gpu(self._gpu())
                graphs.destroy()

    def _disconnect(self) -> None:
        """End the waits in gloo and in stores, also for connections that the rank opens later."""
        self._groups.connections.shut_down()
        while not self._is_drained.wait(LAUNCH_SECONDS):
            self._groups.connections.shut_down()

    def _decide(self, quiesce: Quiesce, *, is_first: bool) -> None:
        self._groups.gate.wait_for_launches(LAUNCH_SECONDS)
        lost = {*quiesce.lost, *quiesce.replaced}
        comparisons = []
        for communicator in self._groups.distinct():
            if not communicator.connected and not communicator.is_in_doubt:
                continue
            if not lost.isdisjoint(communicator.key.members):
                self._abort(communicator, NEW_MEMBER)
            elif REVOKED.value:
                self._abort(communicator, BLOCKED)
            elif quiesce.abort_all or communicator in self._groups.private:
                self._abort(communicator, "any communicator may have been stuck")
            elif communicator.size > MAX_MEMBERS:
                self._abort(communicator, f"some communicators have over {MAX_MEMBERS:,} members")
            elif is_first and communicator.size > 1:
                comparisons.append(self._start(partial(self._compare, communicator)))
        self._start(self._abort_others)
        if is_first:
            for thread in comparisons:
                thread.join()
            # The rank may still wait for the address of its TCPStore.
            self._groups.connections.add_server(self._assignment.spec.rendezvous)

    def _compare(self, communicator: Communicator) -> None:
        plan = self._assignment.plan
        token = self._assignment.spec.token
        node = communicator.key.members[communicator.identity % communicator.size].device.node
        agent = self._assignment.megatron.rendezvous.get(node, plan.rendezvous)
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
        # No count shows that a peer has stopped before a dispatch, for which this rank now waits.
        if nccl_ep.is_set_up() and not self._is_drained.wait(QUEUE_SECONDS):
            self._give_up(BEHIND_NCCL_EP)
        if not self._is_drained.wait(DRAIN_SECONDS):
            for communicator in self._groups.distinct():
                self._abort(communicator, f"a rank was still busy after {DRAIN_SECONDS:.0f} s")
            self._abort_others()

    def _abort(self, communicator: Communicator, why: str) -> None:
        def abort() -> None:
            self._groups.gate.wait_until_unused(communicator)
            self._groups.gate.revocation.remove(communicator)
            communicator.abort()

        if not (communicator.can_abort_kernels or self._is_drained.is_set()):
            self._give_up(f"torch {torch.__version__} cannot abort the messages of a pipeline")
        self._check_not_borrowed(communicator)
        self._why_aborted.setdefault(communicator, why)
        self._aborts.start(communicator, abort, f"{communicator}, because {why}")
        if store := self._stores.get(communicator):
            store.abort()

    def _abort_others(self) -> None:
        """Abort the process groups that have no `Communicator`."""
        self._groups.gate.wait_until_unused(None)
        for group in self._groups.others():
            if nccl_ep.has_borrowed(group):
                self._give_up(IN_NCCL_EP)
            self._aborts.start(group, partial(_abort_group, group), f"group {group.group_desc}")

    def _check_not_borrowed(self, communicator: Communicator) -> None:
        for group, each in list(self._groups.communicators.items()):
            if each is communicator and nccl_ep.has_borrowed(group):
                self._give_up(IN_NCCL_EP)

    def _synchronize(self) -> None:
        if torch.cuda.is_initialized():
            use_gpu(self._gpu())
            torch.cuda.synchronize()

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


def _abort_group(group: dist.ProcessGroup) -> None:
    backends.end_kernels(backends.backend_of(group))
    group.abort()
