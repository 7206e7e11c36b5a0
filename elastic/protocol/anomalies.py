"""The kinds of numerical fault in a step, their diagnoses and their remedies.

docs/numerics.md explains them. summary.json and the journal use the values of these enums.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from everstep.health.events import DeviceId

MAX_PARTS: Final = 8
"""The number of reruns in which suspects may take turns, if the job cannot spare them all."""


class AnomalyKind(StrEnum):
    """The symptom of a numerical fault.

    NAN and INF are non-finite values. SPIKE is a loss spike, and GRAD_NORM an unusual gradient
    norm. WEIGHTS means that the replicas have different parameters.
    """

    NAN = "nan"
    INF = "inf"
    SPIKE = "spike"
    GRAD_NORM = "grad_norm"
    WEIGHTS = "weights"


class Diagnosis(StrEnum):
    """The cause of a numerical fault, as far as the ranks could determine it."""

    TRANSIENT = "transient"
    """A device computed a wrong result once."""
    PERSISTENT = "persistent"
    """A device computes wrong results repeatedly."""
    CORRECT = "correct"
    """All devices compute the same result, so the cause is the data or the model."""
    UNDECIDED = "undecided"
    """The cause could not be determined."""


class Remedy(StrEnum):
    """The job's response to a numerical fault, such as a NaN or a loss spike."""

    REDO = "redo"
    """Compute the step again, in place or after a recovery."""
    FENCE = "fence"
    """Exclude the device, and repeat the step without it."""
    CONTINUE = "continue"
    """Apply the optimizer update unchanged."""
    SKIP = "skip"
    """Skip the step's optimizer update."""
    ROLLBACK = "rollback"
    """Roll back to a checkpoint, and skip the step's samples."""
    HALT = "halt"
    """End the job."""


class WrongRun(NamedTuple):
    """What the ranks saw in a run of a step that had a NaN, or that Megatron rejected."""

    sources: tuple[DeviceId, ...] | None = None
    """The GPUs of which one may have caused it. Empty if it takes several, and None if unknown."""
    is_rejected: bool = True
    """Whether a check of Megatron's found it, rather than the loss curve."""
