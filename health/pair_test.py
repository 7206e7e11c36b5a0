"""Finds the nodes whose network is broken or slow, from all-reduces in pairs. This module is pure.

A pair that fails does not say which end is at fault, so both ends then get a partner that has
passed. All other nodes pair up again too, which shows whether the whole network has failed
meanwhile. It has too if most pairs keep failing, so that half of the nodes never pass. Two rounds
usually suffice, however many nodes there are.

Two nodes of one NVLink domain, such as an NVL72 rack, normally use no network adapter. So the
network is tested with NVLink between nodes turned off, then each rack's NVLink, and a node must
pass in both. A job within one rack needs no network.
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


class PairTestOutcome(StrEnum):
    """What a test says about the network."""

    PASSED = "passed"
    BAD_NODES = "bad_nodes"
    OUTAGE = "outage"
    INCONCLUSIVE = "inconclusive"


@dataclass(frozen=True, slots=True)
class PairTestVerdict:
    """The outcome of a test, the error of each node that it names, and the nodes that passed."""

    outcome: PairTestOutcome = PairTestOutcome.INCONCLUSIVE
    bad_nodes: Mapping[int, str] = field(default_factory=dict)
    passed: frozenset[int] = frozenset()


class PairTest:
    """One test of `nodes`. Run its `pairs` and `record` their results, until none are left.

    `domains` has the NVLink domain of each node that is in one.
    """

    def __init__(self, nodes: Iterable[int], domains: Mapping[int, str] | None = None) -> None:
        self.nodes = sorted(nodes)
        self.rounds = 0
        racks = {node: (domains or {}).get(node) or node for node in self.nodes}
        sizes = Counter(racks.values())
        in_racks = {node: rack for node, rack in racks.items() if sizes[rack] > 1}
        self._parts: list[_PathTest] = []
        if len(sizes) > 1 or not in_racks:
            self._parts.append(_PathTest(PathKind.NETWORK, racks))
        if in_racks:
            self._parts.append(_PathTest(PathKind.NVLINK, in_racks))

    @property
    def _part(self) -> _PathTest:
        return self._parts[0] if self._parts[0].pairs else self._parts[-1]

    @property
    def pairs(self) -> list[Pair]:
        """The pairs of the next round."""
        return self._part.pairs

    @property
    def path(self) -> PathKind:
        """The kind of path that the next round tests."""
        return self._part.path

    @property
    def avoids_nvlink(self) -> bool:
        """Whether the next round must turn off NVLink between nodes."""
        return self.path is PathKind.NETWORK and len(self._parts) > 1

    def paths_of(self, node: int) -> list[PathKind]:
        """Return the kinds of path on which a node must pass."""
        return [part.path for part in self._parts if node in part.errors]

    def record(self, results: Mapping[Pair, PairResult]) -> None:
        """End a round. A pair without a result could not run, which counts against neither node."""
        self.rounds += 1
        self._part.record(results)

    @property
    def verdict(self) -> PairTestVerdict:
        """The verdict after the rounds so far."""
        # One rack's broken NVLink is no outage, because the job may train on the others.
        if self._parts[0].is_outage:
            return PairTestVerdict(PairTestOutcome.OUTAGE)
        bad = {node: error for part in self._parts for node, error in part.bad_nodes().items()}
        unproven = (part.errors.keys() - part.passed for part in self._parts)
        passed = frozenset(self.nodes).difference(*unproven)
        if bad:
            return PairTestVerdict(PairTestOutcome.BAD_NODES, bad, passed)
        if self.rounds and len(passed) == len(self.nodes):
            return PairTestVerdict(PairTestOutcome.PASSED, passed=passed)
        return PairTestVerdict(PairTestOutcome.INCONCLUSIVE, passed=passed)


class _PathTest:
    """The rounds on one kind of `path`, among the nodes of `racks`."""

    def __init__(self, path: PathKind, racks: Mapping[int, Hashable]) -> None:
        self.path = path
        self._racks = racks
        self._fabrics = racks if path is PathKind.NVLINK else dict.fromkeys(racks)
        """Equal for the nodes that this path connects."""
        largest_first = sorted(_grouped(racks.keys(), racks), key=len, reverse=True)
        self._nodes = [node for rack in largest_first for node in rack]
        self._rounds = 0
        self.pairs = self._far_apart(self._nodes)
        self._results: list[tuple[Pair, PairResult]] = []
        self.passed: set[int] = set()
        self.errors: dict[int, dict[int, str]] = {node: {} for node in self._nodes}
        """Each node's errors, by its partner."""
        self._has_relapsed = False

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
        self._has_relapsed = relapses > len(controls) / 2
        is_over = self._has_relapsed or not results or self._rounds == MAX_ROUNDS
        self.pairs = [] if is_over else self._next_pairs()

    @property
    def is_outage(self) -> bool:
        failing = [node for node in self._nodes if self.errors[node] and node not in self.passed]
        return self._has_relapsed or 2 * len(failing) >= len(self._nodes) > 2

    def bad_nodes(self) -> dict[int, str]:
        """Return the last error of each node that has failed with two partners by its own fault."""
        stranded = self._stranded()
        bad = {}
        for node, errors in self.errors.items():
            is_own_fault = node in stranded or not self.passed.isdisjoint(errors)
            if node not in self.passed and len(errors) > 1 and is_own_fault:
                bad[node] = [*errors.values()][-1]
        return {} if self._has_relapsed else bad

    def _stranded(self) -> set[int]:
        """Return the nodes of racks in which NVLink has never worked, although it has in others."""
        working = {self._fabrics[node] for node in self.passed}
        return {node for node in self._nodes if working and self._fabrics[node] not in working}

    def _next_pairs(self) -> list[Pair]:
        if len(self._nodes) < 4:
            # Only one pair runs at a time, so it takes all of them to compare speeds.
            return [*combinations(self._nodes, 2)][self._rounds :][:1]
        # Stranded nodes have only each other, and use all rounds to find a pair that works.
        stranded = self._stranded()
        known = self.passed.union(self.bad_nodes()) - stranded
        partners = self.passed | stranded
        free = [node for node in self._nodes if node in partners]
        busy: set[int] = set()
        pairs = []
        # Nodes that lack their second partner choose first.
        for node in sorted(self._nodes, key=lambda it: len(self.errors[it]) > 1):
            if node in known or node in busy:
                continue
            partner = self._partner(node, (it for it in free if it not in busy))
            if partner is not None:
                busy |= {node, partner}
                pairs.append((node, partner))
        controls = [node for node in free if node in self.passed and node not in busy]
        return pairs + self._far_apart(controls) if pairs else []

    def _partner(self, node: int, free: Iterable[int]) -> int | None:
        """Prefer another rack, since that is where a job's traffic over the network goes."""
        neighbor = None
        for other in free:
            is_new = other != node and other not in self.errors[node]
            if is_new and self._fabrics[other] == self._fabrics[node]:
                if self._racks[other] != self._racks[node]:
                    return other
                neighbor = other
        return neighbor

    def _far_apart(self, nodes: list[int]) -> list[Pair]:
        """Pair distant nodes, as neighbors would never leave their switch."""
        pairs: list[Pair] = []
        for connected in _grouped(nodes, self._fabrics):
            half = len(connected) // 2
            pairs += zip(connected[:half], connected[half:], strict=False)
        return pairs


def _grouped(nodes: Iterable[int], keys: Mapping[int, Hashable]) -> Iterable[list[int]]:
    groups: defaultdict[Hashable, list[int]] = defaultdict(list)
    for node in nodes:
        groups[keys[node]].append(node)
    return groups.values()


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
