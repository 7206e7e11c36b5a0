"""Finds state that differs between replicas, which nobody can divide among another number of them.

All ranks must call the functions and methods together.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final

from everstep.elastic.protocol.recovery_checks import RecoveryKind
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import LayoutUnfit
from everstep.trainer.features.snapshots.own_state import OwnState, Parts, is_registered, take_parts
from everstep.trainer.features.snapshots.shards.checksums import checksums
from everstep.trainer.votes.votes import Votes

REMEDY: Final = "keep it the same in all of them, or add spares"

Digests = list[tuple[str, dict[str, str]]]
"""Model-parallel positions, each with the digests of one replica's parts by name."""


class ReplicaStates:
    """Compares the registered state after each step on a changed layout, before that is committed.

    `Resume` has compared it in the snapshot, but there may be none, or the replicas diverge later.
    While no rank has any, they ask each other only after steps 1, 2, 4, 8 and so on.
    """

    def __init__(self, assignment: RankContext, votes: Votes, own: OwnState) -> None:
        self._assignment = assignment
        self._votes = votes
        self._own = own
        self._steps = 0
        self._has_any = False

    def step_computed(self, position: str) -> None:
        """Raise LayoutUnfit if the ranks at a model-parallel `position` have different states."""
        assignment = self._assignment
        self._steps += 1
        is_exempt = assignment.has_all_replicas or assignment.config.megatron.is_trusted
        if is_exempt or not (self._has_any or self._steps.bit_count() == 1):
            return
        parts: Parts = {}
        if any(map(is_registered, self._own.outside_optimizer())):
            values: dict[str, Any] = {}
            tensors: dict[str, Any] = {}
            self._own.add_to(values, tensors)
            parts = {k: it for k, it in take_parts(values, tensors).items() if is_registered(k)}
        shared = share(self._votes, [(position, parts)])
        self._has_any = any(digests for _, digests in shared)
        if names := differing(shared):
            raise LayoutUnfit(f"{names[0]} differs between the replicas; {REMEDY}")
        if parts and self._has_nothing_to_compare:
            raise LayoutUnfit(
                f"{min(parts)} may differ between the replicas, and neither a snapshot nor a "
                "second replica is there to compare it with; add spares"
            )

    @property
    def _has_nothing_to_compare(self) -> bool:
        """Whether a single replica, from no snapshot, is the first smaller layout of this run."""
        assignment = self._assignment
        check = assignment.megatron.check
        is_first = check is not None and check.kind is RecoveryKind.FEWER_REPLICAS
        is_alone = len(assignment.plan.full_tp_replicas) == assignment.config.megatron.context
        return is_first and is_alone and assignment.megatron.restore is None


def share(votes: Votes, held: Iterable[tuple[str, Parts]]) -> Digests:
    """Return the digests of the parts that all ranks have `held`."""
    flags = [
        json.dumps([position, {name: _digest(*part) for name, part in parts.items()}])
        for position, parts in held
    ]
    return [*map(json.loads, votes.cast("replicas", flags).result().flags)]


def differing(shared: Digests) -> list[str]:
    """Name the parts that differ at some position."""
    first: dict[str, dict[str, str]] = {}
    names: set[str] = set()
    for position, digests in shared:
        names.update(
            name for name, _ in first.setdefault(position, digests).items() ^ digests.items()
        )
    return sorted(names)


def _digest(plain: Any, tensors: list[Any]) -> str:
    """Return a checksum that is the same in every process, unlike Python's hash of a string."""
    sums = checksums(enumerate(tensors))
    return sha256(repr((_ordered(plain), sorted(sums.items()))).encode()).hexdigest()[:16]


def _ordered(plain: Any) -> Any:
    if type(plain) is not list:
        return plain
    parts = [_ordered(part) for part in plain]
    return sorted(parts, key=repr) if plain[0] in ("set", "frozenset") else parts
