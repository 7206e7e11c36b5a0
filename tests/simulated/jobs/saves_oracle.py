"""The invariants of checkpoints in a simulated run, which hold whatever fails.

A manifest names only complete shards of one step and generation, which together hold all state with
the right values. Neither a checkpoint that is being written nor one of the newest checkpoints is
removed. A completed job leaves only the checkpoint of its last step and those that it keeps. While
nothing fails, saves happen at the configured interval.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from clock import Clock
from pieces import Piece
from sim_location import SimLocation

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier, newest_first, surplus
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Finish
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.plan import Plan
from everstep.ntp.layout.groups import Coordinate

Reference = Callable[[int], Mapping[tuple[int, Piece], int]]
"""The right values after so many steps, by stage and piece."""
STEP_SECONDS = 3.0
"""No undisturbed step takes longer."""
SAVE_SECONDS = 8.0
"""Nor does a save, from its step to its seal."""
LIST_SECONDS = 2.0
"""Nor does a leader need longer to know what is at the location."""


class SavesOracle:
    """Knows all folders, and who writes there.

    `disturbed` is called with each thing that may delay a save.
    """

    def __init__(
        self,
        clock: Clock,
        location: SimLocation,
        shape: JobShape,
        settings: CheckpointConfig,
        reference: Reference,
    ) -> None:
        self._clock = clock
        self._location = location
        self._shape = shape
        self._settings = settings
        self._reference = reference
        self._calm_since = self._finalized_at = self._led_since = 0.0
        self.finalized_ones = 0
        self._reported: set[CheckpointId] = set()
        self._refused: set[tuple[Tier, CheckpointId]] = set()
        self._returns: list[Plan] = []

    @property
    def location_has_failed(self) -> bool:
        """Whether it did at some time."""
        return self._location.has_failed

    def disturbed(self, seconds: float = 0.0) -> None:
        """Something delays saves, for so long."""
        self._calm_since = max(self._calm_since, self._clock.now + seconds)

    def led(self) -> None:
        """Another leader begins: what its predecessor was told to remove may stay, and nobody asked
        for a save meanwhile."""
        self._led_since = self._clock.now
        self.disturbed()

    def committed(self) -> None:
        """A worker committed a step: the newest checkpoint is as young as the settings say."""
        every = self._settings.every_steps
        seconds = self._settings.every_seconds
        interval = every * STEP_SECONDS if every is not None else seconds
        if not isinstance(interval, float) or self._location.has_failed:
            return
        late = self._clock.now - self._calm_since - interval - SAVE_SECONDS
        self._clock.check(late < 0.0, "no checkpoint is complete for %.1f s too long", late)

    def finalized(self, checkpoint: CheckpointId) -> None:
        """A manifest appeared."""
        self._clock.log("%s is complete", checkpoint.folder)
        self.finalized_ones += 1
        self._finalized_at = self._clock.now
        self.disturbed()
        folder, check = self._location.folders[checkpoint], self._clock.check
        held: dict[tuple[int, Piece], int] = {}
        for place in folder.manifest or ():
            shard = folder.shards.get(place)
            if shard is None:
                raise self._clock.violation(
                    f"{checkpoint.folder} names {place}, which is not whole"
                )
            check(
                (shard.step, shard.generation) == checkpoint,
                "%s has a shard of step %d in generation %d",
                *(checkpoint.folder, shard.step, shard.generation),
            )
            held |= {(place.stage, piece): value for piece, value in shard.values.items()}
        check(
            held == self._reference(checkpoint.step + 1),
            "%s does not have all of the state after its step",
            checkpoint.folder,
        )

    def refused(self, tier: Tier, checkpoint: CheckpointId) -> None:
        """A worker cannot go on from a checkpoint."""
        self._refused.add((tier, checkpoint))

    def reported(self, checkpoint: CheckpointId) -> None:
        """The worker that sealed a checkpoint has said so."""
        self._reported.add(checkpoint)

    def rolled_back(self, plan: Plan, *, may_forget: bool = False) -> None:
        """The job goes back: what was saved of the steps that it takes again is of no use.

        `may_forget`: a leader may have been lost before it could journal that a checkpoint is
        damaged. Its successor then tries that one again, and the workers refuse it again.
        """
        self._returns.append(plan)
        check, checkpoint = self._clock.check, plan.checkpoint
        if checkpoint is None or (may_forget and (plan.tier, checkpoint) in self._refused):
            return
        known = [checkpoint] if plan.tier is Tier.LOCAL else self._location.complete()
        usable = checkpoint in self._usable(known, plan.tier)
        check(usable, "%s is of no use: %s", checkpoint, plan.reason)

    def _usable(
        self, known: Iterable[CheckpointId] | None = None, tier: Tier = Tier.SHARED
    ) -> list[CheckpointId]:
        """Which of these checkpoints the job may go back to, newest first; by default, of those at
        the location."""
        return newest_first(
            each
            for each in (self._location.complete() if known is None else known)
            if (tier, each) not in self._refused
            and not any(
                each.generation < plan.generation and each.step >= plan.resume_step
                for plan in self._returns
            )
        )

    def removes(self, checkpoint: CheckpointId, written_by: set[Coordinate]) -> None:
        """A leader removes a folder, into which some write now."""
        check, complete = self._clock.check, self._usable()
        check(not written_by, "%s is removed while %s write", checkpoint.folder, written_by)
        check(
            checkpoint not in complete[: self._settings.keep],
            "%s is removed, and is among the newest of %s",
            *(checkpoint.folder, complete),
        )

    def holds(self, committed: int) -> None:
        """The job ended with a checkpoint, and `committed` is the newest step that workers have."""
        complete = self._usable()
        is_held = bool(complete) and complete[0].step >= committed
        self._clock.check(is_held, "saved at step %d, but there are %s", committed, complete)

    def ended(self, finished: Finish) -> None:
        """The job is over."""
        settings, check = self._settings, self._clock.check
        if finished.outcome != "completed" or not settings.is_on:
            return
        complete = self._usable()
        last = self._shape.steps - 1
        check(
            bool(complete) and complete[0].step == last,
            "completed, but the checkpoints are %s: %s",
            *(complete, finished.reason),
        )
        if self._finalized_at < self._led_since + LIST_SECONDS:
            # Its leader may not have known yet what was there.
            return
        # If who sealed one was lost before it said so, a leader may hear of it too late.
        known = self._reported.intersection(complete)
        gone = surplus(known, settings.keep, settings.keep_every)
        check(not gone, "%s were to be removed", gone)
        # A later one may have been under way when the last step was found to be saved already.
        incomplete = self._location.folders.keys() - set(self._location.complete())
        left = [each for each in incomplete if each.precedes(complete[0])]
        check(not left, "%s are left over", left)
