"""Gradient sync between replicas of different degrees, overlapped with backward.

Gradients are summed here, never averaged: the optimizer divides by the global number of tokens.
They travel in buckets (`ntp.layout.buckets`), each of which takes the steps of
`ntp.sync.bucket_sync`. A bucket is *launched*, which is its first step, once DDP has reported it
and all buckets before it as complete: ranks may complete them in different orders, but must start
their collectives in one.

A hook never waits for another replica. The other ranks of its tensor-parallel group wait for it
inside backward. If it waited for a rank of another replica, whose own group waits in turn, then a
tensor without gradient on one rank (an expert without tokens) could cause a deadlock, a stopped
device would make healthy replicas look stopped, and a lost one would stop healthy ranks in the
middle of backward instead of at the boundary, where all of them arrive. For the same reason a hook
raises no error for a broken connection: it stores the error, backward goes on to its end, and
`finish` raises it.

- NCCL: waiting orders streams and does not block the process. So a launched bucket is enqueued
  with all its steps, on a stream of its own beside that of backward.
- gloo: waiting blocks, and messages cannot be polled. So backward overlaps with what launches send:
  about half of all bytes. The later steps are taken in `finish`, each for all buckets before the
  next one, so that their bytes travel together (`ntp.comm.collectives` has the measurement).

No rank waits in vain in `finish`: every rank launches all buckets first, in one order; and each
step waits only for what others do in a step before it.

Until other replicas' gradients come into this slot's, they are its replica's alone, or *unmixed*,
and a step that is given up can be resumed from them. Over gloo the first step of a bucket only
sends, and receives into buffers of its own; so gradients are unmixed up to `finish`. (A slot that
does not contribute its replicated gradients sets them to zero, but those never count.) On NCCL a
bucket that is launched may be reduced at any time. A step is therefore *held* once it is known to
be given up: nothing more is launched out of hooks.
"""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial

import torch

from everstep.ntp.comm.process_groups import is_connection_error
from everstep.ntp.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.sync.bucket_sync import BucketSync
from everstep.ntp.sync.parameter_sync import ParameterSync


@dataclass(slots=True)
class _Step:
    """The sync of one step: which buckets are complete, how many are launched, those that are
    under way, and the first error."""

    held: Callable[[], bool]
    complete: set[int] = field(default_factory=set)
    launched: int = 0
    running: list[Iterator[None]] = field(default_factory=list)
    mixed: bool = False
    error: Exception | None = None


class GradientSync:
    """Sums the gradients of one rank with those of all replicas, in place, step after step.

    `syncs` are in the order of their launches; a frozen stage has none. `queues` says that the
    groups run their operations in one order, as NCCL does. `gather` fetches the parameters, if the
    optimizer is sharded. The gradients of the tensors `late` are not complete before `finish`.

    Per step: `gather_parameters`, `begin`, the passes, `finish`. After an error, or `abandon`, the
    groups must be built anew before the next step.
    """

    def __init__(
        self,
        syncs: Sequence[BucketSync],
        queues: bool,
        device: torch.device,
        gather: ParameterSync | None = None,
        late: frozenset[str] = frozenset(),
    ) -> None:
        self._syncs, self._queues, self._gather, self._late = syncs, queues, gather, late
        self._stream = torch.cuda.Stream(device) if queues and device.type == "cuda" else None
        self._step: _Step | None = None
        # Messages of the last step that others may not have received yet.
        self._sent: list[SentinelExchange] = []

    @property
    def unmixed(self) -> bool:
        """Whether a step is in flight whose gradients are right, and of this replica alone."""
        step = self._step
        if step is None or step.mixed:
            return False
        if self._gather is None or not self._queues:
            return True
        return step.held() and self._gather.is_confirmed()

    def gather_parameters(self) -> None:
        """Start to fetch the parameters that other replicas have updated. The forward pass waits
        for them, and raises RuntimeError if a peer is lost."""
        if self._gather is not None:
            self._gather.start()

    def begin(self, passes: int, held: Callable[[], bool] = lambda: False) -> None:
        """A step starts, with so many backward `passes`.

        `held` is asked before a hook launches anything whether the step will be given up, so that
        `finish` will not follow. With no passes at all, everything is launched in `finish`.

        Raises RuntimeError if a peer was lost before it had all messages of the last step.
        """
        assert self._step is None, "finish or abandon the last step first"
        while self._sent:
            self._sent.pop().send()
        self._step = _Step(held)
        for number, each in enumerate(self._syncs):
            is_late = each.bucket.specs[0].name in self._late
            each.bucket.begin(0 if is_late else passes, partial(self._ready, number))

    def finish(self, between: Callable[[], None] = lambda: None) -> None:
        """Backward is over: replace the gradients by their sums over all replicas.

        Tensors that no pass added to take part like all others. `between` is called once when some
        of the exchanges are done and some are not. Raises RuntimeError when a peer is or was lost.

        The gradients may then be read. They may be written when all ranks have finished, as is
        known from the commit vote: this rank may still be sending from them.
        """
        step = self._step
        assert step is not None, "begin comes before finish"
        try:
            if step.error is not None:
                raise step.error
            self._launch(step, len(self._syncs))
            self._advance(step)
            between()
            while step.running:
                self._advance(step)
        except BaseException:
            self.abandon()
            raise
        self._end()

    def forget(self) -> None:
        """Forget a step of which nothing was launched, as it was `held`; the groups stay usable."""
        assert self._step is not None and not self._step.launched, "others wait for the rest"
        if self._gather is not None:
            self._gather.finish()
        self._step = None

    def abandon(self) -> None:
        """Forget the step in flight, if there is one: nothing touches its gradients any more."""
        self._sent.clear()
        self._end()
        if self._gather is not None:
            self._gather.abandon()

    def close(self) -> None:
        """Leave the model to the sync of another plan."""
        if self._gather is not None:
            self._gather.close()

    def _end(self) -> None:
        step, self._step = self._step, None
        if step is not None:
            step.running.clear()
            if self._stream is not None:
                torch.cuda.current_stream().wait_stream(self._stream)

    def _ready(self, number: int) -> None:
        """Called by DDP within backward. It waits for no other rank, and raises no error of one."""
        step = self._step
        assert step is not None, "begin comes before backward"
        step.complete.add(number)
        stop = step.launched
        while stop in step.complete:
            stop += 1
        if stop == step.launched or step.error is not None or step.held():
            return
        try:
            self._launch(step, stop)
        except Exception as error:
            if not is_connection_error(error):
                raise
            # Frames would keep operations, and with them the communicator, alive.
            traceback.clear_frames(error.__traceback__)
            step.running.clear()
            step.error = error

    def _launch(self, step: _Step, stop: int) -> None:
        if self._gather is not None and not step.launched:
            self._gather.finish()
        going, step.launched = self._syncs[step.launched : stop], stop
        step.mixed |= self._queues
        if self._stream is not None and going:
            self._stream.wait_stream(torch.cuda.current_stream())
        for each in going:
            steps = each.steps(self._sent)
            if not self._queues:
                next(steps)
                step.running.append(steps)
                continue
            with nullcontext() if self._stream is None else torch.cuda.stream(self._stream):
                deque(steps, maxlen=0)

    def _advance(self, step: _Step) -> None:
        """Take the next step of every bucket; those that have taken their last are done."""
        step.mixed = True
        step.running = [steps for steps in step.running if next(steps, _DONE) is not _DONE]


_DONE = object()
