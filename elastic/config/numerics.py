"""The `rerun`, `spike` and `sdc` sections: NaNs, loss spikes and silent data corruption.

docs/numerics.md explains how they work together.
"""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from everstep.elastic.config.base import Seconds, Settings


class RerunConfig(Settings):
    """The handling of a suspect step: one whose loss or gradient is not finite, or is a spike."""

    mode: Literal["validate_results", "report_determinism_stats", "disabled"] = "validate_results"
    """What everstep does with a step whose loss or gradient is not finite or is a spike.
    `validate_results` reruns the step, to tell a faulty GPU from bad data.
    `report_determinism_stats` runs every step twice and writes statistics of the differences to
    summary.json, without looking for a faulty GPU. `disabled` skips the update if the loss or
    gradient is not finite, and applies all other updates."""
    tolerance: float | None = Field(default=None, ge=0, le=1)
    """Relative difference up to which two runs of a step on the same GPUs count as equal. With 0,
    GPUs always use deterministic kernels, which are slower. With a larger value, they never do. If
    null, GPUs use deterministic kernels only to rerun a suspect step, and the tolerance is 1 % in
    bfloat16 and float16, and 0.03 % in float32. On CPUs, and for a run that was started by an
    earlier version whose default was 0, null means 0.

    With a tolerance, the L2 norms that locate a faulty GPU count as equal within the tolerance or
    the square root of the dtype's epsilon (9 % in bfloat16), whichever is larger. In reruns of a
    script or provider, torch only warns about operators that have no deterministic kernel. If you
    resume an earlier version's checkpoint in a new run directory, set 0 to keep deterministic
    kernels."""
    transients_before_report: int = Field(default=3, ge=1, le=1_000_000)
    """Number of transient errors (wrong results that a rerun does not reproduce) within
    rerun.transient_window_seconds at which a GPU is removed from the job."""
    transient_window_seconds: Seconds = 86_400.0
    """Seconds for which a transient error counts against its GPU."""
    on_correct_result: Literal["continue", "skip_batch", "rollback", "halt"] | None = None
    """What to do when all reruns of a suspect step agree, which means that the data or the model is
    the cause. `continue` applies the update, or skips it if it is not finite. `skip_batch` skips
    the update. `rollback` rolls back at least rerun.rollback_steps steps, and skips the samples
    from there to the suspect step. `halt` ends the job with exit code 17.

    If null, the job reruns only NaNs, infinities, 1,000-fold rises and what Megatron's own checks
    reject. It trains on spikes that no GPU explains, and halts at a NaN.

    On the frozen loop, null means `continue`."""
    on_undecided: Literal["continue", "exit"] = "continue"
    """What to do when no other GPU can rerun a step with a NaN or a spike. `continue` treats the
    result as correct. `exit` ends the job with exit code 16, so that you can resume it on other
    GPUs.

    GPUs are identified by node number and index, so a new host with the old number counts as the
    same GPUs. Add a spare instead.

    On the frozen loop, a job that resumes without other GPUs does not exit again for that step."""
    max_skips: int = Field(default=16, ge=1, le=1_000_000)
    """Number of consecutive iterations that rerun.on_correct_result may skip one by one. After
    that many, skipping evidently does not help, so a spike is trained on and a NaN ends the job."""
    rollback_steps: int = Field(default=1, ge=1, le=10**9)
    """Minimum number of steps to roll back with `rerun.on_correct_result: rollback`."""
    max_rollbacks: int = Field(default=3, ge=1, le=1_000_000)
    """Number of rollbacks allowed within rerun.rollback_window_steps. One more ends the job with
    exit code 3.

    On the frozen loop, rollbacks for sdc.on_tie count too, and a newly elected controller counts
    rollbacks and transient errors from zero."""
    rollback_window_steps: int = Field(default=1000, ge=1, le=10**9)
    """Number of steps for which a rollback counts toward rerun.max_rollbacks."""
    enabled: bool = True
    """Rerun an iteration with a NaN or a spike from a snapshot, to find a GPU that computes
    wrongly. If false, a spike is only reported, or rerun.on_correct_result applies at once. What
    Megatron's own checks reject is still rerun, unless the script has `--rerun-mode disabled`."""

    @property
    def judges_losses(self) -> bool:
        """Whether a step on Megatron's loop may be abandoned for its loss or gradient norm."""
        return self.enabled or self.has_policy

    @property
    def has_policy(self) -> bool:
        """Whether the user has chosen a response to suspect steps."""
        return self.on_correct_result is not None or self.on_undecided == "exit"


class SpikeConfig(Settings):
    """The detection of spikes in the loss and the gradient norm."""

    rule: Literal["robust", "megatron"] = "robust"
    """Rule that detects a spike in the loss or the gradient norm. With `megatron`, a spike exceeds
    spike.threshold times the largest of the first 100 values, as in megatron-core's
    `is_unexpectedly_large`. After a recovery, these are the first 100 values of the recent history.

    With `robust`, the loss and the logarithm of the gradient norm are compared with their recent
    medians. A spike lies spike.threshold median absolute deviations above the median, and three
    times as far above it as any other value in spike.window. A lower bound catches lasting jumps,
    and applies if one of the two previous steps exceeded it too. That bound is two thirds of the
    threshold, and at least 1.3 times a large deviation in the window (the fourth largest of 256).
    """
    threshold: float = Field(default=6.0, gt=0, le=1e9)
    """Size from which a rise of the loss counts as a spike. With `spike.rule: robust`, it is the
    number of median absolute deviations above the trend. With `megatron`, it is a factor, for which
    Megatron uses 10."""
    window: int = Field(default=256, ge=8, le=1_000_000)
    """Number of recent steps from which the normal variation of the loss and the gradient norm is
    estimated. No spike is detected until 9/8 as many steps have run."""
    patience: int = Field(default=3, ge=1, le=1_000_000)
    """Number of consecutive steps with a spike before `rerun.on_correct_result: rollback` rolls
    back. Until then the updates are applied, because training usually recovers from a single spike.
    """


class SdcConfig(Settings):
    """The detection of silent data corruption (SDC): bits that flip without an error."""

    every_steps: int | None = Field(default=10, ge=1, le=10**9)
    """Number of steps between comparisons of the replicas' parameters and Adam moments, which
    detect silent data corruption. If null, they are never compared. The default is null for a job
    with one replica."""
    check_reduced: bool = False
    """Compare the all-reduced gradients across replicas in every step, before the update is
    applied. This costs one more pass over the gradients. With train.shard_optimizer, it does not
    detect a wrong reduce-scatter, whose result reaches both the owner of an optimizer shard and the
    replica that backs it up."""
    on_tie: Literal["restore", "halt", "continue"] = "restore"
    """What to do when the states of two replicas differ and nothing shows which one is corrupted.
    `restore` rolls back to a checkpoint from before the last comparison, or to the start of
    training if no checkpoint is old enough. `halt` ends the job with exit code 16, and `continue`
    keeps training. The default is `continue` for a job without checkpoints."""
