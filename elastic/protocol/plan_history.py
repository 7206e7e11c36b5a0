"""The sequence of published plans, each rebuilt from the previous one.

Readers process plans in order of generation. A reader that joins late starts from a complete plan
and applies the later changes. A new worker gets that plan from its agent. An agent or a controller
uses the last `WholePlan` that the leader wrote.

The leader keeps the last `KEPT_PLANS` plans in the store, and the oldest of them is complete. That
is far more than any reader needs, because no report is sixteen generations late.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

from everstep.elastic.protocol.messages import Adopt, WholePlan
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange, changed, difference
from everstep.elastic.protocol.snapshots import RankSetup
from everstep.elastic.protocol.topology import Member

KEPT_PLANS = 16
"""The number of plans that remain in the store after old ones are deleted. Deletion starts at twice
this number."""


def publication(plans: Mapping[int, Plan], plan: Plan) -> Adopt | PlanChange:
    """Return the message that announces `plan`, if possible as a difference from the last plan.

    `plans` has the earlier plans, which the readers already know.
    """
    change = difference(plans[max(plans)], plan) if plans else None
    return Adopt(plan) if change is None else change


def dispensable(plans: Mapping[int, Plan], committed: Mapping[Member, int]) -> list[int]:
    """Return the old plans to delete, given the last step of each worker of the latest one."""
    if len(plans) < 2 * KEPT_PLANS:
        return []
    # The run's files may lack steps until the first and the last rank report a later one
    # (`elastic.run_files.steps`). Until then, a new leader needs the plans of those steps.
    plan = plans[max(plans)]
    ends = (plan.whole_placement[0].member, plan.whole_placement[-1].member)
    has_reported = min(committed.get(member, -1) for member in ends) > plan.resume_step
    return list(plans)[:-KEPT_PLANS] if has_reported else []


def rank_setup_of(published: Adopt | PlanChange) -> RankSetup:
    """Return that part of a published plan."""
    return published.plan.megatron if isinstance(published, Adopt) else published.megatron


def rebuilt(whole: WholePlan | None, published: Iterable[Adopt | PlanChange]) -> dict[int, Plan]:
    """Reconstruct the complete plans from the published messages, keyed by plan number.

    Most messages hold only the difference from the previous plan. Reconstruction starts from the
    complete plan `whole`. An older plan is skipped if its predecessor has already been deleted.
    Raises ValueError if a newer plan lacks its predecessor or has the wrong digest.
    """
    plans: dict[int, Plan] = {} if whole is None else {whole.plan.generation: whole.plan}
    oldest = min(plans, default=0)
    for message in sorted(published, key=generation_of):
        if generation_of(message) in plans:
            continue
        if isinstance(message, Adopt):
            plans[message.plan.generation] = message.plan
        elif message.base in plans:
            plans[message.generation] = changed(plans[message.base], message)
        elif message.generation > oldest:
            raise ValueError(
                f"Plan {message.generation} changes plan {message.base}, which is not in the store."
            )
    return dict(sorted(plans.items()))


def newest_return(plans: Mapping[int, Plan]) -> int:
    """Return the generation number of the latest plan that rolled back, or 0 if none did.

    The steps and reports of earlier plans belong to a discarded history.
    """
    return max((generation for generation, plan in plans.items() if plan.rolls_back), default=0)


def generation_of(published: Adopt | PlanChange) -> int:
    """Return the generation number of a published plan."""
    return published.plan.generation if isinstance(published, Adopt) else published.generation


class PlanHistory:
    """The plans that one process has received, mostly as differences from the previous plan.

    The differences are applied only when `newest` is called.
    """

    def __init__(self) -> None:
        self._whole: Plan | None = None
        self._changes: deque[PlanChange] = deque()
        self._generation = 0

    @property
    def is_empty(self) -> bool:
        """Whether no plan has been added yet."""
        return self._generation == 0

    def add(self, published: Adopt | PlanChange) -> bool:
        """Add the next published plan, and return whether it is new."""
        generation = generation_of(published)
        if generation <= self._generation:
            return False
        self._generation = generation
        if isinstance(published, Adopt):
            self._whole = published.plan
            self._changes.clear()
        else:
            self._changes.append(published)
        return True

    def newest(self) -> Plan | None:
        """Return the latest complete plan, or None before the first.

        Raises ValueError if the plan to which a change applies is missing, or a rebuilt plan has
        the wrong digest.
        """
        while self._changes:
            change = self._changes.popleft()
            if self._whole is None:
                raise ValueError(
                    f"Plan {change.generation} changes plan {change.base}, "
                    "which this process never received."
                )
            self._whole = changed(self._whole, change)
        return self._whole


def history_of(messages: Iterable[object]) -> PlanHistory:
    """Return the history of the plans among `messages`, which may be in any order."""
    found = list(messages)
    history = PlanHistory()
    for message in found:
        if isinstance(message, WholePlan):
            history.add(Adopt(message.plan))
    published = (message for message in found if isinstance(message, Adopt | PlanChange))
    for message in sorted(published, key=generation_of):
        history.add(message)
    return history
