"""Measures how long a real run's recoveries and restarts took, for ``simulate --calibrate``."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from statistics import fmean

import msgspec

from everstep.elastic.config.limits import read_limited
from everstep.elastic.protocol.journal.job import RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import (
    PlanEntry,
    RanksKeptEntry,
)
from everstep.elastic.run_files.time_breakdown import WORTH, Recovery, State, TimeBreakdown
from everstep.trainer.views.status import open_run


class _Verified(msgspec.Struct):
    """The part of the output of ``everstep verify --json`` that a simulation needs."""

    costs: dict[str, float]


def calibrate(path: Path) -> dict[str, float]:
    """Return the costs in a report of ``everstep verify``, or those of a run. Raises ValueError."""
    if not path.is_file():
        return _measure(path)
    try:
        costs = msgspec.json.decode(read_limited(path), type=_Verified).costs
    except (OSError, msgspec.DecodeError) as error:
        raise ValueError(
            f"{path} cannot be used: {error}. Give the output of `everstep verify --json`, or a "
            "run directory."
        ) from None
    if not costs:
        raise ValueError(f"{path} has no costs, because its job did not recover. Use --cost.")
    return costs


def _measure(run_dir: Path) -> dict[str, float]:
    """Measure a real run's mean step, save and recovery times, keyed by the fields of `Costs`.

    The run's startup time serves as the cost of a restart. The default cost comes from published
    large jobs, and would make the recoveries of a small job look too good. Raises ValueError if the
    run is of no Megatron job, or has no measured step or no recovery.
    """
    time_breakdown = TimeBreakdown()
    measured = defaultdict[str, list[float]](list)
    plans = []
    started_at: float | None = None
    starts: list[float] = []  # the seconds from each start to its first commit
    in_place: set[int] = set()  # the generations in which ranks kept their processes
    for batch in open_run(run_dir).batches():
        if isinstance(batch, list):
            time_breakdown.add_steps(batch)
            measured["save"] += [line["save_seconds"] for line in batch if line["save_seconds"]]
            starts += [] if started_at is None else [batch[0]["at"] - started_at]
            started_at = None
            continue
        time_breakdown.add(batch)
        match batch:
            case StartEntry() | RestartEntry():
                started_at = batch.at
            case PlanEntry():
                plans.append(batch)
            case RanksKeptEntry() if batch.kept_ranks:
                in_place.add(batch.generation)
    if not all(plan.snapshot_copies for plan in plans):
        raise ValueError(
            f"{run_dir} is not the run of a Megatron job, so its recoveries took other times. Give "
            "another run, or give the costs with --cost."
        )
    if not (step := time_breakdown.usual_seconds):
        raise ValueError(f"{run_dir} has too few steps with all its GPUs. Let the job run longer.")
    if not any(recovery.failures for recovery in time_breakdown.recoveries):
        raise ValueError(
            f"{run_dir} has recovered from no failure, so its recovery costs are unknown. Cause "
            "failures with `everstep chaos` or `everstep inject`, or give the costs with --cost."
        )
    for recovery in time_breakdown.recoveries:
        plan = plans[bisect_right(plans, recovery.ended_at, key=attrgetter("at")) - 1]
        for name, seconds in _costs_of(
            recovery, plan, step, is_in_place=plan.generation in in_place
        ):
            measured[name].append(seconds)
    measured["step"] = [step]
    measured["restart"] = [seconds - step for seconds in starts]
    return {name: max(0.0, fmean(values)) for name, values in measured.items() if values}


def _costs_of(
    recovery: Recovery, plan: PlanEntry, step: float, *, is_in_place: bool
) -> Iterator[tuple[str, float]]:
    """Yield the name and the duration in seconds of each phase of one recovery.

    The return of a GPU to the job also counts as a recovery. `plan` describes the layout in which
    training continued, and `step` is the usual step time.
    """
    seconds = recovery.seconds
    # The time of a failure is known only if it was injected.
    if any(failure.fault_at is not None for failure in recovery.failures):
        yield "detect", seconds[State.DETECT]
    warm_up = sum(seconds[state] for state in WORTH) - step / plan.throughput
    name = "in_place" if is_in_place else "rank_restart"
    yield name, recovery.total - seconds[State.DETECT] + warm_up
