"""The distributed optimizer's parameter all-gather, overlapped with the forward pass.

The all-gathers of all buckets start at the beginning of a step, in forward order, and each layer
waits for its own buckets. Replicas without optimizer state receive their parameters from the ranks
that updated them. The all-gather overwrites only copies of parameters that other ranks own, so it
is simply repeated after a failure. Frozen parameters are gathered only in the first step after the
job starts or is reconfigured.

An aborted NCCL operation raises no error, and may pass corrupt values to ranks that have not been
aborted yet. Gradients computed from such values must not be reused after the recovery. Each rank
therefore reports in a small all-reduce whether its all-gather finished before any abort. A rank
keeps its gradients only if that is true for all ranks. A rank waits for this all-reduce only when
it is told to stop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.collectives import all_gather
from everstep.ntp.uneven.comm.process_groups import ProcessGroups
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.sync.bundles import Bundle, Peers
from everstep.ntp.uneven.sync.ddp import DdpBucket


class ParameterSync:
    """The parameter all-gather of `buckets`, given in forward order, for the model's `chunks`."""

    def __init__(
        self,
        buckets: Sequence[DdpBucket],
        chunks: Sequence[Any],
        peers: Peers,
        groups: ProcessGroups,
    ) -> None:
        self._buckets, self._peers = buckets, peers
        self._instance, self._stage = groups.instance, groups.stage
        self._bundles: list[list[Bundle]] = []
        self._sent: list[SentinelExchange] = []
        self._pending: set[DdpBucket] = set()
        self._gathers = 0
        self._ended: torch.cuda.Event | None = None
        self._ack: tuple[Tensor, Any] | None = None
        self._hooks = [hook for chunk in chunks for hook in self._hook(chunk)]

    def start(self) -> None:
        """Start a step's parameter all-gather.

        All ranks must have finished the previous all-gather. The all-reduce that ends a step (the
        commit vote) proves that they have.
        """
        while self._sent:
            self._sent.pop().send()
        self._bundles = self._bundles or [
            self._peers.bundles(bucket, bucket.parameters, turn)
            for turn, bucket in enumerate(self._buckets)
        ]
        self._pending = {
            bucket for bucket in self._buckets if not (bucket.is_frozen and self._gathers)
        }
        self._ended = self._ack = None
        self._gathers += 1
        for bucket, bundles in zip(self._buckets, self._bundles, strict=True):
            if bucket in self._pending:
                bucket.start_gather(partial(self._gather, bundles))

    def finish(self) -> None:
        """Wait for the parameter all-gather of all buckets.

        Call this before the step's gradient sync uses the pipeline stage's process group.
        """
        self._join()
        self._confirm(at_the_latest=True)

    def is_confirmed(self) -> bool:
        """Return whether the gathered parameters are known to be valid. This waits for the GPU."""
        with suppress(RuntimeError):
            self.finish()
            if self._ack is None:
                return True
            total, work = self._ack
            work.wait()
            return int(total) == self._gathers * self._stage.size()
        return False

    def abandon(self) -> None:
        """Abandon the step's parameter all-gather.

        GPU work that is launched later still waits for the transfers that have already started.
        """
        if self._stage.queues:
            with suppress(RuntimeError):
                self._join()
        self._sent.clear()

    def close(self) -> None:
        """Remove the forward hooks from the model."""
        for hook in self._hooks:
            hook.remove()

    def _gather(self, bundles: Sequence[Bundle], whole: Tensor, _own: Tensor) -> _Work:
        if not self._peers.is_guest:
            sends = [bundle.packed() for bundle in bundles]
            self._sent.append(SentinelExchange(self._stage, sends, (), tags.GUEST_PARAMETERS))
            assert self._instance is not None
            return _Work(all_gather(self._instance, whole, self._sent))
        messages = [bundle.empty() for bundle in bundles]
        exchange = SentinelExchange(self._stage, (), messages, tags.GUEST_PARAMETERS)

        def store() -> None:
            exchange.receive()
            for bundle, message in zip(bundles, messages, strict=True):
                bundle.store(message)

        return _Work(store)

    def _hook(self, chunk: Any) -> list[Any]:
        """Register hooks that wait for a model chunk's parameters, and return their handles.

        A module may read its children's weights without calling them. The hooks are therefore on a
        few large modules, each of which waits for all parameters that it contains.
        """

        def wait_for(modules: Iterable[Any], but: Iterable[Any] = ()) -> Callable[..., None]:
            own = _tensors(modules) - _tensors(but)
            needed = [b for b in self._buckets if not own.isdisjoint(map(id, b.tensors.values()))]
            return partial(self._before, needed)

        layers, last = chunk.decoder.layers, [getattr(chunk, "output_layer", None), chunk.further]
        hooks = [
            # Multi-token prediction contains the embedding too, which is needed first.
            chunk.register_forward_pre_hook(wait_for([getattr(chunk, "embedding", None)])),
            chunk.register_forward_pre_hook(wait_for([chunk], but=[layers, *last])),
            chunk.decoder.register_forward_hook(wait_for([chunk])),
        ]
        for layer in layers:
            mlp = getattr(layer, "mlp", None)
            hooks.append(layer.register_forward_pre_hook(wait_for([layer], but=[mlp])))
            hooks += [mlp.register_forward_pre_hook(wait_for([mlp]))] if mlp is not None else []
        return hooks

    def _join(self) -> None:
        self._wait(self._buckets)
        for exchange in self._sent:
            exchange.receive()

    def _wait(self, buckets: Iterable[DdpBucket]) -> None:
        for bucket in buckets if self._pending else ():
            if bucket in self._pending:
                bucket.finish_gather()
                self._pending.remove(bucket)

    def _before(self, buckets: Iterable[DdpBucket], *_: Any) -> None:
        """Wait for the buckets that a module is about to use. This is the forward hook."""
        self._wait(buckets)
        if not self._pending:
            self._confirm(at_the_latest=False)

    def _confirm(self, at_the_latest: bool) -> None:
        """Start an all-reduce that tells all ranks whether this rank's all-gather succeeded.

        While the parameter all-gather is still running, nothing happens unless `at_the_latest` is
        true. In that case the all-gather is reported as failed.
        """
        if self._ack is not None or not self._stage.queues:
            return
        device = self._buckets[0].parameters.device
        if self._ended is None and device.type == "cuda":
            self._ended = torch.cuda.current_stream().record_event()
        has_ended = self._ended is None or self._ended.query()
        if has_ended or at_the_latest:
            # An abort covers all groups between replicas, and flags them all before it starts.
            is_right = has_ended and not self._stage.is_aborted
            total = torch.full((1,), self._gathers * is_right, device=device)
            self._ack = total, self._stage.allreduce([total])


class _Work:
    def __init__(self, wait: Callable[[], object]) -> None:
        self.wait = wait


def _tensors(modules: Iterable[nn.Module | None]) -> set[int]:
    present = (module for module in modules if module is not None)
    return {
        id(tensor) for module in present for tensor in chain(module.parameters(), module.buffers())
    }
