"""The sections `model`, `data` and `train`, most of which follow from the script's flags."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from pydantic import Field

from everstep.elastic.config.base import MAX_STEPS, Settings

MAX_SAMPLES: Final = 10**6
"""The largest allowed batch size."""


class ModelConfig(Settings):
    """What everstep cannot find out about the script's model."""

    peak_flops: float | None = Field(default=None, ge=1e6, le=1e18)
    """Dense peak FLOP/s of one GPU in the job's precision, from which MFU is computed. If null, the
    value is looked up by the GPU's name (docs/monitoring.md), and unknown GPUs report no MFU.
    An FP8 or FP4 job is measured against that precision's peak. Data sheets often quote the sparse
    peak, which is twice the dense one.

    To estimate the speed of a replica that lost a GPU, everstep assumes that a GPU sustains 40 % of
    this value, or of an H100's 989e12 if it is not set."""


class DataConfig(Settings):
    """The changes to the order of the script's data."""

    leave_out: tuple[Annotated[int, Field(ge=0, le=MAX_STEPS)], ...] = ()
    """Global batches to skip, such as those that caused a loss spike. They are numbered from 0 in
    the order of the data. A rollback can skip more batches, in addition to these.

    A skipped batch uses up its iteration, as with `--iterations-to-skip`, so batch N is iteration N
    + 1 of Megatron's log."""


class RampPart(Settings):
    """One part of a batch size ramp: some steps with a smaller batch."""

    samples: int = Field(ge=1, le=MAX_SAMPLES)
    """Global batch size during this part of the batch size ramp-up."""
    steps: int = Field(ge=1, le=MAX_STEPS)
    """Number of steps in this part of the batch size ramp-up."""


class TrainConfig(Settings):
    """The steps, batch sizes and precision."""

    steps: int = Field(ge=1, le=MAX_STEPS)
    """Number of iterations of the run, from `--train-iters` or `--train-samples`."""
    global_batch_size: int = Field(ge=1, le=MAX_SAMPLES)
    """The script's `--global-batch-size`."""
    batch_ramp: tuple[RampPart, ...] = ()
    """The smaller global batch sizes that the run begins with, in order."""
    batch_tolerance: float = Field(default=0.0, ge=0, le=0.5)
    """Fraction of a global batch that a step may defer to the next step, if the job has lost GPUs
    and runs faster that way. With 0, every batch has its exact size. You can change this setting at
    any restart.

    Samples keep their order, none is skipped or repeated, and the learning-rate schedule counts
    samples. No samples are deferred during a batch ramp. With a value above 0, steps.jsonl gets the
    field `first_sample`.

    A step defers whole microbatches, and other steps are up to this fraction larger to catch up.
    `everstep update` can change this setting. Some flags rule it out (megatron.why_not)."""
    micro_batch_size: int = Field(ge=1, le=MAX_SAMPLES)
    """The script's `--micro-batch-size`."""
    seq_length: int = Field(ge=1, le=100_000_000)
    """The script's `--seq-length`."""
    dtype: Literal["float32", "bfloat16", "float16"] = "float32"
    """Data type of the parameters and activations, from `--bf16` or `--fp16`."""
