"""Errors of the user's script that come back in every attempt, and what a job must do about them.

No plan fails more than twice for the same reason in new processes. The job takes another layout,
waits, or saves and halts with the first real error. It quarantines no GPU for such an error. Only
if the other layout ends for an unrelated reason may it return to the first, as a last resort. It
may then keep trying for as long as it waits for other GPUs, and no longer.
"""

from __future__ import annotations

import signal
from collections import defaultdict
from collections.abc import Collection
from typing import TYPE_CHECKING

from sim_ranks import SimRank, Stopped
from sim_script import Script

from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

if TYPE_CHECKING:
    from outage_world import OutageWorld

OUT_OF_MEMORY = 1, "OutOfMemoryError: CUDA out of memory"
ASSERT = 1, "RuntimeError: CUDA error: device-side assert triggered"
ABORT = -signal.SIGABRT, ""


class CrashingScript(Script):
    """Besides the troubles of any script, it crashes in one step, or needs all GPUs to fit."""

    TROUBLES = ("one rank", "even to save", "corrupt", *("crash", "layout") * 3)

    def __init__(self, world: OutageWorld) -> None:
        super().__init__(world, rng := world.rng)
        self.trouble = "" if world.is_calm else self.trouble
        crash = rng.choice((OUT_OF_MEMORY, ASSERT, ABORT))
        self._exit = OUT_OF_MEMORY if self.trouble == "layout" else crash
        self._hits_all = rng.random() < 0.5
        self._crashed: dict[Member, Plan] = {}
        self._failed_in: dict[object, set[int]] = defaultdict(set)
        self._failed_at: dict[int, float] = {}
        self._harmed: set[str] = set()
        self._hit: set[int] = set()
        """The generations that also failed for another reason."""

    def runs(self, rank: SimRank, step: int, *, only_saves: bool = False) -> None:
        super().runs(rank, step, only_saves=only_saves)
        world = self._world
        fails = {"crash": step == self.step, "layout": rank.size < world.shape.workers}
        if fails.get(self.trouble) and not only_saves and (self._hits_all or rank.number == 0):
            world.clock.log("%s crashes in step %d: %s", rank.member, step, self._exit)
            self._crashed[rank.member] = rank.plan
            world.exits[rank.member] = self._exit
            world.kill(next(w for w in world.workers() if w.rank is rank), returns=("at once",))
            raise Stopped(None)

    def reported(self, member: Member) -> None:
        """The failure of a worker has reached the store."""
        if (plan := self._crashed.get(member)) is None:
            self.harmed([member.device])
            return
        if plan.is_in_place:
            return
        gpus = tuple(str(each.device) for _, each in plan.placement)
        # The attempt without snapshots is another plan, even on the same GPUs.
        key = gpus, *plan.megatron.banned_features
        failed = self._failed_in[len(gpus) if self.trouble == "layout" else key]
        failed.add(plan.generation)
        failed -= self._hit
        self._failed_at.setdefault(plan.generation, self._world.clock.now)
        what = "a plan fails a third time for the same reason: generations %s, on %s"
        is_allowed = len(failed) <= 2 or self._is_last_resort(sorted(failed), plan)
        self._world.clock.check(is_allowed, what, sorted(failed), gpus)

    def _is_last_resort(self, failed: list[int], plan: Plan) -> bool:
        """Whether the job had to return to the GPUs of `plan`, and was still waiting for others."""
        world = self._world
        patience = world.shape.return_seconds or world.limits.spawn_timeout_seconds
        waited = self._failed_at[failed[-2]] - self._failed_at[failed[2]]
        return waited < patience and self._lost_other_layout(failed[1], plan)

    def _lost_other_layout(self, since: int, plan: Plan) -> bool:
        """Whether a plan after generation `since` avoided a GPU of `plan`, and did not crash."""
        return self.trouble == "crash" and any(
            since < other.generation < plan.generation
            and other not in self._crashed.values()
            and {it.device for _, it in plan.placement} - {it.device for _, it in other.placement}
            for other in self._world.oracle.plans.values()
        )

    def harmed(self, devices: Collection[DeviceId]) -> None:
        """The workers of these GPUs are lost, and not because of the script."""
        self._harmed.update(map(str, devices))
        self._hit.add(max(self._world.oracle.plans, default=0))

    def quarantined(self, device: str) -> None:
        what = "%s is quarantined for an error of the script"
        self._world.clock.check(device in self._harmed, what, device)

    def explains(self, reason: str) -> bool:
        """Whether the reason of a halt names an error that this script has had."""
        if self._crashed:
            return (self._exit[1] or "SIGABRT") in reason
        return self._has_raised and "the script failed" in reason
