"""Checks that each step on a changed layout reads, runs and counts its share of the global batch.

Unlike a comparison of losses, these counts need no earlier result, and are not blinded by dropout
or rounding. They are kept on the host, and launch nothing.

They leave out reads between steps or by MIMO encoders on their own GPUs, and a count that the loss
reports in `_samples_seen`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from everstep.trainer.features.fewer_replicas.dependence import Dependence

current: Audit | None = None
"""The audit of this plan, or None if the job has its original size."""


def problem() -> str:
    """Return why this rank's latest step was not its share of the full job's, or "".

    Call this after that step. At the job's original size, the answer is always "".
    """
    return next(current.problems(), "") if current else ""


def end_step(counted: int) -> str:
    """Return `problem` for a step that has added `counted` to Megatron's consumed samples."""
    if current is None:
        return ""
    current.counted = counted
    found = problem()
    current.has_run = False
    return found


def has_same_masks() -> bool:
    """Return whether this rank's latest step drew the random numbers of the job's original size."""
    return current is None or current.has_same_masks


def note_dealt(micro_batch_size: int, step: int, microbatches: int) -> None:
    """Record how far a training sampler advances for `step`, which may be far ahead."""
    if current is not None:
        current.dealt[step] = microbatches * micro_batch_size


@dataclass
class Audit:
    """What a rank should do in its latest training step, and what it did.

    `counts_batches` is true if each microbatch must be one batch of a loader that Megatron built.
    """

    counts_batches: bool = True
    has_sampler: bool = True
    """Whether the batches must come from a `DealtSampler`."""
    has_run: bool = False
    must_read: bool = False
    """Whether this rank needs data. Others may get theirs from it, or need none."""
    real: int = 0
    padded: int = 0
    """The expected microbatches, including the dummy ones."""
    ran: list[int] = field(default_factory=list)
    """The calls of `forward_step` for each model chunk."""
    batches: Counter[int] = field(default_factory=Counter)
    """The batches that were read from each iterator."""
    step: int = 0
    planned: int = 0
    """The samples that the plan gives to all replicas together."""
    trained: int = 0
    """The samples of which this rank has run its share."""
    dealt: dict[int, int] = field(default_factory=dict)
    """The samples by which this rank's sampler advances, for this step and those read ahead."""
    counted: int | None = None
    checks_count: bool = False
    """Whether this rank has the losses, and so knows that the script reports no count itself."""
    has_weighted: bool = False
    has_same_masks: bool = False
    """Whether each microbatch drew the random numbers that it has at the job's original size."""
    dependence: Dependence = field(default_factory=Dependence)
    obstacle: str = ""
    """Anything else that the step has done, and that a changed layout gets wrong."""

    def problems(self) -> Iterator[str]:
        """Yield each difference between the two, as a clause."""
        if not self.has_run:
            yield (
                "the training step bypassed the schedule that runs the microbatches of lost "
                "replicas; let train_step call the forward_backward_func that it is given"
            )
        for ran in set(self.ran) - {self.padded}:
            yield (
                f"forward_step ran {ran} times in a step of {self.real} real and "
                f"{self.padded - self.real} dummy microbatches; let the schedule run "
                "get_num_microbatches() of them in one call"
            )
        read = set(self.batches.values()) or ({0} if self.must_read else set())
        for batches in read - {self.padded} if self.counts_batches else ():
            yield (
                f"forward_step read {batches} batches from Megatron's data iterator for "
                f"{self.padded} microbatches; let it read one for each"
            )
        yield from self._other_samples()
        if not self.has_weighted:
            yield (
                "the schedule weights the losses itself, by a number of microbatches that has "
                "changed; let it call Megatron's forward_step_calc_loss"
            )
        if self.dependence.found:
            yield (
                f"the loss depends on {self.dependence.found} across replicas, which now run other "
                "microbatches together; return the local sum and count, and use "
                "--calculate-per-token-loss"
            )
        if self.obstacle:
            yield self.obstacle

    def _other_samples(self) -> Iterator[str]:
        if self.has_sampler and self.batches and not self.dealt:
            yield (
                "the training data bypassed the sampler that divides the batch; let Megatron's "
                "build_train_valid_test_data_loaders build its loader"
            )
        found = {
            "trained on": self.trained,
            "read": self.dealt.get(self.step),
            "counted": self.counted if self.checks_count else None,
        }
        for verb, samples in found.items():
            if samples not in (None, self.planned):
                yield (
                    f"iteration {self.step + 1} {verb} {samples} samples instead of "
                    f"{self.planned}; use a tested Megatron, and set the batch size before pretrain"
                )
