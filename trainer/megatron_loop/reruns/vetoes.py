"""A rank's reasons against a rerun that the user has not asked for."""

from __future__ import annotations

from typing import Final

from everstep.elastic.protocol.anomalies import MAX_PARTS
from everstep.trainer.megatron_loop.adapter import repeatability
from everstep.trainer.megatron_loop.adapter.snapshots.state import TrainingState
from everstep.trainer.megatron_loop.base import sigterm

USUAL_STARTS: Final = 3
"""The starts of the ranks that a spike takes, besides one for each turn of its suspects."""


class Vetoes:
    """Create this before the data loaders. Each reason is a clause that fits after "because"."""

    def __init__(self, gpus: int, replicas: int) -> None:
        # The GPUs of a single replica can sit out only as far as there are spares.
        turns = min(gpus, MAX_PARTS) if replicas == 1 else 1
        self._max_starts = USUAL_STARTS + turns
        self.is_ending = False
        """Whether the loop has decided to exit, or the job was told to. Any thread may set it."""
        self.is_in_unknown_save = False
        """Whether the script saves for a reason of its own, which may not come again."""
        self._data = repeatability.TrainingData()
        self._data.find()
        self._why_random: str | None = None

    def why_not_now(self, seconds_left: float, restart_seconds: float) -> str:
        """Return how a rerun could cost the job a save or an exit, or ""."""
        if self.is_ending or sigterm.handled.is_set():
            return "the job is ending"
        if seconds_left < self._max_starts * restart_seconds:
            return "the time of --exit-duration-in-mins is nearly over"
        if self.is_in_unknown_save:
            return "the script is saving a checkpoint that no flag asks for"
        return ""

    def why_inexact(self, state: TrainingState, is_repeatable: bool | None = None) -> str:
        """Return how a rerun could change the job's samples or random numbers, or "".

        `is_repeatable` is the outcome of the latest control or recovery check, if there was one.
        """
        if is_repeatable is False:
            return "an earlier rerun has shown that a recovery changes the results"
        if not state.loaders.can_restore:
            return "the position of the external data loader cannot be restored"
        # The state of a streaming loader often lacks its shuffle buffer.
        if state.loaders.are_used and not is_repeatable:
            return "no recovery has shown yet that the external data loader repeats its samples"
        if self._why_random is None:
            why = repeatability.why_start_is_random(state.model)
            self._why_random = why or self._data.why_samples_vary()
        return self._why_random
