"""Counts the GPT and MoE cases with TP or EP above 1 that can keep a replica that lost a GPU."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from benchmarks.megatron_suite.cases import USUAL_SCRIPT, Case
from benchmarks.megatron_suite.dry_runs import outcome_of, preload
from everstep.elastic.planning.forecast import outcome_of_loss
from everstep.elastic.protocol.plan import NoPlan
from everstep.trainer.config.file import load_settings
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.job_shape import cluster_devices, job_shape

WANTED: Final = 0.8
CLOSE, SMALLER, NO_GUEST = (
    "a guest at TP-1, or without only the lost GPU",
    "a smaller guest",
    "no guest",
)
_WHOLE_CONTEXT: Final = "a guest needs all replicas of a context-parallel group"


class Reduction(NamedTuple):
    """The kind of guest that a case allows after losing one GPU, and why no larger guest is
    possible.
    """

    kind: str
    reason: str = ""


def check_reductions(cases: Sequence[Case], checkout: Path) -> bool:
    """Print a line for each case, and the totals. Return whether enough cases can be reduced."""
    preload(checkout)
    totals = Counter[Reduction]()
    with tempfile.TemporaryDirectory() as folder:
        for case in filter(is_divided, cases):
            found = _reduction(case.with_mock_data(Path(folder)), checkout)
            totals[found] += 1
            print(f"{case.name}: {': '.join(filter(None, found))}", flush=True)
    reduced = sum(count for reduction, count in totals.items() if reduction.kind != NO_GUEST)
    print(f"\n{reduced} of {totals.total()} GPT and MoE cases with TP or EP above 1 can be reduced")
    for kind in CLOSE, SMALLER, NO_GUEST:
        for found, count in totals.most_common():
            if found.kind == kind:
                print(f"{count:5} {': '.join(filter(None, found))}")
    return reduced >= WANTED * totals.total()


def is_divided(case: Case) -> bool:
    """Return whether a case is a GPT or MoE case with TP or EP above 1."""
    flags = ("--tensor-model-parallel-size", "--expert-model-parallel-size")
    return case.script == USUAL_SCRIPT and any(case.flags.get(f, ["1"]) != ["1"] for f in flags)


def _reduction(case: Case, checkout: Path) -> Reduction:
    dry_run = outcome_of(case, checkout)
    if not dry_run.is_accepted:
        why = f"Megatron refuses it here: {dry_run.stock}" if dry_run.stock else dry_run.said
        return Reduction(NO_GUEST, why.strip().splitlines()[-1][:120])
    config = _with_a_group_to_lose(yaml.safe_load(dry_run.said[dry_run.said.index("\njob: ") :]))
    devices = cluster_devices(config)
    outcome = outcome_of_loss(job_shape(config), devices, devices[:1])
    why_not = config.megatron.why_not
    if isinstance(outcome, NoPlan):
        return Reduction(NO_GUEST, why_not.fewer_replicas or outcome.reason)
    tensor, guests = config.parallel.tensor, config.megatron.guests
    if not outcome.guests:
        return Reduction(NO_GUEST, why_not.guests or outcome.why_no_guest or _WHOLE_CONTEXT)
    guest = outcome.guests[0]
    lacks_one = guest.replicas * guest.degree >= tensor * config.megatron.replicas_together - 1
    if lacks_one or tensor - 1 in guests.degrees:
        return Reduction(CLOSE)
    return Reduction(SMALLER, why_not.other_degrees or _WHOLE_CONTEXT)


def _with_a_group_to_lose(job: dict[str, Any]) -> RunConfig:
    """Return the job with twice the replicas and batch size, and with guests forced on.

    Most cases have a single group of replicas, and a guest needs a second, full group.
    """
    job["parallel"]["replicas"] *= 2
    job["script"]["world_size"] *= 2
    job["train"]["global_batch_size"] *= 2
    job["train"].pop("batch_ramp", None)
    job["cluster"] = {"nodes": job["script"]["world_size"], "devices_per_node": 1}
    job["megatron"]["damaged_replicas"] = "guest"
    return load_settings(job, "the doubled job")
