"""Gradient sync between replicas of different TP degrees, overlapped with the backward pass.

Gradients are summed and never averaged, because the optimizer divides by the global number of
tokens. They are sent in buckets (`ntp.uneven.layout.buckets`), and each bucket runs the steps of
`ntp.uneven.sync.bucket_sync`. A bucket is *launched*, meaning that it runs its first step, once DDP
has reported it and all earlier buckets as complete. Ranks may complete buckets in different orders,
but must start their collectives in the same order.

A backward hook never waits for another replica, because the other ranks of its tensor-parallel
group wait for it during the backward pass. Waiting would have three effects:

- A tensor without a gradient on one rank, such as an expert without tokens, could cause a deadlock.
- A hung GPU would make healthy replicas look hung.
- A lost GPU would stop healthy ranks in the middle of the backward pass instead of at its end,
  which all of them reach.

For the same reason a hook does not raise when a connection breaks. It stores the error, the
backward pass runs to its end, and `finish` raises the error.

- On NCCL a wait orders streams and does not block the process. A launch therefore queues all steps
  of the bucket, on a separate stream that overlaps with the backward pass.
- On gloo a wait blocks, and messages cannot be polled. Only the sends of the launches, about half
  of all bytes, overlap with the backward pass. `finish` runs the later steps, each for all buckets
  before the next, so that their transfers overlap (`ntp.uneven.comm.collectives` has the
  measurement).

`finish` cannot deadlock. Every rank first launches all buckets in the same order, and each step
waits only for earlier steps of other ranks.

A TP slot's gradients are *unmixed* until gradients of other replicas are added to them. An
abandoned step can be resumed from unmixed gradients. On gloo a bucket's first step only sends, and
receives into separate buffers, so gradients stay unmixed until `finish`. (A slot that does not
contribute its replicated gradients zeroes them, but those are never used.) On NCCL a launched
bucket may be reduced at any time. A step is therefore *held* once it is known to be abandoned,
which means that the hooks launch no more buckets.
"""

from __future__ import annotations

import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial

import torch

from everstep.ntp.uneven.comm.process_groups import is_connection_error
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.sync.bucket_sync import BucketSync
from everstep.ntp.uneven.sync.parameter_sync import ParameterSync


@dataclass(slots=True)
class _Step:
    """The state of one step's gradient sync."""

    held: Callable[[], bool]
    """A function that returns whether the step will be abandoned."""
    complete: set[int] = field(default_factory=set)
    """The indices of the buckets whose local gradients are complete."""
    launched: int = 0
    """The number of buckets whose gradient sync has been launched."""
    running: list[Iterator[None]] = field(default_factory=list)
    """The generators that drive the unfinished gradient syncs, one per bucket."""
    mixed: bool = False
    """Whether gradients of other replicas may have been added to this rank's gradients."""
    error: Exception | None = None
    """The first connection error in a backward hook."""


class GradientSync:
    """The reduction of one rank's gradients over all data-parallel replicas, in place.

    - `syncs` has the reduction of each bucket, in launch order. A frozen pipeline stage has none.
    - `queues` is true if the process groups queue their operations in a single order, as NCCL does.
    - `gather` all-gathers the parameters if the optimizer is distributed.
    - `late` names the tensors whose gradients are not complete until `finish`.

    Each step calls `gather_parameters` and `begin`, runs forward and backward, and calls `finish`.
    After an error or `abandon`, the process groups must be rebuilt before the next step.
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
        # Messages of the last step that other ranks may not have received yet.
        self._sent: list[SentinelExchange] = []

    @property
    def unmixed(self) -> bool:
        """Whether the current step's gradients are valid and not yet summed with other replicas'.

        The value is False between steps.
        """
        step = self._step
        if step is None or step.mixed:
            return False
        if self._gather is None or not self._queues:
            return True
        return step.held() and self._gather.is_confirmed()

    def gather_parameters(self) -> None:
        """Start fetching the parameters that other replicas have updated.

        The forward pass waits for them, and raises RuntimeError if a peer is lost.
        """
        if self._gather is not None:
            self._gather.start()

    def begin(self, passes: int, held: Callable[[], bool] = lambda: False) -> None:
        """Prepare the gradient sync for a step with `passes` backward passes.

        The backward hooks start no more reductions once the callback `held` returns true, which
        means that the step will be abandoned and `finish` will not be called. If `passes` is 0,
        `finish` starts all reductions.

        Raises RuntimeError if a peer was lost before it received all messages of the last step.
        """
        assert self._step is None, "finish or abandon the last step first"
        while self._sent:
            self._sent.pop().send()
        self._step = _Step(held)
        for number, sync in enumerate(self._syncs):
            is_late = sync.bucket.specs[0].name in self._late
            sync.bucket.begin(0 if is_late else passes, partial(self._ready, number))

    def finish(self, between: Callable[[], None] = lambda: None) -> None:
        """Replace the gradients with their sums over all replicas, after the backward pass.

        Tensors that got no gradient take part like all others. `between` is called once, when only
        some of the exchanges have finished. Raises RuntimeError if a peer is or was lost.

        The gradients may be read afterwards, but this rank may still be sending from them. They may
        be written only after the commit vote shows that all ranks have finished.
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
        """Discard a training step that was stopped before any gradient reduction started.

        The process groups stay usable.
        """
        assert self._step is not None and not self._step.launched, "a bucket was already launched"
        if self._gather is not None:
            self._gather.finish()
        self._step = None

    def abandon(self) -> None:
        """Discard the current step, if any. The sync does not touch its gradients afterwards."""
        self._sent.clear()
        self._end()
        if self._gather is not None:
            self._gather.abandon()

    def close(self) -> None:
        """Remove the hooks from the model, so that the next plan's sync can take over."""
        if self._gather is not None:
            self._gather.close()

    def _end(self) -> None:
        step, self._step = self._step, None
        if step is not None:
            step.running.clear()
            if self._stream is not None:
                torch.cuda.current_stream().wait_stream(self._stream)

    def _ready(self, number: int) -> None:
        """Mark a bucket as complete, and launch all buckets that are next in order.

        DDP calls this in the backward pass. It never waits for a peer or raises a connection error.
        """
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
            # The traceback's frames would keep operations, and thus the communicator, alive.
            traceback.clear_frames(error.__traceback__)
            step.running.clear()
            step.error = error

    def _launch(self, step: _Step, stop: int) -> None:
        if self._gather is not None and not step.launched:
            self._gather.finish()
        due, step.launched = self._syncs[step.launched : stop], stop
        step.mixed |= self._queues
        if self._stream is not None and due:
            self._stream.wait_stream(torch.cuda.current_stream())
        for sync in due:
            steps = sync.steps(self._sent)
            if not self._queues:
                next(steps)
                step.running.append(steps)
                continue
            with nullcontext() if self._stream is None else torch.cuda.stream(self._stream):
                deque(steps, maxlen=0)

    def _advance(self, step: _Step) -> None:
        """Advance each bucket's gradient reduction by one phase, and drop the finished ones."""
        step.mixed = True
        step.running = [steps for steps in step.running if next(steps, _DONE) is not _DONE]


_DONE = object()
