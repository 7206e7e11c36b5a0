"""Finds the nodes whose network is broken or slow, from all-reduces in pairs. This module is pure.

A pair that fails does not say which end is at fault, so both ends then get a partner that has
passed. All other nodes pair up again too, which shows whether the whole network has failed
meanwhile. It has too if most pairs keep failing, so that half of the nodes never pass. Two rounds
usually suffice, however many nodes there are.

Two nodes of one NVLink domain, such as an NVL72 rack, use no network adapter. So pairs across
domains and pairs within them are tested one after the other, and a node must pass in both.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import combinations
from typing import Final, TypeAlias

MAX_ROUNDS: Final = 4
"""The limit for each kind of path."""
SLOW_FACTOR: Final = 4.0
"""A pair fails if it takes this many times as long as the fastest quarter of its kind."""

Pair: TypeAlias = tuple[int, int]


@dataclass(frozen=True, slots=True)
class PairResult:
    """The time of an all-reduce between two nodes, or else its `error`."""

    seconds: float = 0.0
    error: str = ""
    kind: Hashable = None
    """Equal for pairs that should be equally fast, such as those with the same number of GPUs."""


class PathKind(StrEnum):
    """What carries the traffic between two nodes."""

    NETWORK = "the network"
    NVLINK = "NVLink"


class Outcome(StrEnum):
    """What a test says about the network."""

    PASSED = "passed"
    BAD_NODES = "bad_nodes"
    OUTAGE = "outage"
    INCONCLUSIVE = "inconclusive"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outcome of a test, the error of each node that it names, and the nodes that passed."""

    outcome: Outcome = Outcome.INCONCLUSIVE
    bad_nodes: Mapping[int, str] = field(default_factory=dict)
    passed: frozenset[int] = frozenset()


class PairTest:
    """One test of `nodes`. Run its `pairs` and `record` their results, until none are left.

    `domains` has the NVLink domain of each node that is in one.
    """

    def __init__(self, nodes: Iterable[int], domains: Mapping[int, str] | None = None) -> None:
        self.nodes = sorted(nodes)
        self.rounds = 0
        self._domains = {node: (domains or {}).get(node) or node for node in self.nodes}
        sizes = Counter(self._domains.values())
        in_racks = {node: domain for node, domain in self._domains.items() if sizes[domain] > 1}
        self._parts: list[_PathTest] = []
        if len(sizes) > 1 or not in_racks:
            self._parts.append(_PathTest(PathKind.NETWORK, self._domains))
        if in_racks:
            self._parts.append(_PathTest(PathKind.NVLINK, in_racks))

    @property
    def pairs(self) -> list[Pair]:
        """The pairs of the next round."""
        return next((part.pairs for part in self._parts if part.pairs), [])

    def path_between(self, one: int, other: int) -> PathKind:
        """Return the kind of path that a pair tests."""
        return _path_between(self._domains, one, other)

    def paths_of(self, node: int) -> list[PathKind]:
        """Return the kinds of path on which a node must pass."""
        return [part.path for part in self._parts if node in part.errors]

    def record(self, results: Mapping[Pair, PairResult]) -> None:
        """End a round. A pair without a result could not run, which counts against neither node."""
        self.rounds += 1
        next(part for part in self._parts if part.pairs).record(results)

    @property
    def verdict(self) -> Verdict:
        """The verdict after the rounds so far."""
        bad = self._bad_nodes()
        # One rack's broken NVLink is no outage, because the job may train on the others.
        widest = self._parts[0]
        if widest.is_outage and not (len(bad) == 1 and widest.is_explained_by(*bad)):
            return Verdict(Outcome.OUTAGE)
        unproven = (part.errors.keys() - part.passed for part in self._parts)
        passed = frozenset(self.nodes).difference(*unproven)
        if bad:
            return Verdict(Outcome.BAD_NODES, bad, passed)
        if self.rounds and len(passed) == len(self.nodes):
            return Verdict(Outcome.PASSED, passed=passed)
        return Verdict(Outcome.INCONCLUSIVE, passed=passed)

    def _bad_nodes(self) -> dict[int, str]:
        # In a small rack, a node that fails on all its paths may lack two partners on any one.
        passed_anywhere = {node for part in self._parts for node in part.passed}
        bad = {}
        for node in self.nodes:
            everywhere: dict[int, str] = {}
            for part in self._parts:
                errors = part.errors.get(node, {})
                everywhere |= errors
                if _is_bad(node, errors, part.passed) and not part.has_relapsed:
                    bad[node] = [*errors.values()][-1]
            if _is_bad(node, everywhere, passed_anywhere):
                bad[node] = [*everywhere.values()][-1]
        return bad


class _PathTest:
    """The rounds on one kind of `path`, among the nodes of `domains`."""

    def __init__(self, path: PathKind, domains: Mapping[int, Hashable]) -> None:
        self.path = path
        self._domains = domains
        self._nodes = sorted(domains)
        self._rounds = 0
        self.pairs = self._next_of_few() if len(domains) < 4 else self._far_apart(self._nodes)
        self._results: list[tuple[Pair, PairResult]] = []
        self.passed: set[int] = set()
        self.errors: dict[int, dict[int, str]] = {node: {} for node in self._nodes}
        """Each node's errors, by its partner."""
        self.has_relapsed = False

    def record(self, results: Mapping[Pair, PairResult]) -> None:
        self._rounds += 1
        self._results += results.items()
        controls = [result for pair, result in results.items() if self.passed.issuperset(pair)]
        # A faster pair may only now show that earlier ones were slow.
        usual = _usual_seconds(result for _, result in self._results)
        self.passed = set()
        self.errors = {node: {} for node in self._nodes}
        for (one, other), result in self._results:
            error = _error_of(result, usual)
            if error:
                self.errors[one][other] = error
                self.errors[other][one] = error
            else:
                self.passed |= {one, other}
        relapses = sum(bool(result.error) for result in controls)
        self.has_relapsed = relapses > len(controls) / 2
        is_over = self.has_relapsed or not results or self._rounds == MAX_ROUNDS
        self.pairs = [] if is_over else self._next_pairs()

    @property
    def is_outage(self) -> bool:
        failing = [node for node in self._nodes if self.errors[node] and node not in self.passed]
        return self.has_relapsed or 2 * len(failing) >= len(self._nodes) > 2

    def is_explained_by(self, node: int) -> bool:
        """Return whether every pair that has failed had this node."""
        return all(node in (one, other) for one in self._nodes for other in self.errors[one])

    def _connects(self, one: int, other: int) -> bool:
        return _path_between(self._domains, one, other) is self.path

    def _next_of_few(self) -> list[Pair]:
        """Only one pair runs at a time, so it takes all of them to compare speeds."""
        pairs = [pair for pair in combinations(self._nodes, 2) if self._connects(*pair)]
        return pairs[self._rounds :][:1]

    def _next_pairs(self) -> list[Pair]:
        if len(self._nodes) < 4:
            return self._next_of_few()
        unknown = [it for it in self._nodes if it not in self.passed]
        suspects = [it for it in unknown if self.errors[it]]
        suspects = [it for it in suspects if not _is_bad(it, self.errors[it], self.passed)]
        untested = [it for it in unknown if not self.errors[it]]
        free = sorted(self.passed)
        if not free and len(untested) > 1:
            # Beside a much smaller rack, most nodes have had no partner yet.
            free = untested
            untested = []
        pairs = []
        for node in suspects + untested:
            partners = (it for it in free if it not in self.errors[node])
            partner = next((it for it in partners if self._connects(node, it)), None)
            if partner is not None:
                free.remove(partner)
                pairs.append((node, partner))
        return pairs + self._far_apart(free) if pairs else []

    def _far_apart(self, nodes: list[int]) -> list[Pair]:
        """Pair distant nodes, as neighbors would never leave their switch."""
        by_domain: defaultdict[Hashable, list[int]] = defaultdict(list)
        for node in nodes:
            by_domain[self._domains[node]].append(node)
        racks = sorted(by_domain.values(), key=len, reverse=True)
        if self.path is PathKind.NVLINK:
            return [pair for rack in racks for pair in _at_distance(rack, len(rack) // 2)]
        distance = max([len(nodes) // 2, *map(len, racks)])
        return _at_distance([node for rack in racks for node in rack], distance)


def _at_distance(nodes: list[int], distance: int) -> list[Pair]:
    return list(zip(nodes[:distance], nodes[distance:], strict=False))


def _path_between(domains: Mapping[int, Hashable], one: int, other: int) -> PathKind:
    return PathKind.NVLINK if domains[one] == domains[other] else PathKind.NETWORK


def _is_bad(node: int, errors: Mapping[int, str], passed: set[int]) -> bool:
    return node not in passed and len(errors) > 1 and not passed.isdisjoint(errors)


def _usual_seconds(results: Iterable[PairResult]) -> dict[Hashable, float]:
    by_kind: defaultdict[Hashable, list[float]] = defaultdict(list)
    for result in results:
        if not result.error:
            by_kind[result.kind].append(result.seconds)
    return {kind: sorted(times)[len(times) // 4] for kind, times in by_kind.items()}


def _error_of(result: PairResult, usual: Mapping[Hashable, float]) -> str:
    if not result.error and result.seconds > SLOW_FACTOR * usual[result.kind] > 0:
        return f"its all-reduce took {result.seconds / usual[result.kind]:.0f} times the usual time"
    return result.error
