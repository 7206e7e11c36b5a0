"""Bugs known from published implementations, to be planted in a rank's process.

`plant` patches the product's code in the calling process, which ends with its test.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import torch.nn.functional as functional
from torch import Tensor, nn

import everstep.ntp.uneven.model.layers
import everstep.ntp.uneven.reshard.run
import everstep.ntp.uneven.sync.bucket_sync
import everstep.ntp.uneven.sync.bundles
import everstep.trainer.own_loop.step.data_parallel
import everstep.trainer.own_loop.step.layout_switch
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.common.send_recv import Message
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.uneven.comm import tags
from everstep.ntp.uneven.comm.pipeline_link import Neighbours, Pair
from everstep.ntp.uneven.comm.sentinel_exchange import SentinelExchange
from everstep.ntp.uneven.model.experts import ExpertShard
from everstep.ntp.uneven.model.local_shards import common_views
from everstep.ntp.uneven.model.pipeline import ForwardBackward, MicroBatch
from everstep.ntp.uneven.sync.bucket_sync import BucketSync
from everstep.ntp.uneven.sync.bundles import Bundle
from everstep.ntp.uneven.sync.ddp import DdpBucket
from everstep.ntp.uneven.sync.grad_sync import GradientSync
from everstep.trainer.own_loop.step.initial_weights import initialize
from everstep.trainer.own_loop.step.layout_switch import LayoutSwitch
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.own_loop.step.train_state import TrainState
from everstep.trainer.own_loop.step.training import Training


def _change_views(change: Callable[[str, Tensor], Tensor], *modules: Any) -> None:
    """Have these modules exchange other views of the tensors, by their names."""

    def changed(own: Any, theirs: Any) -> list[Tensor]:
        return [
            change(name, view)
            for name in sorted(theirs)
            for view in common_views(own, {name: theirs[name]})
        ]

    for module in modules:
        module.common_views = changed


def _flat(names: tuple[str, ...]) -> None:
    """Take a range of atoms of these tensors as one run of the stored tensor."""

    def change(name: str, view: Tensor) -> Tensor:
        return view.as_strided([view.numel()], [1]) if name.endswith(names) else view

    _change_views(change, everstep.ntp.uneven.sync.bundles, everstep.ntp.uneven.reshard.run)


def row_parallel_flat_prefix() -> None:
    """The columns of down and of the output projection are taken as a run of stored elements."""
    _flat(("linear_proj.weight", "linear_fc2.weight"))


def gate_up_flat_prefix() -> None:
    """Gate and up are taken as a run of stored rows: only gates, for a small range."""
    _flat(("linear_fc1.weight", "linear_fc1.bias"))


def group_cut() -> None:
    """The query heads of a KV group change hands, its key and value rows do not."""

    def change(name: str, view: Tensor) -> Tensor:
        is_fused = name.endswith(("linear_qkv.weight", "linear_qkv.bias"))
        return view[:, : view.shape[1] // 2] if is_fused else view

    _change_views(change, everstep.ntp.uneven.reshard.run)


def vocabulary_shifted() -> None:
    """Rows of adopted ranges are looked up one row further on."""

    def local_rows(owned, *sizes) -> Tensor:
        rows = original(owned, *sizes)
        for atoms in owned[1:]:
            part = rows[atoms.start : atoms.stop]
            part.copy_(part.roll(1))
        return rows

    original = everstep.ntp.uneven.model.layers.local_numbers
    everstep.ntp.uneven.model.layers.local_numbers = local_rows


def seeded_per_rank() -> None:
    """Every rank initialises with a seed of its own."""

    def seeded(state: ShardState, seed: int, *args: Any) -> None:
        initialize(state, seed + 10 * state.layout.replica + state.slot, *args)

    everstep.trainer.own_loop.step.layout_switch.initialize = seeded


def replicated_skipped() -> None:
    """Replicated gradients are reduced among the first slots and never reach the others."""

    def steps(self: BucketSync, sent: Any) -> Iterator[None]:
        own = [each.clone() for each in self.zeroed]
        yield from original(self, sent)
        for gradient, before in zip(self.zeroed, own, strict=True):
            gradient.copy_(before)

    original = BucketSync.steps
    BucketSync.steps = steps  # type: ignore[method-assign]


def averaged_per_replica() -> None:
    """Each replica averages over its own samples, and the averages are averaged."""

    def joined(self: LayoutSwitch, plan: Plan, place: Coordinate, *args: Any) -> TrainState:
        generation = original(self, plan, place, *args)
        numbers = [replica.replica for replica in plan.layout.replicas]
        mine = plan.batch_split[numbers.index(place.replica)]
        weight = sum(plan.batch_split) / len(numbers) / mine
        forward = generation.passes._forward

        def weighted(model: nn.Module, batch: MicroBatch) -> Tensor:
            return forward(model, batch) * weight

        generation.passes._forward = weighted  # type: ignore[method-assign]
        return generation

    original = LayoutSwitch._joined
    LayoutSwitch._joined = joined  # type: ignore[method-assign]


def piece_added_twice() -> None:
    """A host adds the gradients of a guest twice."""

    def add(self: Bundle, packed: Message) -> None:
        original(self, packed)
        original(self, packed)

    original = Bundle.add
    Bundle.add = add  # type: ignore[method-assign]


def added_before_arrival() -> None:
    """A host adds what its buffer holds before the guest's gradients are in it."""

    class Hasty(SentinelExchange):
        def __init__(self, group: Any, sends: Any, receives: Any, tag: int) -> None:
            self.late = lambda: None
            if tag == tags.GUEST_GRADIENTS:
                pieces = receives
                receives = ()
                self.late = lambda: SentinelExchange(group, (), pieces, tag).receive()
            super().__init__(group, sends, receives, tag)

        def send(self) -> None:
            late, self.late = self.late, lambda: None
            late()
            super().send()

    everstep.ntp.uneven.sync.bucket_sync.SentinelExchange = Hasty  # type: ignore[misc]


def returned_to_another() -> None:
    """A host returns the sums for one rank of a guest to another one."""

    def swapped(group: Any, sends: Sequence[Message], receives: Any, tag: int) -> SentinelExchange:
        sends = list(sends)
        if tag == tags.GRADIENT_SUMS:
            for size in {message.tensor.numel() for message in sends}:
                alike = [i for i, message in enumerate(sends) if message.tensor.numel() == size]
                peers = [sends[i].peer for i in reversed(alike)]
                for i, peer in zip(alike, peers, strict=True):
                    sends[i] = replace(sends[i], peer=peer)
        return SentinelExchange(group, sends, receives, tag)

    everstep.ntp.uneven.sync.bucket_sync.SentinelExchange = swapped  # type: ignore[misc, assignment]


def sent_after_one_pass() -> None:
    """Gradients go when the first backward pass has added to them."""

    def begin(self: DdpBucket, passes: int, ready: Any) -> None:
        original(self, min(passes, 1), ready)

    original = DdpBucket.begin
    DdpBucket.begin = begin  # type: ignore[method-assign]


def buckets_out_of_order() -> None:
    """One rank launches two buckets, alike in size, in the place of each other."""
    alike = [[f"decoder.layers.{layer}.mlp.linear_fc2.weight"] for layer in (0, 1)]

    def begin(self: GradientSync, syncs: Any, *args: Any, **kwargs: Any) -> None:
        places = [n for n, each in enumerate(syncs) if list(each.bucket.tensors) in alike]
        if places and syncs[0].stage.rank() == 5:
            syncs[places[0]], syncs[places[1]] = syncs[places[1]], syncs[places[0]]
        original(self, syncs, *args, **kwargs)

    original = GradientSync.__init__
    GradientSync.__init__ = begin  # type: ignore[method-assign]


def pipeline_directions_mixed() -> None:
    """Both directions share a tag and are posted previous stage first, as megatron-core batches."""

    def swap(self: Neighbours, sends: Pair, receives: Pair) -> None:
        pending = []
        for rank, sent, received in (
            (self.previous, sends[1], receives[0]),
            (self.next, sends[0], receives[1]),
        ):
            if sent is not None:
                pending.append(self.group.send([sent.detach().contiguous()], rank, 1))
            if received is not None:
                pending.append(self.group.recv([received.detach()], rank, 1))
        for work in pending:
            work.wait()

    Neighbours._swap = swap  # type: ignore[method-assign]


def tied_gradients_not_summed() -> None:
    """The two stages that hold a tied weight keep each its own gradient of it."""
    ForwardBackward.sum_tied = lambda self, gradient: None  # type: ignore[method-assign]


def sequence_padding_counted() -> None:
    """The losses of padded positions count."""

    def forward(self: ForwardBackward, model: Any, batch: MicroBatch) -> Tensor:
        length = batch.inputs.shape[1]
        padded = self._padded(length)
        inputs = functional.pad(batch.inputs, (0, padded - length))
        labels = functional.pad(batch.labels, (0, padded - length))
        return original(self, model, MicroBatch(inputs, labels))

    original = ForwardBackward._forward
    ForwardBackward._forward = forward  # type: ignore[method-assign]


def kept_gradients_cleared() -> None:
    """A step that is taken up again begins with nothing, as if it were redone."""

    def clear(self: Training, step: int) -> None:
        self.current.clear_gradients()

    Training.begin_gradients = clear  # type: ignore[method-assign]


def kept_tied_gradient_counted_twice() -> None:
    """Both stages go on from the sum of a tied weight's gradients, and add them up again."""
    begin, tied_gradient = Training.begin_gradients, Training._tied_gradient

    def keep(self: Training, step: int) -> None:
        Training._tied_gradient = lambda training: None  # type: ignore[method-assign]
        begin(self, step)
        Training._tied_gradient = tied_gradient  # type: ignore[method-assign]

    Training.begin_gradients = keep  # type: ignore[method-assign]


def expert_bias_not_resharded() -> None:
    """A worker that comes anew begins with no expert bias."""
    promote = LayoutSwitch.promote

    def without(self: LayoutSwitch) -> None:
        is_new = self._current is None
        promote(self)
        state = self.current.held[0].state
        for each in state.shards.placements:
            if is_new and each.spec.counts_tokens:
                state.master[each.offset : each.stop] = 0.0
        self.current.held[0].publish()

    LayoutSwitch.promote = without


def only_fast_paths() -> None:
    """No bug: Apex's kernel in torch, and a step fails unless it has called each fast kernel."""
    from megatron.core.tensor_parallel import layers

    def accumulate(inputs, output_gradients, main_grad):
        main_grad += output_gradients.T @ inputs

    kernels = Mock(wraps=accumulate), Mock(wraps=functional.grouped_mm)
    layers._grad_accum_fusion_available = True
    layers.fused_weight_gradient_mlp_cuda = Mock(wgrad_gemm_accum_fp32=kernels[0])
    functional.grouped_mm = kernels[1]
    everstep.ntp.uneven.model.layers.VocabularyCrossEntropy = None
    apply = Training.apply

    def applied(*args: Any) -> None:
        assert all(each.called for each in kernels)
        apply(*args)

    Training.apply = applied


TRAPS: dict[str, Callable[[], None]] = {
    trap.__name__: trap
    for trap in (
        row_parallel_flat_prefix,
        gate_up_flat_prefix,
        group_cut,
        vocabulary_shifted,
        seeded_per_rank,
        replicated_skipped,
        averaged_per_replica,
        piece_added_twice,
        added_before_arrival,
        returned_to_another,
        sent_after_one_pass,
        buckets_out_of_order,
        pipeline_directions_mixed,
        tied_gradients_not_summed,
        sequence_padding_counted,
        kept_gradients_cleared,
        kept_tied_gradient_counted_twice,
    )
}


def dummy_microbatches_counted() -> None:
    """Routers take the tokens of a dummy microbatch for those of the batch."""
    ForwardBackward._pass = lambda self, model, batch: self._forward(model, batch)


def experts_not_summed() -> None:
    """Each team keeps its own gradients of the experts, and mirrors get none."""
    everstep.trainer.own_loop.step.data_parallel._experts = lambda plan, place, groups, held: [
        BucketSync(bucket, groups.stage) for bucket in held[0].buckets
    ]


def only_grouped_kernels() -> None:
    """No bug: blocks of experts cannot be computed one by one."""
    del ExpertShard._by_blocks


def positions_from_zero() -> None:
    """Each replica of a context group rotates its positions as if they were the first ones."""
    everstep.ntp.uneven.model.layers.rotate_own_positions = lambda model, slot: None


def plant(trap: str | None) -> None:
    """Put a bug into this process; nothing for None."""
    if trap is not None:
        globals()[trap]()
