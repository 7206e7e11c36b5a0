"""Keeps a process's intact NCCL communicators from one run of the script to the next.

The script creates its process groups as always, and gets torch's own. If all members still have a
backend from the run before, the new group uses that instead of connecting again.

    begin -> the script creates its groups -> evict -> steps -> stop (after a failure) -> settle

Outside of `begin` and `settle`, torch behaves as if this package did not exist.

NCCL's logs show a kept communicator's old ranks. Gloo groups and links to guests are always
rebuilt, and so are all groups after a hang or an unexplained error of NCCL.

New communicators connect one after the other, and only while the job pauses:

- NCCL makes an algorithm's connections in its first collective. It does that for one communicator
  at a time, even within a group call (src/group.cc, "clique by clique"), and forbids collectives
  from several threads on one GPU (its user guide, "Thread Safety"). So only the initializations
  could overlap, in threads whose races NCCL fixed as late as 2.32 (commits d58a165 and 35512d6).
- Beside running collectives, an initialization can deadlock, because its CUDA calls may wait for
  their kernels (NVIDIA/nccl, issues 195 and 1082). No abort ends it, so a deadline would cost
  healthy ranks their processes. TrainMover patches NCCL to connect ahead.
- The groups within an idle replica have neither problem, but wait for the plan that names them.

While nothing fails, all this costs about 2 microseconds for each collective.

Only real GPUs can confirm that many communicators are still in step when hosts run far ahead of
their GPUs. The kernels of Userbuffers, DeepEP and NCCL EP are not counted, so peers that stop at
different points may need new processes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

import torch.distributed as dist

from everstep.elastic.protocol.messages import CommunicatorCounts, Quiesce
from everstep.elastic.protocol.topology import Member
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.variables import FOREVER
from everstep.trainer.features.in_place.communicators import backends, c10d, graphs, status
from everstep.trainer.features.in_place.communicators.communicator import Key
from everstep.trainer.features.in_place.communicators.groups import Groups
from everstep.trainer.features.in_place.communicators.pool import Pool
from everstep.trainer.features.in_place.communicators.teardown import Teardown

_POOL: Final = Pool()
_groups: Groups | None = None
_teardown: Teardown | None = None


def begin(
    assignment: RankContext, gpu: Callable[[], int], give_up: Callable[[str], NoReturn]
) -> None:
    """Take charge of the process groups that the script is about to create. This never waits.

    `gpu` returns the index of the rank's GPU. Where torch or NCCL would not survive a recovery,
    some thread calls `give_up` with the reason, and the process must be replaced.
    """
    global _groups, _teardown
    _groups = Groups(assignment, _POOL)
    _teardown = Teardown(assignment, _groups, _POOL, gpu, give_up)
    if not _groups.why_cannot_stay:
        c10d.intercept(_groups)
        graphs.intercept(_groups.graphs)


def private_group(name: str, store: dist.Store, rank: int, members: Sequence[Member]) -> Any:
    """Return an NCCL backend outside of the script's world, which ends when the rank stops."""
    # The health monitor ends a wait that takes too long, and identifies the faulty rank.
    request = backends.without_group(store, rank, len(members), FOREVER)
    if _groups is None:
        group = backend = request.create(store)
    else:
        group = _groups.create_private(Key(name, tuple(members), 0), request)
        backend = _groups.communicators[group].backend
    status.private_backends[name] = backend
    return group


def disconnect_at_end(address: str) -> None:
    """Have all waits for the store at this host:port end when the rank stops."""
    if _groups:
        _groups.connections.add_server(address)


def evict() -> None:
    """Free the kept communicators that the script has not asked for again.

    All ranks must call this at the same point of the script, before a step needs the memory.
    """
    if _groups:
        _groups.evict()


def counts() -> CommunicatorCounts:
    """Count the connected communicators of which this rank is the first of several members."""
    return _groups.counts() if _groups else CommunicatorCounts(0, 0, "")


def stop(quiesce: Quiesce) -> None:
    """Refuse further collectives, and begin to end those that can never finish.

    Any thread may call this, and again when more workers are lost. It returns at once.
    """
    if teardown := _teardown:
        teardown.stop(quiesce)


def settle() -> None:
    """Wait for the aborts and the GPU, and destroy torch's process groups. Raises CannotStay.

    An abort or a kernel may never end, so the worker must enforce a deadline.
    """
    global _groups, _teardown
    if _teardown:
        _teardown.settle()
        c10d.intercept(None)
        graphs.intercept(None)
        status.private_backends.clear()
        _groups = _teardown = None
