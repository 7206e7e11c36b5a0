"""The exception with which a rank has its job saved and halted."""

from __future__ import annotations


class MustNotTrain(BaseException):
    """Raised when a rank would train wrongly, and no restart can help. The message has the remedy.

    A script's `except Exception` does not catch it.
    """
