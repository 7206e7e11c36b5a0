"""What can be wrong with the numbers of a step, whose fault it is, and what is done about it.

docs/numerics.md explains all of these; summary.json and the journal have them as they are here.
"""

from __future__ import annotations

from enum import StrEnum


class AnomalyKind(StrEnum):
    """What is not as it should be: a figure that is no number, the loss, the gradient norm, the
    summed gradients or the parameters and moments, if replicas have different ones. USER_CODE: a
    data set, a loss function or a callback failed (docs/user-code.md)."""

    NAN = "nan"
    INF = "inf"
    SPIKE = "spike"
    GRAD_NORM = "grad_norm"
    GRAD_SUM = "grad_sum"
    WEIGHTS = "weights"
    USER_CODE = "user_code"


class Diagnosis(StrEnum):
    """TRANSIENT: a device computed wrongly once. PERSISTENT: it does so again and again. CORRECT:
    all devices agree, so data or model are the cause. UNDECIDED: nobody could tell."""

    TRANSIENT = "transient"
    PERSISTENT = "persistent"
    CORRECT = "correct"
    UNDECIDED = "undecided"


class Remedy(StrEnum):
    """What is done about an anomaly.

    REDO: the result of the second run counts. FENCE: the device is taken out, and the step is taken
    again without it. CONTINUE: the update is applied as it is. SKIP: the step has no update.
    ROLLBACK: the job goes back, and leaves the samples out. REPAIR: other replicas give what is
    right. HALT: the job ends.
    """

    REDO = "redo"
    FENCE = "fence"
    CONTINUE = "continue"
    SKIP = "skip"
    ROLLBACK = "rollback"
    REPAIR = "repair"
    HALT = "halt"
