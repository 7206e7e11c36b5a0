"""Runs Megatron Bridge's loop on fewer replicas, with the same global batch and samples.

This works like `world`. All code that counts samples sees the job's original data-parallel size.
The data loaders and the schedule spread those samples over the remaining replicas.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import repeat
from types import SimpleNamespace
from typing import Any

from everstep.trainer.features.fewer_replicas import cuda_graphs, rank_capacity
from everstep.trainer.features.fewer_replicas.audit import Audit
from everstep.trainer.features.fewer_replicas.batch import BatchPlan, Replicas
from everstep.trainer.features.fewer_replicas.padding import Padding
from everstep.trainer.features.fewer_replicas.sampler import DealtSampler, DealtSteps
from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.bridge.library import bridge
from everstep.trainer.hooks.wrapping import Call


def attach(full_world_size: int, plan: BatchPlan) -> Callable[[], Replicas]:
    """Make the script train on its actual WORLD_SIZE as it would on `full_world_size` ranks.

    Returns a function that tells which microbatches this rank runs. Call that function only after
    Bridge has created its process groups.
    """
    replicas = partial(_replicas, plan)
    padding = Padding(replicas, Audit())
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
        """Count FLOPs from the tokens that the ranks computed, and add those of guests."""
        from megatron.core.num_microbatches_calculator import get_num_microbatches

        group = call.arguments["dp_group"].real
        call.arguments.update(dp_group=group, data_parallel_size=group.size())
        # Bridge's counters are already those of the next step.
        replicas = self._padding.last_trained or self._replicas()
        stats = call()
        count = get_num_microbatches()
        real = replicas.total_count(count) / max(
            replicas.remaining, len(replicas.microbatch_range(count))
        )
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

        def build(replica: int) -> Any:
            given.update(data_parallel_rank=replica, data_parallel_size=replicas.full)
            return call()

        if (loader := build(0)) is not None:
            count = given["global_batch_size"] // (given["micro_batch_size"] * replicas.full)
            kind = DealtSteps if given["dataloader_type"] == "batch" else DealtSampler
            # A DataLoader forbids this assignment to protect running iterators. It has none yet.
            vars(loader)["batch_sampler"] = kind(
                loader.batch_sampler,
                lambda replica: build(replica).batch_sampler,
                replicas,
                partial(repeat, count),
            )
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
