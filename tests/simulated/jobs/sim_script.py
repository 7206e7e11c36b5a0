"""The user's script in a simulated job, and what goes wrong in it."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from sim_ranks import SimRank

from everstep.elastic.protocol.plan import Plan

if TYPE_CHECKING:
    from world import World


class Script:
    """What goes wrong in the user's script, in some jobs, from `step` on.

    It raises once; or on `broken_device`; or for good (`is_hopeless`), on one rank or on all, and
    perhaps before it can save. Or its state becomes corrupt, once.
    """

    TROUBLES = ("once", "device", "one rank", "all ranks", "even to save", "corrupt", "corrupt")

    def __init__(self, world: World, rng: Random) -> None:
        self.trouble = rng.choice(self.TROUBLES) if rng.random() < 0.3 else ""
        self.step = rng.randrange(1, world.shape.steps)
        self.broken_device = rng.choice(world.devices) if self.trouble == "device" else None
        self.is_hopeless = self.trouble in ("device", "one rank", "all ranks", "even to save")
        self._world, self._has_raised = world, False

    def runs(self, rank: SimRank, step: int, *, only_saves: bool = False) -> None:
        """A rank runs the script's code for a step, and may raise."""
        match self.trouble:
            case "once":
                raises = step == self.step and not self._has_raised
            case "device":
                raises = step >= self.step and rank.member.device == self.broken_device
            case "one rank":
                raises = step == self.step and rank.number == 0
            case "all ranks" | "even to save":
                raises = step == self.step
            case _:
                raises = False
        if self.trouble == "even to save" and self._has_raised if only_saves else raises:
            self._has_raised = True
            self._world.oracle.avoidance.is_calm = False
            rank.raises(step, f"ValueError: rank {rank.number} has a bad sample")

    def is_wrong_under(self, plan: Plan) -> bool:
        """Some scripts silently give another loss in the least safe layout that they can have."""
        may_have_guests = self._world.shape.megatron.guests is not None
        is_smaller = len(plan.placement) < self._world.shape.workers
        return self.step % 5 == 0 and (bool(plan.guests) if may_have_guests else is_smaller)

    def corrupts(self, rank: SimRank, step: int) -> tuple[int, ...]:
        """The step, if the rank computes it wrongly without anybody noticing."""
        if self.trouble != "corrupt" or step != self.step:
            return ()
        self.trouble = ""
        self._world.oracle.avoidance.is_calm = False
        self._world.clock.log("%s corrupts step %d", rank.member, step)
        return (step,)
