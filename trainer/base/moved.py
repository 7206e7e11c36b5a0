"""The mark of a rank whose number may not tell its GPU, as it would under torchrun."""

from typing import Final

MOVED: Final = "_EVERSTEP_MOVED"
"""The variable that is set in a job that has shrunk, and in a rank that is not on its usual GPU."""
