"""How long everstep pauses a job to get from one layout to the next. Pure.

All ranks wait for the slowest. One that joins a replica connects all its groups in turn, so the
communicators that the others keep save time only if the job just shrinks. If it is also cold, which
means that it must start CUDA and compile, the pause is about as long as a restart of all ranks.
Cold GPUs are assumed to join one pipeline stage, whereas the stages of a restarted job, or of a
guest at a new TP degree, compile in turn.

A rank has five communicators at TP2 x DP2 with the distributed optimizer, and seven with pipeline
stages as in the 70B job. A guest that only has fewer stages compiles nothing, but its link spans
all ranks.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache

from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.trainer.simulation import groups
from everstep.trainer.simulation.costs import COMPILING, HANGS, RESTART_GROUPS
from everstep.trainer.simulation.failures import Failure
from everstep.trainer.simulation.layouts import Layout
from everstep.trainer.simulation.scenario import Scenario


class Pauses:
    """The pauses of one simulated job, in seconds, without detection and repeated steps.

    Hangs and attempts that fall back to new processes are not drawn, but enter each as a mean.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._shape = scenario.shape
        self._costs = scenario.all_costs
        self._tried = _share_tried_in_place(scenario)
        self._groups = groups.of_job(self._shape)
        rules = self._shape.megatron
        group = self._shape.tensor * (rules.replicas_together // rules.context)
        self._neighbors = group if rules.neighbors else 0
        """The size of a DeepEP or Userbuffers group, whose survivors need new processes too."""
        self._pause = cache(self._mean_pause)
        self._warm = 0
        """The number of GPUs whose process has trained, including those of dropped replicas."""

    def adopt(self, layout: Layout) -> None:
        """Record that the job now runs in this layout."""
        self._warm = max(self._warm, layout.gpus) if layout.gpus else 0

    def after_failures(self, hits: Collection[Failure], before: Layout, after: Layout) -> float:
        """Record the loss of the processes that `hits` end, and return the pause."""
        # A rank that crashes takes its worker and standby along, and the new worker tests its GPU.
        new_worker = self._costs.burn_in + self._costs.imports
        lost = 0
        loses_neighbors = awaits_worker = False
        for _, _, gpus, seconds, _ in set(hits):
            if not gpus:
                self._warm = 0
                return new_worker + self._restart(after)
            lost += gpus
            loses_neighbors |= gpus < self._neighbors
            awaits_worker |= not (seconds or self._scenario.spares)
        self._warm -= lost
        is_cold = loses_neighbors or awaits_worker or self._takes_cold_gpus(after)
        only_shrinks = not is_cold and after.gpus <= before.gpus - lost
        pause = self._pause(before, after, is_cold, only_shrinks, HANGS * self._costs.stuck_rank)
        return new_worker + pause if awaits_worker else pause

    def to_grow(self, before: Layout, after: Layout) -> float:
        """Return the pause for taking repaired GPUs back."""
        return self._pause(before, after, self._takes_cold_gpus(after), False, 0.0)

    def to_drain(self, gpus: int, before: Layout, after: Layout) -> float:
        """Record that this many GPUs leave for their node's repair, and return the pause."""
        self._warm = max(self._warm, before.gpus) - gpus
        return self.to_grow(before, after)

    def _takes_cold_gpus(self, layout: Layout) -> bool:
        return layout.gpus > self._warm and not self._scenario.warm_spares

    def _mean_pause(
        self, before: Layout, after: Layout, is_cold: bool, only_shrinks: bool, stuck: float
    ) -> float:
        in_place = self._in_place(before, after, is_cold=is_cold) + stuck
        if only_shrinks:
            # No communicator survives a hang.
            in_place -= (1 - HANGS) * self._kept_groups(before, after) * self._costs.communicator
        return self._with_fallbacks(max(0.0, in_place), after)

    def _in_place(self, before: Layout, after: Layout, *, is_cold: bool) -> float:
        """Return the time of a successful attempt in which some rank connects all its groups."""
        costs = self._costs
        seconds = self._costs.in_place
        has_new_degree = any(it.degree < self._shape.tensor for it in _new_guests(before, after))
        if is_cold:
            seconds += costs.cold_rank
        elif has_new_degree:
            seconds += COMPILING * costs.cold_rank
        # A new process runs the script for the first time while the others run it again.
        seconds = max(costs.in_place, min(seconds, costs.rank_restart - costs.later_stages))
        return self._link(after) + seconds + (costs.later_stages if has_new_degree else 0.0)

    def _kept_groups(self, before: Layout, after: Layout) -> int:
        """Return how many fewer groups than usual the slowest rank connects, if no GPU joins."""
        if not 0 < (full := len(after.full_tp_replicas)) < len(before.full_tp_replicas):
            return 0  # The GPUs of a guest may have filled the gap.
        connected = groups.across_replicas(self._shape, full)
        for guest in _new_guests(before, after):
            world = guest.gpus > 1
            inside = groups.inside_replica(self._shape, guest.degree, guest.stages)
            connected = max(connected, world + inside)
        return self._groups - connected

    def _link(self, layout: Layout) -> float:
        """Return the time to connect the full replicas with the guests."""
        costs = self._costs
        if all(guest.stages == self._shape.stages for guest, _ in layout.guests):
            return costs.communicator if layout.guests else 0.0
        # With fewer stages, the link spans all ranks, and takes as long as the slowest group.
        others = costs.script_rerun + (self._groups - 1) * costs.communicator
        return max(costs.communicator, costs.in_place - others)

    def _restart(self, layout: Layout) -> float:
        """Return the time of a restart of all ranks, which includes some number of groups."""
        unused = max(0, RESTART_GROUPS - self._groups) * self._costs.communicator
        return self._costs.rank_restart + max(0.0, self._link(layout) - unused)

    def _with_fallbacks(self, in_place: float, layout: Layout) -> float:
        costs = self._costs
        restart = self._restart(layout)
        attempt = in_place + costs.fallback * (costs.failed_attempt + restart - in_place)
        return self._tried * attempt + (1 - self._tried) * restart


def _new_guests(before: Layout, after: Layout) -> list[GuestSize]:
    old = dict(before.guests)
    return [guest for guest, count in after.guests if count > old.get(guest, 0)]


def _share_tried_in_place(scenario: Scenario) -> float:
    """Return the share of recoveries that are tried in place.

    After the second, third and any later failed attempt in a row, a job does not try in its next
    3, 15 and 63 recoveries.
    """
    if not (scenario.in_place and scenario.snapshots):
        return 0.0
    fallback = scenario.all_costs.fallback
    # An attempt is at least the nth failure in a row with the probability fallback ** n.
    skipped = 3 * fallback**2 + (15 - 3) * fallback**3 + (63 - 15) * fallback**4
    return 1 / (1 + skipped)
