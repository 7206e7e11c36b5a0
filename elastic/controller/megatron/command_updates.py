"""Updates of the arguments or the code of a job on Megatron's loop. This module is pure.

`elastic.controller.updates` describes the steps of an update. On this loop, the ranks restart with
the new command, which may change the job's parallel layout and sizes (`JobShape`). The new command
becomes permanent once it has committed a step, and is reverted if it fails sooner. The ranks delay
that first commit by `elastic.protocol.updates.TRIAL_STEPS` steps.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from everstep.elastic.controller.updates import Updates
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.command_shape import command_shape, with_command
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.protocol.megatron_plan import MegatronPlan
from everstep.elastic.protocol.snapshots import MegatronPart
from everstep.elastic.protocol.updates import Update


class CommandUpdates(Updates[MegatronPlan]):
    """The handling of `everstep update` for a job on Megatron's loop that began with `shape`."""

    loop = "megatron"

    def __init__(self, plans: Mapping[int, MegatronPlan], shape: JobShape) -> None:
        super().__init__(plans, rules_of(shape).update)
        self._first_shape = command_shape(shape)
        self._shaped_for: Update | None = None

    @property
    def applied(self) -> Update | None:
        """The latest update that has become permanent."""
        return self._current

    def _updates_in(self, plan: MegatronPlan) -> MegatronPart:
        return plan.megatron

    def _with_updates(
        self, plan: MegatronPlan, update: Update | None, trial: Update | None
    ) -> MegatronPlan:
        return replace(plan, megatron=replace(self._updates_in(plan), update=update, trial=trial))

    def switch_shape(self, shape: JobShape, trial: Update | None = None) -> JobShape:
        """Return the job's `shape` for the command on `trial`, or else for the applied command."""
        update = trial or self._current
        if update == self._shaped_for:
            return shape
        self._shaped_for = update
        return with_command(shape, update.shape if update else self._first_shape)
