"""Exit codes of the ``everstep`` commands. Scripts and cluster managers rely on them."""

from __future__ import annotations

from enum import IntEnum


class ExitCode(IntEnum):
    """How a command ended.

    COMPLETED: the command did what it was asked to; a job ran to its end. DIFFERENT: two runs that
    should be equal are not, or a checkpoint is not as it was written. REFUSED: configuration,
    faults file, run directory or arguments cannot be used. HALTED, FAILED, INTERRUPTED: how a job
    ended; `plan`: HALTED if it would. UNDRAINED: an agent left before its node's work was handed
    over, as nobody took it in time, or as a second signal ended it at once. UNANSWERED: a job that
    was asked to end, or to scale, does not. RESUME_TO_DISAMBIGUATE: a wrong result can only be
    explained by other devices, on which the same command goes on. FAILED_ON_RESULT_VALIDATION: data
    or model gave a wrong result, and the job is set to end then. SAVED: a job was asked to end, and
    saved a checkpoint first, from which the same command goes on.
    """

    COMPLETED = 0
    DIFFERENT = 1
    REFUSED = 2
    HALTED = 3
    FAILED = 4
    UNDRAINED = 5
    UNANSWERED = 6
    RESUME_TO_DISAMBIGUATE = 16
    FAILED_ON_RESULT_VALIDATION = 17
    SAVED = 18
    INTERRUPTED = 130

    @classmethod
    def of(cls, outcome: str) -> ExitCode:
        """The code of a job's outcome, as in its summary.json."""
        return cls[outcome.upper()]
