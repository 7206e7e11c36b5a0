"""The `rerun` and `spike` sections: NaNs and loss spikes.

docs/numerics.md explains how they work together.
"""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from everstep.elastic.config.base import Seconds, Settings


class RerunConfig(Settings):
    """The handling of a suspect step: one whose loss or gradient is not finite, or is a spike."""

    transient_window_seconds: Seconds = 86_400.0
    """Seconds for which a wrong result is held against its GPUs. After a transient error, more of
    their matrix products are checked for that long. GPUs on which a NaN repeated, and without which
    it was gone, stay out of the job for that long, also after a requeue."""
    on_correct_result: Literal["continue", "skip_batch", "rollback", "halt"] | None = None
    """What to do about a NaN or a spike that no GPU explains, so that the data or the model is the
    cause. `continue` applies the update, or skips it if it is not finite. `skip_batch` skips the
    update. `rollback` rolls back at least rerun.rollback_steps steps, and skips the samples from
    there to the suspect step. `halt` ends the job with exit code 17. A spike that is too small to
    be replayed counts as one of the data.

    If null, the job trains on such a spike, and halts at a NaN."""
    on_undecided: Literal["continue", "exit"] = "continue"
    """What to do when a NaN, or a result that Megatron's checks reject, repeats and no other GPU
    can rerun its step. `continue` treats the result as correct. `exit` ends the job with exit code
    16, so that you can resume it on other GPUs.

    GPUs are identified by node number and index, so a new host with the old number counts as the
    same GPUs. Add a spare instead."""
    max_skips: int = Field(default=16, ge=1, le=1_000_000)
    """Number of consecutive iterations that rerun.on_correct_result may skip one by one. After
    that many, skipping evidently does not help, so a spike is trained on and a NaN ends the job."""
    rollback_steps: int = Field(default=1, ge=1, le=10**9)
    """Minimum number of steps to roll back with `rerun.on_correct_result: rollback`."""
    max_rollbacks: int = Field(default=3, ge=1, le=1_000_000)
    """Number of rollbacks allowed within rerun.rollback_window_steps. One more ends the job with
    exit code 3."""
    rollback_window_steps: int = Field(default=1000, ge=1, le=10**9)
    """Number of steps for which a rollback counts toward rerun.max_rollbacks."""
    enabled: bool = True
    """Replay an iteration with a NaN or a fivefold rise, and check the GPUs' results while the job
    trains. If false, a spike is only reported, or rerun.on_correct_result applies at once. What
    Megatron's own checks reject is still rerun, unless the script has `--rerun-mode disabled`."""

    @property
    def judges_losses(self) -> bool:
        """Whether a step may be abandoned for its loss or gradient norm."""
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
