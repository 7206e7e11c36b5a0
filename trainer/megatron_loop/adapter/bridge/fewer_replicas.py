"""Runs Megatron Bridge's loop on fewer replicas, with the same global batch and samples.

This works like `fewer_replicas`. All code that counts samples sees the job's original data-parallel
size. The data loaders and the schedule spread those samples over the remaining replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import chain, islice, repeat
from types import SimpleNamespace
from typing import Any

from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.bridge.library import bridge
from everstep.trainer.megatron_loop.adapter.fewer_replicas import audit, cuda_graphs, rank_capacity
from everstep.trainer.megatron_loop.adapter.fewer_replicas.batch import BatchPlan, Replicas
from everstep.trainer.megatron_loop.adapter.fewer_replicas.padding import Padding
from everstep.trainer.megatron_loop.adapter.wrapping import Call

Batches = Iterator[list[int]]


def attach(full_world_size: int, plan: BatchPlan) -> Callable[[], Replicas]:
    """Make the script train on its actual WORLD_SIZE as it would on `full_world_size` ranks.

    Returns a function that tells which microbatches this rank runs. Call that function only after
    Bridge has created its process groups.
    """
    replicas = partial(_replicas, plan)
    padding = Padding(replicas)
    hooks.attach(FullJob(full_world_size, plan, padding), padding)
    return replicas


class FullJob:
    """The hooks with which Bridge counts and reads samples as it would on `world_size` ranks."""

    def __init__(self, world_size: int, plan: BatchPlan, padding: Padding) -> None:
        self._world_size = world_size
        self._plan = plan
        self._padding = padding
        self._replicas = partial(_replicas, plan)

    def data_parallel_size(self, call: Call) -> Any:
        call.arguments["world_size"] = self._world_size
        return call()

    def validate(self, call: Call) -> None:
        """Switch unfit CUDA graphs off, and fix the gradient bucket size at the full job's default.

        Megatron's default grows with the number of replicas, and the distributed optimizer can only
        load a checkpoint that has the same buckets.
        """
        call()
        config = call.arguments["cfg"]
        if not self._plan.keeps_graphs:
            cuda_graphs.switch_off(config.model)
        rank_capacity.switch_off(config.model)
        ddp = config.ddp
        ranks = config.data_parallel_size * config.model.context_parallel_size
        if ddp.overlap_grad_reduce and not (ddp.bucket_size or getattr(ddp, "num_buckets", None)):
            ddp.bucket_size = max(40_000_000, 1_000_000 * ranks)

    def counted_group(self, call: Call) -> Any:
        """Make Bridge count samples with the job's original data-parallel size.

        Bridge reads that size from the data-parallel group without context parallelism, so this
        wrapper returns a stand-in for that group. The group with context parallelism is returned
        unchanged, because Bridge sums losses in it.
        """
        if call.arguments.get("with_context_parallel"):
            return call()
        return SimpleNamespace(size=lambda: self._replicas().full, real=call())

    def count_flops(self, call: Call) -> Any:
        """Count FLOPs from the tokens that the ranks computed, without dummy microbatches."""
        from megatron.core.num_microbatches_calculator import get_num_microbatches

        group = call.arguments["dp_group"].real
        call.arguments.update(dp_group=group, data_parallel_size=group.size())
        # Bridge's counters are already those of the next step.
        replicas = self._padding.last_trained or self._replicas()
        stats = call()
        count = get_num_microbatches()
        real = replicas.total_count(count) / (replicas.padded_count(count) * replicas.remaining)
        return replace(stats, **{name: round(n * real) for name, n in vars(stats).items() if n})

    def split_batch(self, call: Call) -> Any:
        given = call.arguments
        given["num_microbatches"] = self._replicas().padded_count(given["num_microbatches"])
        return call()

    def split_evaluation_batch(self, call: Call) -> Any:
        given = call.arguments
        replicas = self._replicas().evaluating
        given["num_microbatches"] = replicas.padded_count(given["num_microbatches"])
        return call()

    def batches_to_skip(self, call: Call) -> Any:
        count = call()
        is_whole = call.arguments["cfg"].dataset.dataloader_type == "batch"
        return count if is_whole or not count else self._replicas().skipping.padded_count(count)

    def build_loader(self, call: Call) -> Any:
        given = call.arguments
        replicas = self._replicas().evaluating
        given["data_parallel_size"] = replicas.full
        if (loader := call()) is not None:
            count = given["global_batch_size"] // (given["micro_batch_size"] * replicas.full)
            dealt = DealtSampler(loader.batch_sampler, given["dataloader_type"], replicas, count)
            # A DataLoader forbids this assignment to protect running iterators. It has none yet.
            vars(loader)["batch_sampler"] = dealt
        return loader

    def build_loaders(self, call: Call) -> Any:
        """Let the training loader defer samples. `build_loader` cannot tell which one that is."""
        train, *_ = loaders = call()
        if isinstance(sampler := getattr(train, "batch_sampler", None), DealtSampler):
            sampler.replicas = self._replicas()
        return loaders


def _replicas(plan: BatchPlan) -> Replicas:
    from megatron.core import parallel_state as grid

    config = bridge().state.cfg
    stages = grid.get_pipeline_model_parallel_world_size()
    interleaved = 0
    if stages > 1 and config.model.virtual_pipeline_model_parallel_size:
        interleaved = config.model.microbatch_group_size_per_vp_stage or stages
    remaining = grid.get_data_parallel_world_size()
    own = grid.get_data_parallel_rank()
    step = bridge().current_step()
    consumed = bridge().counters().consumed_train_samples
    full = config.data_parallel_size
    return Replicas(full, remaining, own, stages, interleaved, plan, step, consumed)


class DealtSampler:
    """A batch sampler that spreads the original replicas' microbatches over the remaining ones.

    `sampler` is Bridge's sampler, and `kind` is its dataloader_type. Each original replica has
    `count` microbatches per step.
    """

    def __init__(self, sampler: Any, kind: str, replicas: Replicas, count: int) -> None:
        self._sampler = sampler
        self._kind = kind
        self.replicas = replicas
        self._count = count

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Batches:
        note = partial(audit.note_dealt, self._sampler.micro_batch_size)
        dealt = self.replicas.deal([self._microbatches()], repeat(self._count), note)
        if self._kind != "batch":
            return dealt
        # This kind of loader collates a replica's whole local batch, and splits it afterwards.
        padded = self.replicas.padded_count(self._count)
        return (list(chain.from_iterable(islice(dealt, padded))) for _ in repeat(None))

    def _microbatches(self) -> Batches:
        """Yield the first microbatch of each original replica, then the second, etc."""
        full = self.replicas.full
        size = self._sampler.micro_batch_size
        if self._kind == "single":
            yield from self._batches(
                data_parallel_rank=0,
                data_parallel_size=1,
                micro_batch_times_data_parallel_size=size,
            )
            return
        if self._kind == "cyclic" and self._sampler.data_sharding:
            shards = (self._batches(data_parallel_rank=replica) for replica in range(full))
            yield from chain.from_iterable(zip(*shards, strict=True))
            return
        # One sampler per replica would each hold a copy of the whole shuffled data set.
        for batch in self._batches(
            data_parallel_rank=0,
            data_parallel_size=1,
            micro_batch_size=size * full,
            _global_batch_size_on_this_data_parallel_rank=size * full * self._count,
        ):
            local_batches = [batch[replica::full] for replica in range(full)]
            for first in range(0, len(local_batches[0]), size):
                yield from (local[first : first + size] for local in local_batches)

    def _batches(self, **changed: int) -> Batches:
        """Copy Bridge's sampler with the attributes in `changed`, and iterate over its batches.

        Unless the dataloader_type is "single", the iterator continues across epochs, because a step
        may span two of them.
        """
        sampler = copy(self._sampler)
        vars(sampler).update(changed)
        return iter(sampler) if self._kind == "single" else chain.from_iterable(repeat(sampler))
