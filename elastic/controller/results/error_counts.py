"""What the wrong results that were gone in their reruns say about GPUs. This module is pure.

With nondeterministic kernels, a spike of the data may vanish too, if its rerun had to begin some
steps earlier. Such an error proves nothing alone, and with one or two replicas neither do ten. So
it mainly makes the job take a snapshot after every step, from which the next rerun is exact.

All functions take the errors of one window, oldest first.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence, Set
from typing import Final, NamedTuple

from everstep.elastic.protocol.journal.training import ErrorCountedEntry

CHANCE: Final = 1e-7
"""The accepted probability of a false alarm for each error, of which a run may have thousands."""


class Blame(NamedTuple):
    """The GPUs of which one is faulty, for so many `errors`, by proof or else by statistics."""

    gpus: frozenset[str]
    errors: int
    is_proved: bool


def blame(errors: Sequence[ErrorCountedEntry], enough: int) -> Blame | None:
    """Return the sources of the last error that have had `enough` errors, and the most."""
    last = errors[-1]
    if not last.gpus:
        return None
    if last.is_exact:
        gpus, times = _most_often([it for it in errors if it.is_exact])
        if times >= enough or last.has_repeated:
            return Blame(gpus, times, is_proved=True)
    gpus, times = _most_often(errors)
    one = min(gpus)
    shares = [it.share for it in errors if one in it.gpus]
    # This bounds the probability that any replica gets so many of the bad samples.
    ways = math.comb(sum(bool(it.gpus) for it in errors), times)
    log_chance = math.log(ways) + sum(map(math.log, shares)) - math.log(min(shares))
    if times >= enough and log_chance < math.log(CHANCE):
        return Blame(gpus, times, is_proved=False)
    return None


def _most_often(errors: Sequence[ErrorCountedEntry]) -> tuple[frozenset[str], int]:
    times = Counter(gpu for error in errors for gpu in error.gpus)
    most = max(times[gpu] for gpu in errors[-1].gpus)
    return frozenset(gpu for gpu in errors[-1].gpus if times[gpu] == most), most


def cleared_by(blamed: Set[str], errors: Sequence[ErrorCountedEntry]) -> set[str]:
    """Return the GPUs whose errors the blamed ones explain as well."""
    shared = (it for it in errors if not blamed.isdisjoint(it.gpus))
    return {gpu for error in shared for gpu in error.gpus} - blamed


def suspicious_since(
    errors: Sequence[ErrorCountedEntry], training: Set[str], *, has_spiky_data: bool
) -> float | None:
    """Return the latest time since which one of the `training` GPUs may have had two errors.

    A spike of ordinary size that vanished with other weights counts half, and not at all if other
    spikes have repeated. A healthy job would otherwise often pay for the snapshots.
    """
    halves = Counter[str]()
    for error in reversed(errors):
        gpus = training & set(error.gpus) if error.gpus else training
        if error.is_exact or error.is_huge:
            halves.update(dict.fromkeys(gpus, 2))
        elif not has_spiky_data:
            halves.update(gpus)
        if any(halves[gpu] >= 4 for gpu in gpus):
            return error.seen_at
    return None
