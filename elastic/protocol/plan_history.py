"""The published plans, each rebuilt from the one before it.

Pure. Readers take them in order of generation. A reader that comes late begins with a whole plan: a
new worker with the one that its agent sends it, an agent or a controller with the one that the
leader wrote last (`WholePlan`), and applies the changes after it.

The leader keeps the last `KEPT_PLANS` plans in the store, of which the oldest is whole. They are
far more than any reader needs: once all workers run a generation they hold its layout, and no
report is so late that it belongs to the sixteenth before.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

from everstep.elastic.protocol.messages import Adopt, WholePlan
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange, changed, difference

KEPT_PLANS = 16
"""Plans that are left when old ones are deleted, which happens once there are twice as many."""


def publication(plans: Mapping[int, Plan], plan: Plan) -> Adopt | PlanChange:
    """How `plan` is published to readers that have `plans`, those before it by generation."""
    change = difference(plans[max(plans)], plan) if plans else None
    return Adopt(plan) if change is None else change


def rebuilt(whole: WholePlan | None, published: Iterable[Adopt | PlanChange]) -> dict[int, Plan]:
    """All plans that can be rebuilt, by generation.

    Those before `whole` may lack their base, which is being deleted. Raises ValueError if a later
    one does, or if its digest is not its author's.
    """
    plans = {} if whole is None else {whole.plan.generation: whole.plan}
    oldest = min(plans, default=0)
    for each in sorted(published, key=generation_of):
        if generation_of(each) in plans:
            continue
        if isinstance(each, Adopt):
            plans[each.plan.generation] = each.plan
        elif each.base in plans:
            plans[each.generation] = changed(plans[each.base], each)
        elif each.generation > oldest:
            raise ValueError(f"plan {each.generation} changes plan {each.base}, which nobody wrote")
    return dict(sorted(plans.items()))


def newest_return(plans: Mapping[int, Plan]) -> int:
    """The newest generation that went back to a checkpoint; 0: none of `plans` did.

    Steps, shards and reports of earlier generations belong to a history that was given up.
    """
    return max((generation for generation, plan in plans.items() if plan.rolls_back), default=0)


def generation_of(published: Adopt | PlanChange) -> int:
    """The generation of a published plan."""
    return published.plan.generation if isinstance(published, Adopt) else published.generation


class PlanHistory:
    """One reader's plans, which are rebuilt only when the newest is asked for."""

    def __init__(self) -> None:
        self._whole: Plan | None = None
        self._changes: deque[PlanChange] = deque()
        self._generation = 0

    @property
    def is_empty(self) -> bool:
        """Whether there was no plan yet."""
        return self._generation == 0

    def add(self, published: Adopt | PlanChange) -> bool:
        """Add the next published plan; returns whether it is new."""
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
        """The newest plan, whole; None before the first.

        Raises ValueError if a base is missing, or the digest of a plan is not its author's.
        """
        while self._changes:
            change = self._changes.popleft()
            if self._whole is None:
                raise ValueError(f"plan {change.generation} changes plan {change.base}: unknown")
            self._whole = changed(self._whole, change)
        return self._whole


def history_of(messages: Iterable[object]) -> PlanHistory:
    """The plans among `messages`, which come in any order."""
    found = list(messages)
    history = PlanHistory()
    for each in found:
        if isinstance(each, WholePlan):
            history.add(Adopt(each.plan))
    published = (each for each in found if isinstance(each, Adopt | PlanChange))
    for each in sorted(published, key=generation_of):
        history.add(each)
    return history
