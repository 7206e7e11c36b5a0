"""Has a job's nodes test their network between two plans, while no rank trains.

Nothing of a test is stored, so a new leader begins it again.

The testers see the NCCL settings of the launcher's environment and those that the script makes
before its imports, but not those of a wrapper. A pair that hangs holds up its round for
health.quiesce_timeout_seconds.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.workers.membership import Membership
from everstep.elastic.protocol.journal.failures import PairTestEntry, PairTestStartedEntry
from everstep.elastic.protocol.pair_tests import NodePair, PairTested, RunPairTest
from everstep.elastic.protocol.topology import Member
from everstep.health.pair_test import Pair, PairResult, PairTest, PairTestVerdict

MIN_NODES: Final = 3
"""With fewer, no result could name a node."""


class PairTests:
    """The test that follows plan `generation`, whose workers get `seconds` for each phase."""

    def __init__(self, members: Membership, generation: int, seconds: float, now: float) -> None:
        self.generation = generation
        self._members = members
        self._seconds = seconds
        self._began_at = now
        self._workers: defaultdict[int, list[Member]] = defaultdict(list)
        leaving = members.leaving()
        for device, member in sorted(members.workers().items()):
            if device not in leaving:
                self._workers[device.node].append(member)
        self._agents = dict(members.agents)
        domains = {node: agent.fabric for node, agent in self._agents.items()}
        self._test = PairTest(self._workers if len(self._workers) >= MIN_NODES else (), domains)
        self._ordered_at: float | None = None
        self._answers: dict[Member, PairTested] = {}

    @property
    def is_over(self) -> bool:
        """Whether the `verdict` is final."""
        return not self._test.pairs

    @property
    def verdict(self) -> PairTestVerdict:
        """What the rounds so far have found."""
        return self._test.verdict

    def record(self, answer: PairTested) -> None:
        """Record a worker's answer, unless it is of an earlier round."""
        if answer.at == self._ordered_at:
            self._answers[answer.member] = answer

    def advance(self, now: float) -> list[Effect]:
        """Begin the next round or journal the verdict, once the present round has ended."""
        test = self._test
        if self.is_over:
            return []
        if self._ordered_at is None:
            started = PairTestStartedEntry(generation=self.generation, nodes=len(test.nodes))
            return [self._order(now), started]
        is_late = now >= self._ordered_at + 3 * self._seconds
        if not (is_late or all(map(self._has_ended, test.pairs))):
            return []
        results = {pair: self._result(pair) for pair in test.pairs}
        test.record({pair: result for pair, result in results.items() if result})
        if not self.is_over:
            return [self._order(now)]
        entry = PairTestEntry(
            generation=self.generation,
            outcome=self.verdict.outcome,
            bad_nodes={f"node{node}": error for node, error in self.verdict.bad_nodes.items()},
            rounds=test.rounds,
            seconds=round(now - self._began_at, 3),
        )
        return [entry]

    def _order(self, now: float) -> Effect:
        # The time identifies the order.
        self._ordered_at = max(now, math.nextafter(self._ordered_at or now, math.inf))
        self._answers = {}
        pairs = tuple(
            NodePair(self._workers_of(pair), self._agents[pair[0]].rendezvous)
            for pair in self._test.pairs
        )
        order = RunPairTest(
            self.generation + 1, self._ordered_at, pairs, self._seconds, self._test.avoids_nvlink
        )
        return Send(order)

    def _workers_of(self, pair: Pair) -> tuple[Member, ...]:
        return tuple(member for node in pair for member in self._workers[node])

    def _answers_of(self, pair: Pair) -> list[PairTested]:
        return [self._answers[it] for it in self._workers_of(pair) if it in self._answers]

    def _has_lost_worker(self, pair: Pair) -> bool:
        return any(map(self._members.is_gone, self._workers_of(pair)))

    def _has_ended(self, pair: Pair) -> bool:
        # After one rank's error, the others would only wait for their timeout.
        answers = self._answers_of(pair)
        have_all_answered = len(answers) == len(self._workers_of(pair))
        return have_all_answered or any(it.error for it in answers) or self._has_lost_worker(pair)

    def _result(self, pair: Pair) -> PairResult | None:
        answers = self._answers_of(pair)
        has_run = self._has_ended(pair) and all(answer.has_run for answer in answers)
        if not has_run or self._has_lost_worker(pair):
            return None
        return PairResult(
            seconds=max(answer.seconds for answer in answers),
            error=next((answer.error for answer in answers if answer.error), ""),
            kind=len(answers),
        )
