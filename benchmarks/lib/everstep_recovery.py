"""Measures everstep's recovery. One run of a job receives all faults of one kind, some steps apart.

Faults alternate between replicas, slots and phases of a step. The device returns a few steps later,
so each fault hits a job at its full TP degree. The recovery time comes from summary.json. It is
split at these times in journal.jsonl: fault, detection, last worker stopped, plan, groups built,
shards moved, barrier passed, and step committed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any

from benchmarks.lib.faults import Fault, Recovery
from everstep.trainer.selftest.commands import (
    DEMO_CONFIG,
    EverstepRun,
    RunError,
    progress,
    run_everstep,
)

REPLICAS = 2
FIRST_STEP = 10
SPACING = {
    Fault.SIGKILL: 20,
    Fault.SIGSTOP: 20,
    Fault.RAISE: 20,
    Fault.AGENT_KILL: 120,
    Fault.NODE_LOSS: 120,
}
"""Steps between two faults. The failed device may return after five steps, and must be back before
the next fault. An agent needs seconds to return, because it imports torch again."""

HEAL_STEPS = 5

START_SECONDS = 120.0
PHASES = ("forward", "backward", "grad_sync", "vote", "optimizer")
PARTS = ("detect", "quiesce", "plan", "rebuild", "reshard", "resume", "first step")


@dataclass(frozen=True, slots=True)
class PhasedRecovery:
    """everstep's recovery from one fault. `parts` has the seconds of each phase in PARTS."""

    recovery: Recovery
    parts: tuple[float, ...]


def shape(workers: int) -> tuple[str, ...]:
    """Return the overrides of the demo job for two replicas, each on its own node."""
    degree = workers // REPLICAS
    return (
        "job=recovery",
        f"cluster.nodes={REPLICAS}",
        f"cluster.devices_per_node={degree}",
        f"parallel.tensor={degree}",
        f"parallel.replicas={REPLICAS}",
        "train.dtype=float32",
        # The samples of a replica fit into one microbatch, including those that it takes over.
        "train.micro_batch_size=8",
        "train.weights_digest_every=0",
        # Every device fails repeatedly here, and must not be excluded for that.
        "health.flap_window_seconds=0.001",
        "health.quarantine_seconds=0.001",
    )


def measure(
    kind: Fault,
    workers: int,
    runs: int,
    run_dir: Path,
    limit_seconds: float,
    settings: Sequence[str] = (),
    checkout: Path | None = None,
) -> list[PhasedRecovery]:
    """Inject `runs` faults into a job. `settings` override its shape, and `checkout` has its code.

    Raises:
        RefusedError: This version of everstep does not support the fault.
        RunError: The job did not survive all faults.
    """
    steps = FIRST_STEP + runs * SPACING[kind]
    faults = [_fault(kind, number, workers // REPLICAS) for number in range(runs)]
    progress(f"everstep: {steps} steps with {runs} x {kind}")
    overrides = (*shape(workers), f"train.steps={steps}", *_store(kind), *settings)
    limit = START_SECONDS + steps + runs * limit_seconds
    return _recoveries(
        run_everstep(DEMO_CONFIG, overrides, faults, run_dir, limit, checkout=checkout)
    )


def _store(kind: Fault) -> tuple[str, ...]:
    """Return the store settings. Only with etcd are agents separate processes that can be
    killed."""
    return ("store.kind=etcd",) if kind in (Fault.AGENT_KILL, Fault.NODE_LOSS) else ()


def _fault(kind: Fault, number: int, slots: int) -> dict[str, Any]:
    step = FIRST_STEP + number * SPACING[kind]
    fault: dict[str, Any] = {"at_step": step, "heal_at_step": step + HEAL_STEPS}
    phase = PHASES[number % len(PHASES)]
    slot = {
        # Cycle through both replicas and all slots, including global rank 0.
        "replica": (number + 1) % REPLICAS,
        "slot": (number // REPLICAS + 2 * number + 2) % slots,
    }
    match kind:
        case Fault.SIGKILL:
            return {**fault, "phase": phase, "target": slot, "kind": "sigkill"}
        case Fault.SIGSTOP:
            return {**fault, "phase": phase, "target": slot, "kind": "sigstop"}
        case Fault.RAISE:
            return {**fault, "phase": phase, "target": slot, "kind": "raise"}
        case Fault.AGENT_KILL | Fault.NODE_LOSS:
            agent = {"component": "agent", "node": REPLICAS - 1}
            return {**fault, "target": agent, "kind": "sigkill"}


def _recoveries(run: EverstepRun) -> list[PhasedRecovery]:
    failures = [
        {**entry, **summary}
        for entry, summary in zip(
            (entry for entry in run.journal if entry["event"] == "failure"),
            run.summary["failures"],
            strict=True,
        )
    ]
    for failure in failures:
        if failure["fault_at"] is None or failure["recover_seconds"] is None:
            raise RunError(f"A failure was not injected, or never recovered: {failure}")
    # The loss of a node counts as one failure per device.
    failures.sort(key=lambda failure: (failure["fault"], failure["detected_at"]))
    return [
        _recovery(list(of_one), run.journal)
        for _, of_one in groupby(failures, key=lambda failure: failure["fault"])
    ]


def _recovery(
    failures: Sequence[Mapping[str, Any]], journal: Sequence[Mapping[str, Any]]
) -> PhasedRecovery:
    injected_at = min(failure["fault_at"] for failure in failures)
    stepped_at = max(failure["fault_at"] + failure["recover_seconds"] for failure in failures)
    # Use the last plan, because a failure during a recovery leads to another plan.
    plan = max(
        (e for e in journal if e["event"] == "plan" and injected_at < e["at"] < stepped_at),
        key=lambda entry: int(entry["generation"]),
    )
    done = {
        entry["phase"]: entry["done_at"]
        for entry in journal
        if entry["event"] == "phase_done" and entry["generation"] == plan["generation"]
    }
    times = (
        injected_at,
        max(failure["detected_at"] for failure in failures),
        done["quiesce"],
        plan["at"],
        done["rebuild"],
        done["reshard"],
        done["resume"],
        stepped_at,
    )
    recovery = Recovery(stepped_at - injected_at, plan["lost_steps"])
    return PhasedRecovery(recovery, tuple(after - before for before, after in pairwise(times)))
