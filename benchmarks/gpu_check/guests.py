"""A check of reduced TP on Megatron's loop: a replica loses a GPU and continues as a guest."""

from __future__ import annotations

import json
from collections.abc import Iterator

from benchmarks.gpu_check.beside_stock import LARGE
from benchmarks.gpu_check.session import Row, Session, measured, needs, promise
from benchmarks.lib.common import read_lines
from benchmarks.lib.megatron_jobs import launchers
from benchmarks.lib.megatron_jobs.launchers import TORCHRUN, Launcher
from benchmarks.lib.megatron_jobs.records import Records

STEPS, EMULATED_STEPS = 20, 8
TOLERANCE = 0.01
"""Relative tolerance of the loss. Different shards round differently in bfloat16."""
FLAGS = "--hidden-dropout 0 --attention-dropout 0 --global-batch-size 32"
KILL = {"at_step": 1, "phase": "backward", "kind": "sigkill", "target": {"replica": 1, "slot": 0}}


def compare_with_dropping(session: Session) -> Iterator[Row]:
    """Compare a guest's losses with torchrun's, and its step time with dropping the replica."""
    machine = session.machine
    tensor = 4 if len(machine.cards) >= 8 and not machine.is_emulated else 2
    if not launchers.has_megatron_training():
        yield needs(launchers.NEEDED)
        return
    if len(machine.cards) < 2 * tensor:
        yield needs("four GPUs")
        return
    faults = session.folder / "guest-faults.yaml"
    faults.write_text(json.dumps([KILL]))
    stock = _run(session, TORCHRUN, "stock", tensor)

    def damaged(choice: str) -> Records:
        options = f"--faults={faults}", f"--set=megatron.damaged_replicas={choice}"
        return _run(session, launchers.everstep(options=options), choice, tensor)

    guest, dropped = damaged("guest"), damaged("drop")
    last = read_lines(session.folder / "damaged-guest/run/steps.jsonl")[-1]
    yield promise(
        f"the replica that lost a GPU continues at TP{tensor - 1}", [tensor - 1] in last["degrees"]
    )
    error = max(abs(guest.losses[number] / loss - 1) for number, loss in stock.losses.items())
    yield promise("relative loss difference from torchrun", error < TOLERANCE, error)
    for what, records in ("with reduced TP", guest), ("with the replica dropped", dropped):
        yield measured(
            f"step time {what}, relative to torchrun", records.step_seconds / stock.step_seconds
        )


def _run(session: Session, launcher: Launcher, name: str, tensor: int) -> Records:
    is_emulated = session.machine.is_emulated
    return launchers.run(
        launcher,
        session.folder / f"damaged-{name}",
        2 * tensor,
        launchers.TINY if is_emulated else LARGE,
        f"{FLAGS} --tensor-model-parallel-size {tensor}",
        f"--train-iters {EMULATED_STEPS if is_emulated else STEPS}",
        "--sequence-parallel" * launchers.has_engine(),
        limit_seconds=session.limit_seconds,
    )
