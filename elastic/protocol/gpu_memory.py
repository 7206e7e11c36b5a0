"""The GPU memory that ranks measure, and how plans keep within it."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec


class Recomputed(NamedTuple):
    """The activations that a plan has each rank recompute, beyond the script's settings."""

    swiglu: bool = False
    """Whether those of the gated activation function in every MLP are among them."""
    layers: int = 0
    """The number of whole layers. These are the rank's first, whose activations live longest."""

    def __bool__(self) -> bool:
        return any(self)


NOTHING: Final = Recomputed()


class MemoryReading(msgspec.Struct, frozen=True, array_like=True):
    """The bytes on one rank's GPU, after steps of up to `samples` under the plan `generation`."""

    generation: int
    samples: int
    total: int
    outside: int
    """What is in use outside torch's allocator, by the CUDA context, NCCL and other processes."""
    resting: int
    """What is allocated between two steps."""
    peak: int
    """The most that was ever allocated."""
    cached: int = 0
    """How much more torch's allocator has reserved. It gives that back if memory runs short, except
    for the gaps between live tensors, whose share nobody knows."""

    @property
    def free(self) -> int:
        """What was left at the peak."""
        return self.total - self.outside - self.peak


class MemoryProfile(msgspec.Struct, frozen=True, array_like=True):
    """The corrections that make the planner's estimate agree with the job's fullest GPU.

    Unlike a peak, they also hold for other layouts and batch sizes. The defaults correct nothing.
    """

    total: float
    """The bytes of the GPU."""
    usable: float
    """The bytes that guests and larger microbatch groups may fill."""
    outside: float = 0.0
    """The bytes in use outside torch's allocator, in a job without guests."""
    other_state: float = 0.0
    """The bytes between two steps that the estimate lacks, such as FP8 copies of the weights."""
    trained: float = 1.0
    """The fraction of the estimated gradients and optimizer state that exists. Frozen weights have
    neither."""
    activations: float = 1.0
    """The ratio of measured to estimated activations."""
    replicas: int | None = None
    """The number of full replicas that was measured, and so is known to fit."""
    cached: float = 0.0
    """The bytes that torch's allocator reserves beyond the peak."""
