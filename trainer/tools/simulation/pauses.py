"""How long everstep pauses a job to get from one layout to the next. Pure.

All ranks wait for the slowest. One that joins a replica connects all its groups in turn, so the
communicators that the others keep save time only if the job just shrinks. If it is cold, the pause
is nearly as long as a restart of all ranks. New GPUs are assumed to join one pipeline stage,
whereas the stages of a restarted job, or of a guest at a new TP degree, compile in turn. A guest
that only has fewer stages compiles nothing, but its link spans all ranks.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache

from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.planning.waiting import Timings
from everstep.trainer.tools.simulation import groups
from everstep.trainer.tools.simulation.costs import (
    COMPILING,
    CONTEXT,
    HANGS,
    RESTART_GROUPS,
    slower_among,
)
from everstep.trainer.tools.simulation.failures import Failure
from everstep.trainer.tools.simulation.layouts import Layout
from everstep.trainer.tools.simulation.scenario import Scenario


class Pauses:
    """The pauses of one simulated job, in seconds, without detection and repeated steps.

    Hangs and attempts that fall back to new processes are not drawn, but enter each as a mean.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._shape = shape = scenario.shape
        self._workers = shape.workers
        self._costs = costs = scenario.all_costs
        self._tried = _share_tried_in_place(scenario)
        self._unused_groups = max(0, RESTART_GROUPS - groups.at_start(shape))
        rules = shape.megatron
        group = shape.tensor * (rules.replicas_together // rules.context)
        self._neighbors = group if rules.neighbors else 0
        """The size of a DeepEP or Userbuffers group, whose survivors need new processes too."""
        context = CONTEXT * costs.cold_rank
        self._head_start = context if scenario.standby_has_context else 0.0
        self._successor = costs.cold_rank - self._head_start
        """What a standby adds to a pause."""
        self._gpu_test = max(0.0, costs.burn_in - context)
        """After a kill, the standby tests the GPU with the context in which it will train."""
        self._warmed = costs.warm_loader
        self._spare = self._warmed if scenario.warms_up else costs.cold_rank
        self._known_pause = cache(self._mean_pause)
        self._trained = 0
        """The number of GPUs whose process has trained, including those of dropped replicas."""
        self._allows_hierarchical = groups.allows_hierarchical(shape) and not scenario.deterministic
        self._has_shrunk = False
        """Whether this launch has trained without some full replica, and so has other bits."""

    def adopt(self, layout: Layout) -> None:
        """Record that the job now runs in this layout."""
        self._trained = max(self._trained, layout.gpus) if layout.gpus else 0
        self._has_shrunk = bool(layout.gpus) and (self._has_shrunk or layout.gpus < self._workers)

    def after_failures(
        self, hits: Collection[Failure], before: Layout, after: Layout, *, trains_on: bool = False
    ) -> float:
        """Record the loss of the processes that `hits` end, and return the pause.

        With `trains_on`, the layout `after` does without the successors of killed ranks.
        """
        lost = 0
        loses_neighbors = awaits_successor = False
        for _, _, gpus, seconds, _ in set(hits):
            if not gpus:
                self._trained = 0
                return self._gpu_test + self._restart(after)
            lost += gpus
            loses_neighbors |= gpus < self._neighbors
            awaits_successor |= not (seconds or self._scenario.spares or trains_on)
        self._trained -= lost
        if awaits_successor:
            return self._gpu_test + self._pause(before, after, self._successor, False, True)
        newcomer = max(self._successor if loses_neighbors else 0.0, self._newcomer(after))
        only_shrinks = not newcomer and after.gpus <= before.gpus - lost
        return self._pause(before, after, newcomer, only_shrinks, True)

    def to_grow(self, before: Layout, after: Layout) -> float:
        """Return the pause for taking GPUs back."""
        return self._pause(before, after, self._newcomer(after), False, False)

    def to_drain(self, gpus: int, before: Layout, after: Layout) -> float:
        """Record that this many GPUs leave for their node's repair, and return the pause."""
        self._trained = max(self._trained, before.gpus) - gpus
        return self.to_grow(before, after)

    def timings(self, whole: Layout, smaller: Layout) -> Timings:
        """Return what the job would measure if it trained on in `smaller` after a kill."""
        drop = self._pause(whole, smaller, 0.0, True, True)
        rejoin = self._pause(smaller, whole, self._warmed, False, False)
        warm_up = self._gpu_test + self._successor - self._warmed + self._costs.step
        return Timings(self._gpu_test + self._restart(whole), drop, warm_up, rejoin)

    def _newcomer(self, layout: Layout) -> float:
        return self._spare if layout.gpus > self._trained else 0.0

    def _pause(
        self, before: Layout, after: Layout, newcomer: float, only_shrinks: bool, may_hang: bool
    ) -> float:
        has_other_bits = self._has_shrunk or min(before.gpus, after.gpus) < self._workers
        is_hierarchical = self._allows_hierarchical and has_other_bits
        return self._known_pause(before, after, newcomer, only_shrinks, may_hang, is_hierarchical)

    def _mean_pause(
        self,
        before: Layout,
        after: Layout,
        newcomer: float,
        only_shrinks: bool,
        may_hang: bool,
        is_hierarchical: bool,
    ) -> float:
        costs = self._costs
        in_place = self._in_place(before, after, newcomer, is_hierarchical)
        if may_hang:
            in_place += HANGS * costs.stuck_rank
        if only_shrinks:
            # No communicator survives a hang.
            in_place -= (1 - HANGS) * self._kept_groups(before, after) * costs.communicator
        in_place = max(0.0, in_place)
        restart = self._restart(after)
        attempt = in_place + costs.fallback * (costs.failed_attempt + restart - in_place)
        return self._tried * attempt + (1 - self._tried) * restart

    def _in_place(
        self, before: Layout, after: Layout, newcomer: float, is_hierarchical: bool
    ) -> float:
        """Return the time of a successful attempt in which some rank connects all its groups."""
        costs = self._costs
        has_new_degree = any(it.degree < self._shape.tensor for it in _new_guests(before, after))
        if has_new_degree:
            newcomer = max(newcomer, min(newcomer, self._warmed) + COMPILING * costs.cold_rank)
        among_trained = costs.in_place - self._spared(len(after.full_tp_replicas), is_hierarchical)
        # A new process runs the script for the first time while the others run it again.
        most = costs.rank_restart - self._head_start - costs.later_stages
        seconds = max(among_trained, min(among_trained + newcomer, most))
        return self._link(after) + seconds + (costs.later_stages if has_new_degree else 0.0)

    def _spared(self, replicas: int, is_hierarchical: bool) -> float:
        """Return how much sooner so many full replicas connect than all with flat sums."""
        shape = self._shape
        costs = self._costs
        usual = groups.across_replicas(shape, shape.replicas)
        fewer = usual - groups.across_replicas(shape, replicas, is_hierarchical=is_hierarchical)
        # With hierarchical collectives, the data-parallel group is the largest.
        remains = (
            slower_among(replicas) / (slower_among(self._workers) or 1) if is_hierarchical else 1
        )
        return fewer * costs.communicator + (1 - remains) * costs.job_wide

    def _kept_groups(self, before: Layout, after: Layout) -> int:
        """Return how many fewer groups the slowest rank connects if no GPU joins."""
        shape = self._shape
        if not 0 < (full := len(after.full_tp_replicas)) < len(before.full_tp_replicas):
            return 0  # The GPUs of a guest may have filled the gap.
        connected = across = groups.across_replicas(
            shape, full, is_hierarchical=self._allows_hierarchical
        )
        for guest in _new_guests(before, after):
            connected = max(connected, groups.inside_replica(shape, guest.degree, guest.stages))
        return across + groups.inside_replica(shape, shape.tensor, shape.stages) - connected

    def _link(self, layout: Layout) -> float:
        """Return the time to connect the full replicas with the guests."""
        if not layout.guests:
            return 0.0
        spans_all = any(guest.stages < self._shape.stages for guest, _ in layout.guests)
        return self._costs.communicator + (self._costs.job_wide if spans_all else 0.0)

    def _restart(self, layout: Layout) -> float:
        """Return the time of a restart of all ranks, which includes some number of groups."""
        costs = self._costs
        link = max(0.0, self._link(layout) - self._unused_groups * costs.communicator)
        return max(0.0, costs.rank_restart - self._head_start) + link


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
