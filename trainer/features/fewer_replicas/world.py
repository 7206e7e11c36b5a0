"""Runs Megatron's loop on fewer data-parallel replicas, with the same global batch and samples.

A job that has grown beyond its initial size runs on more replicas in the same way.

Process groups, optimizer shards and checkpoints follow the actual world size. All code that counts
samples sees the data-parallel size of the *full job*, which the script's flags describe. Batch
sizes, the learning rate schedule and all counters are therefore those of the full job. The data
loaders (data.py) and the schedule (padding.py) make up the difference. If a step defers samples,
varying_batches.py corrects the counters.
"""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, Final

from everstep.trainer.features.fewer_replicas import cuda_graphs, rank_capacity
from everstep.trainer.features.fewer_replicas.audit import Audit
from everstep.trainer.features.fewer_replicas.batch import BatchPlan, Replicas
from everstep.trainer.features.fewer_replicas.data import Loaders
from everstep.trainer.features.fewer_replicas.limits import why_not
from everstep.trainer.features.fewer_replicas.padding import Padding
from everstep.trainer.hooks import arguments, hooks, library
from everstep.trainer.hooks.wrapping import Call

CONTAINER: Final = "megatron.training.config.container:PretrainConfigContainer"
BATCH_PARALLEL_SIZE: Final = (
    f"{CONTAINER}.get_batch_parallel_size from 0.21 and with {CONTAINER}.get_model_world_size"
)
_SIZES = ("data_parallel_size", "batch_parallel_size")
"""The Megatron arguments that hold the data-parallel size by which samples are counted. Older
versions have only the first."""


def attach(
    full_world_size: int, plan: BatchPlan | None = None, size: Fraction = Fraction(1)
) -> Callable[[], Replicas]:
    """Make the script train on its actual WORLD_SIZE as it would on `full_world_size` ranks.

    Call this before the script is imported, and only if `why_not` finds no obstacle. In a
    guest, `size` is its number of GPUs as a fraction of a full replica's.

    Returns a function that tells which microbatches this rank runs. Call that function only after
    Megatron has created its process groups.
    """
    from megatron.core import parallel_state
    from megatron.training import training

    world = World(full_world_size, int(os.environ["WORLD_SIZE"]), plan or BatchPlan(), size)
    padding = Padding(world.replicas, Audit(), world.evaluation_count, first_rank_reads=True)
    hooks.attach(world, Loaders(world.replicas, world.evaluation_count), padding)
    hooks.replace(training, "mpu", _FullParallelState(parallel_state, world))
    return world.replicas


@dataclass(frozen=True)
class World:
    """The job's original world size (`full`) and this process's actual one (`real`).

    `size` is this replica's number of GPUs as a fraction of a full replica's.
    """

    full: int
    real: int
    plan: BatchPlan
    size: Fraction

    def widen(self, replicas: int) -> int:
        return replicas * self.full * self.size // self.real

    def batch_parallel_size(self, call: Call) -> int:
        return self.widen(call())

    def validate(self, call: Call) -> Any:
        """Validate the flags with the job's original world size, which determines batch sizes."""
        args = call.arguments["args"]
        args.world_size = self.full
        validated = call()
        args.world_size = self.real
        if reason := why_not(args):
            raise ValueError(
                f"The job cannot run on {self.real} of its {self.full} GPUs: {reason}. "
                "Give it spare GPUs, or change that flag."
            )
        arguments.edit(args, self._adapt)
        return validated

    def _adapt(self, args: Namespace) -> None:
        pin_bucket_size(args)
        if not self.plan.keeps_graphs:
            cuda_graphs.switch_off(args)
        rank_capacity.switch_off(args)

    def with_real_sizes(self, call: Call) -> Any:
        """Put the actual data-parallel size in `args` while a checkpoint is saved or loaded.

        At other times `args` has the job's original size. Megatron compares the size in a
        checkpoint with that of the loading job, to decide whether it can use the per-rank state.
        """
        args = vars(library.current().parsed_arguments())
        full = {name: args[name] for name in _SIZES if name in args}
        args.update({name: size * self.real // self.full for name, size in full.items()})
        try:
            return call()
        finally:
            args.update(full)

    def replicas(self) -> Replicas:
        from megatron.core import parallel_state

        model = library.current().arguments()
        remaining = parallel_state.get_data_parallel_world_size()
        stages = parallel_state.get_pipeline_model_parallel_world_size()
        interleaved = 0
        if stages > 1 and parallel_state.get_virtual_pipeline_model_parallel_world_size():
            interleaved = model.microbatch_group_size_per_vp_stage or stages
        own = parallel_state.get_data_parallel_rank()
        step = library.current().current_step()
        full = self.widen(remaining)
        consumed = library.current().counters().consumed_train_samples
        return Replicas(full, remaining, own, stages, interleaved, self.plan, step, consumed)

    def evaluation_count(self) -> int:

        sizes = library.current().arguments()
        # Up to 0.17, an evaluation has the batch sizes of training.
        samples: int = getattr(sizes, "eval_global_batch_size", None) or sizes.global_batch_size
        size: int = getattr(sizes, "eval_micro_batch_size", None) or sizes.micro_batch_size
        return samples // size // self.replicas().full


class _FullParallelState:
    """A proxy of `parallel_state` that reports the job's original data-parallel size.

    Megatron's training loop counts the samples of a step with that size. The size that includes
    context parallelism stays real, because version 0.18 lays out the optimizer's shards by it.
    """

    def __init__(self, parallel_state: Any, world: World) -> None:
        self._parallel_state = parallel_state
        self._world = world

    def __getattr__(self, name: str) -> Any:
        return getattr(self._parallel_state, name)

    def get_data_parallel_world_size(
        self, with_context_parallel: bool = False, **kwargs: Any
    ) -> int:
        size: int = self._parallel_state.get_data_parallel_world_size(
            with_context_parallel, **kwargs
        )
        return size if with_context_parallel else self._world.widen(size)


def pin_bucket_size(args: Namespace) -> None:
    """Fix the gradient bucket size at its default for the job's original data-parallel size.

    Megatron's default grows with the number of replicas, and the distributed optimizer can only
    load a checkpoint that has the same buckets.
    """
    if args.overlap_grad_reduce and args.ddp_bucket_size is None and args.ddp_num_buckets is None:
        ranks = args.data_parallel_size * args.context_parallel_size
        args.ddp_bucket_size = max(40_000_000, 1_000_000 * ranks)
